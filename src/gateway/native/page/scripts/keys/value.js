// Shows the value of the open key as a table, an image, text or hex.
//
// A value only ever becomes text nodes, or an image whose format can't have a script.

import { $, counted, element, keyed, parent, setText, update } from "../dom.js";
import { encode, fromBase64, hex, readable, withVisibleControls } from "./bytes.js";
import { bytesOf, countedEntries, isBinary, isLarge, structureOf } from "./item.js";
import { indented } from "./json.js";
import { Parts } from "./parts.js";

// All of a large value would stall the browser. So these many bytes of hex, or rows of a table, are added at a time.
const PAGE_HEX_BYTES = 4096;
const PAGE_ROWS = 500;
const NUMERIC_COLUMNS = ["score", "index"];
const IMAGES = [[/^\x89PNG/, "png"], [/^\xff\xd8\xff/, "jpeg"], [/^GIF8[79]a/, "gif"], [/^RIFF....WEBP/s, "webp"]];

// The buttons of the switch, by their formats.
const BUTTONS = { image: $("asImage"), text: $("asText"), hex: $("asHex") };

let shownItem = null;
// The format that the user has chosen for this key, if any.
let chosenFormat = null;
let pages = 1;
// Reads the open key while it is a large collection.
let parts = null;

// Prepares for another key, or for none.
export function resetValue(openKey) {
  parts?.stop();
  parts = openKey && new Parts(openKey.storedName, draw);
  chosenFormat = null;
  pages = 1;
  drawValue(null);
}

// Without an item, it shows nothing.
export function drawValue(item) {
  if (item === shownItem) return;
  shownItem = item;
  if (isLarge(item)) parts.refresh();
  else parts?.stop();
  draw();
}

function draw() {
  $("stored").hidden = !shownItem;
  if (!shownItem) return $("value").replaceChildren();
  const formats = formatsOf(shownItem);
  const format = formats.includes(chosenFormat) ? chosenFormat : formats[0];
  for (const [name, button] of Object.entries(BUTTONS)) {
    button.hidden = !formats.includes(name);
    button.setAttribute("aria-pressed", name === format);
  }
  $("formats").hidden = formats.length === 1;
  const { content, rest } = RENDERERS[format](shownItem);
  update($("value"), [keyed(format, content)]);
  setText($("rest"), rest ? `More (${rest} left)` : "");
  $("rest").hidden = !rest;
  $("parts").hidden = format !== "part";
  if (format === "part") drawPartButtons();
}

function drawPartButtons() {
  const { number, current, error } = parts;
  $("previousPart").disabled = number === 1;
  $("nextPart").disabled = !current?.next;
  const order = ["list", "stream"].includes(structureOf(shownItem)) ? "" : ", in no order";
  const all = current && `Part ${number} of ${countedEntries(shownItem, current.count)}${order}.`;
  setText($("part"), error ? `This part could not be read. ${error}` : (all ?? "Reading…"));
}

// The formats that suit an item, the best one first.
function formatsOf(item) {
  if (isLarge(item)) return ["part"];
  if (structureOf(item)) return ["table"];
  if (imageTypeOf(item)) return ["image", "hex", "text"];
  return isBinary(item) ? ["hex", "text"] : ["text", "hex"];
}

function imageTypeOf(item) {
  if (!item.value_base64) return undefined;
  const start = atob(item.value_base64.slice(0, 16));
  return IMAGES.find(([signature]) => signature.test(start))?.[1];
}

// Each returns the `content`, and names the `rest` if that is only the beginning.
const RENDERERS = { table: asTable, part: asPart, image: asImage, text: asText, hex: asHex };

function asImage(item) {
  const src = `data:image/${imageTypeOf(item)};base64,${item.value_base64}`;
  return { content: element("img", "", { src, alt: "The value" }) };
}

function asText(item) {
  const text = item.value ?? new TextDecoder().decode(bytesOf(item, "value"));
  return { content: element("pre", withVisibleControls(indented(text))) };
}

function asHex(item) {
  const bytes = bytesOf(item, "value");
  const shown = bytes.subarray(0, pages * PAGE_HEX_BYTES);
  const lines = Array.from(shown, hex).join(" ").replace(/(.{47}) /g, "$1\n");
  const left = bytes.length - shown.length;
  return { content: element("pre", lines), rest: left && counted(left, "byte") };
}

function asTable(item, firstIndex = 0) {
  const { columns, entries, isRanked } = entriesOf(JSON.parse(item.value), firstIndex);
  const tableRow = (tag, cells) => {
    const styleOf = (index) => ({ className: NUMERIC_COLUMNS.includes(columns[index]) ? "" : "text" });
    return parent("tr", cells.map((cell, index) => element(tag, cell, styleOf(index))));
  };
  const rows = [];
  for (const entry of entries.slice(0, pages * PAGE_ROWS)) {
    const cells = entry.map(cellText);
    // The view stays at a field, a member or an id when others come and go. In a ranking or a list, it stays at a rank.
    rows.push(isRanked ? tableRow("td", cells) : keyed(cells[0], tableRow("td", cells)));
  }
  const table = parent("table", [parent("thead", [tableRow("th", columns)]), parent("tbody", rows)]);
  const left = entries.length - rows.length;
  return { content: parent("div", [table], { id: "entries" }), rest: left && counted(left, "row") };
}

function asPart() {
  const value = parts.current?.value;
  return value ? asTable({ value }, Number(parts.cursor)) : { content: element("p", "") };
}

function entriesOf({ hash, set, zset, list, stream }, firstIndex) {
  if (hash) return { columns: ["field", "value"], entries: Object.entries(hash) };
  if (set) return { columns: ["member"], entries: set.map((member) => [member]) };
  if (list) {
    const entries = list.map((element, offset) => [firstIndex + offset, element]);
    return { columns: ["index", "element"], entries, isRanked: true };
  }
  if (stream) return { columns: ["id", "fields"], entries: stream.entries.map(({ id, fields }) => [id, fields]) };
  return { columns: ["member", "score"], entries: zset.map(({ member, score }) => [member, score]), isRanked: true };
}

function cellText(cell) {
  // The fields of a stream's entry have a line each.
  if (Array.isArray(cell)) return cell.map((field) => field.map(cellText).join(": ")).join("\n");
  return cell.base64 ? readable(encode(fromBase64(cell.base64))) : withVisibleControls(String(cell));
}

for (const [format, button] of Object.entries(BUTTONS)) {
  button.onclick = () => {
    chosenFormat = format;
    draw();
  };
}

$("previousPart").onclick = () => parts.previous();
$("nextPart").onclick = () => parts.next();

$("rest").onclick = () => {
  pages++;
  draw();
};
