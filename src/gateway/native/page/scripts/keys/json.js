// Indents JSON, and changes nothing but its space. Parsing would round numbers, and reorder or drop fields.

// A string, an empty list or object, a mark, or space.
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g;
// The most characters that indenting may add. Deeply nested JSON would become a text that stalls the browser.
const INDENT_CHARACTERS = 500_000;

// Returns other text as it is.
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  let added = 0;
  const line = (deeper) => {
    depth += deeper;
    added += 1 + 2 * depth;
    return added > INDENT_CHARACTERS ? "" : `\n${"  ".repeat(depth)}`;
  };
  const result = text.replace(JSON_TOKEN, (token) => {
    if (token === "[" || token === "{") return token + line(1);
    if (token === "]" || token === "}") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
  return added > INDENT_CHARACTERS ? text : result;
}
