// The page of keys: a list of keys or of locks, and beside it the open key. This file makes both follow the address.

import { $, element } from "../dom.js";
import { drawActions, hasUnsavedText, resetActions, showsStoredValue } from "./actions.js";
import { COLON, DATABASES, addressOf, currentView, folderOf, listAddressOf, storedName } from "./address.js";
import { readable, typed } from "./bytes.js";
import { drawFacts } from "./facts.js";
import { KeyList } from "./key-list.js";
import { LockList } from "./lock-list.js";
import { OpenKey } from "./open-key.js";
import { forgetPosition, markOpenKey, revealOpenKey, rowOf } from "./rows.js";
import { drawValue, resetValue } from "./value.js";

let shownView = null;
let list = null;
let openKey = null;

// Shows what the address asks for. With `restartsList`, the list begins at its top even if it is the same.
function followAddress({ restartsList = false } = {}) {
  const view = currentView();
  const isOtherKey = (view.key && storedName(view, view.key)) !== (openKey?.storedName ?? "");
  if (isOtherKey && hasUnsavedText() && !confirm(`Drop your change of ${openKey.name}?`)) {
    history.replaceState(null, "", addressOf(shownView));
    fillChoices(shownView);
    return;
  }
  const isOtherList = !shownView || listAddressOf(view) !== listAddressOf(shownView);
  shownView = view;
  fillChoices(view);
  list?.savePosition();
  if (restartsList) forgetPosition(view);
  if (restartsList || isOtherList) {
    $("prefix").value = readable(view.prefix);
    $("opened").value = readable(folderOf(view));
    startList();
  }
  markOpenKey();
  revealOpenKey();
  $("close").href = listAddressOf(view);
  if (isOtherKey) open(view);
}

function fillChoices({ locks, database, fold }) {
  $("locks").checked = locks;
  $("database").value = database || "0";
  $("fold").value = fold ? ":" : "/";
}

function startList() {
  list?.stop();
  list = shownView.locks ? new LockList(shownView) : new KeyList(shownView);
}

function open(view) {
  openKey?.close();
  openKey = view.key ? new OpenKey(view, drawOpenKey) : null;
  resetValue(openKey);
  resetActions(openKey, { changed: drawOpenKey, created: showCreated, deleted: showDeleted });
  $("shown").hidden = !openKey;
  drawOpenKey();
  scrollToOpenKey();
}

function drawOpenKey() {
  if (!openKey) return;
  drawFacts(openKey);
  drawValue(showsStoredValue() ? openKey.item : null);
  drawActions();
  if (list instanceof KeyList && openKey.isCurrent) list.showItem(openKey.key, openKey.item);
}

function showCreated() {
  if (rowOf(openKey.key)) return;
  list.savePosition();
  startList();
}

// A list of locks notices by itself, and a waiter may hold the lock by now.
function showDeleted() {
  if (list instanceof KeyList) list.showDeleted(openKey.key);
}

// The open key is at the top of the page: beside the list, or in a narrow window above it.
function scrollToOpenKey() {
  if (openKey && $("shown").getBoundingClientRect().top < 0) scrollTo(0, 0);
}

function navigate(changes, options) {
  history.pushState(null, "", addressOf(currentView(), changes));
  followAddress(options);
}

$("search").onsubmit = (event) => {
  event.preventDefault();
  const changes = {
    locks: $("locks").checked,
    database: $("database").value.replace(/^0$/, ""),
    fold: $("fold").value === ":" ? COLON : "",
    prefix: typed($("prefix").value),
    key: "",
  };
  navigate(changes, { restartsList: true });
};

$("opening").onsubmit = (event) => {
  event.preventDefault();
  navigate({ key: typed($("opened").value) });
  scrollToOpenKey();
};

// A click on the key that is open already doesn't change the address.
$("keys").onclick = (event) => {
  if (event.target.closest("[aria-current]")) scrollToOpenKey();
};

$("keys").onscroll = () => list.savePosition();
$("more").onclick = () => list.more();
for (const id of ["locks", "database", "fold"]) $(id).onchange = () => $("search").requestSubmit();
for (let database = 0; database < DATABASES; database++) $("database").append(element("option", database));

addEventListener("hashchange", () => followAddress());
addEventListener("beforeunload", (event) => {
  list.savePosition();
  if (hasUnsavedText()) event.preventDefault();
});
followAddress();
