// Shows the workers of a group and their shards, and follows each change. The address names it: group?name=N.

import { watch } from "./api.js";
import { $, counted, describe, element, isolated, keyed, parent, update } from "./dom.js";

const name = new URLSearchParams(location.search).get("name") ?? "";

// Numbers in a short form, such as "4 shards: 0-2, 7".
function shardsText(shards) {
  const ranges = [];
  for (const shard of [...shards].sort((a, b) => a - b)) {
    if (ranges.at(-1)?.[1] === shard - 1) ranges.at(-1)[1] = shard;
    else ranges.push([shard, shard]);
  }
  const listed = ranges.map(([first, last]) => (first === last ? first : `${first}-${last}`)).join(", ");
  return shards.length ? `${counted(shards.length, "shard")}: ${listed}` : "none";
}

function row({ name, state, address, labels, weight, shards }) {
  const labelled = Object.entries(labels).map((label) => label.join("="));
  const cells = { state, address, labels: labelled.join(", "), weight, shards: shardsText(shards) };
  const tr = element("tr", "");
  tr.append(element("th", name, { scope: "row", className: "wraps" }));
  for (const [label, text] of Object.entries(cells)) {
    tr.appendChild(element("td", text, { className: label === "weight" ? "" : "text wraps" })).dataset.label = label;
  }
  return keyed(name, tr);
}

function lastError({ shard, worker, text }) {
  return parent("span", [`of shard ${shard} at `, isolated(worker), ": ", isolated(text)]);
}

function draw({ shards, workers, failing, last_error: error }) {
  const held = new Set(workers.flatMap((worker) => worker.shards));
  $("said").textContent = shards ? "" : "There is no such group. It begins when its first worker joins.";
  describe($("facts"), {
    Shards: shards,
    "Without a holder": shards && shardsText([...Array(shards).keys()].filter((shard) => !held.has(shard))),
    Failing: shards && shardsText(failing),
    "Last error": error && lastError(error),
  });
  update($("workers"), workers.map(row));
}

// The leases of the last workers may have ended.
function drawUnknown(why) {
  $("said").textContent = why;
  describe($("facts"), { "Workers and holders": "unknown" });
  $("workers").replaceChildren();
}

$("group").textContent = name;
document.title = `Group ${name}`;
watch(`v1/groups/${encodeURIComponent(name)}`, { table: draw }, drawUnknown);
