// The rows that both lists consist of, and the user's position among them.
//
// The browser's tab remembers a position for each list, so that a reload, "back" and ".." lead to the same rows.

import { $, element, keyed, parent } from "../dom.js";
import { currentView, listAddressOf } from "./address.js";
import { compareKeys } from "./bytes.js";

const rows = $("keys");

// A row for a key or a folder. A key has a line of `details`.
export function row(key, name, address, details) {
  const made = keyed(key, parent("li", [element("a", name, { href: address })]));
  if (details !== undefined) made.append(element("small", details));
  return made;
}

// An encoded key has neither quotes nor backslashes. Only the rows of keys have details.
export const rowOf = (key) => rows.querySelector(`[data-key="${key}"]:has(small)`);

export function markOpenKey() {
  rows.querySelector("[aria-current]")?.removeAttribute("aria-current");
  rowOf(currentView().key)?.firstChild.setAttribute("aria-current", "true");
}

// Scrolls the list, but not the window, so that the row of the open key is in view.
export function revealOpenKey() {
  const open = rowOf(currentView().key);
  if (!open) return;
  const isAbove = open.offsetTop + open.offsetHeight <= rows.scrollTop;
  const isBelow = open.offsetTop >= rows.scrollTop + rows.clientHeight;
  if (isAbove || isBelow) rows.scrollTop = open.offsetTop - rows.clientHeight / 2;
}

// Saves how many `pages` the list has, the `key` of its first row in view, and the `offset` of the view in that row.
export function savePosition(view, pages) {
  const top = [...rows.children].find((each) => each.offsetTop + each.offsetHeight > rows.scrollTop);
  const position = { pages, key: top?.dataset.key ?? "", offset: top ? rows.scrollTop - top.offsetTop : 0 };
  withStorage((storage) => storage.setItem(listAddressOf(view), JSON.stringify(position)));
}

// Returns null for a list that this tab has not shown yet.
export const savedPosition = (view) => withStorage((storage) => JSON.parse(storage.getItem(listAddressOf(view))));

export const forgetPosition = (view) => withStorage((storage) => storage.removeItem(listAddressOf(view)));

// Scrolls to a saved position, or without one to the open key. If the row is gone, the next one takes its position.
export function restorePosition(position) {
  if (!position) return revealOpenKey();
  const top = [...rows.children].find((each) => compareKeys(each.dataset.key, position.key) >= 0);
  rows.scrollTop = top ? top.offsetTop + position.offset : rows.scrollHeight;
}

// A browser may forbid the storage, or it may be full. The lists then begin at their top.
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return null;
  }
}
