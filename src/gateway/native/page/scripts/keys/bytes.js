// Converts between bytes, the percent-encoded form in which the page keeps keys, and text for people.

const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
// The characters that ordinary text lacks, and that a browser shows as nothing or as a box.
const CONTROLS = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]/g;

export const hex = (byte) => byte.toString(16).padStart(2, "0");
export const utf8 = (text) => new TextEncoder().encode(text);
export const fromBase64 = (text) => bytesOf(atob(text));

// A binary string has one character for each byte.
const bytesOf = (binary) => Uint8Array.from(binary, (character) => character.charCodeAt(0));

function binaryOf(encoded) {
  return encoded.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
}

export function encode(bytes) {
  const plain = (byte) => String.fromCharCode(byte).match(/[\w/.-]/)?.[0];
  return Array.from(bytes, (byte) => plain(byte) ?? `%${hex(byte)}`).join("");
}

export const decode = (encoded) => bytesOf(binaryOf(encoded));

// Compares two encoded keys in the order of a listing.
export function compareKeys(one, other) {
  if (one === other) return 0;
  return binaryOf(one) < binaryOf(other) ? -1 : 1;
}

// Returns null unless the bytes are UTF-8.
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

const escaped = (character) => ESCAPES[character] ?? encode(utf8(character)).replaceAll("%", "\\x");

export const hasControls = (text) => text.search(CONTROLS) >= 0;

export const withVisibleControls = (text) => text.replace(CONTROLS, escaped);

// An encoded key for people. What they couldn't see has the escapes of `storectl ls`.
export function readable(encoded) {
  const text = textOf(decode(encoded));
  if (text === null) return encoded.replaceAll("%", "\\x");
  return text.replace(/[\p{C}\\]|^\s|\s$/gu, escaped);
}

// Reverses `readable`. A backslash that begins no escape stands for itself.
export function typed(text) {
  return text.replace(/\\x([0-9a-fA-F]{2})|\\[\\nrt]|./gsu, (part, digits) => {
    if (digits) return `%${digits}`;
    const character = Object.keys(ESCAPES).find((known) => ESCAPES[known] === part);
    return encode(utf8(character ?? part));
  });
}
