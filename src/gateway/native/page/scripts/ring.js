// Keeps the page of the ring up to date. The server sends each part that has changed as an event with the part's id.

import { element, update } from "./dom.js";

// After three missed heartbeats, the node counts as hanging.
const SILENCE_MS = 6000;

let events, silence;

function watch() {
  events?.close();
  clearTimeout(silence);
  // Browsers allow only a few connections to a node, so a page that nobody sees must not keep one.
  if (document.hidden) return;
  events = new EventSource("events" + location.search);
  expectEvent();
  events.addEventListener("heartbeat", expectEvent);
  for (const part of document.querySelectorAll("[data-live]")) {
    events.addEventListener(part.id, (event) => {
      expectEvent();
      updatePart(part, event.data);
    });
  }
  events.onopen = () => show(true);
  events.onerror = () => {
    show(false);
    // The browser connects again by itself, unless the node has answered with an error.
    if (events.readyState === EventSource.CLOSED) setTimeout(again, 2000);
  };
}

function expectEvent() {
  clearTimeout(silence);
  silence = setTimeout(() => {
    show(false);
    watch();
  }, SILENCE_MS);
}

// The server has escaped all text of users in this HTML.
function updatePart(part, html) {
  const parsed = element("template", "", { innerHTML: html });
  update(part, [...parsed.content.childNodes]);
}

function show(connected) {
  document.getElementById("connection").hidden = connected;
  document.body.classList.toggle("silent", !connected);
  if (connected) return;
  // Nodes may fail meanwhile, and the leases of holders may end.
  for (const cell of document.querySelectorAll("#groups td, #nodes td[data-label=state]")) {
    cell.textContent = "unknown";
    cell.classList.add("unknown");
  }
}

// If this page may not see the ring any more, the node says why.
async function again() {
  const answer = await fetch("page.css", { cache: "no-store" }).catch(() => null);
  if (answer && !answer.ok) location.reload();
  else if (events.readyState === EventSource.CLOSED) watch();
}

document.addEventListener("visibilitychange", watch);

watch();
