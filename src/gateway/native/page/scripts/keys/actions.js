// The editor and the buttons of the open key, and the messages beside them.

import { $, setText } from "../dom.js";
import { Draft, canEdit } from "./draft.js";
import { isLarge, lockOf } from "./item.js";

let openKey = null;
// It is null while the editor is closed.
let draft = null;
// Gets the calls `changed()`, `created()` and `deleted()`.
let listener = null;

// Prepares for another key. Without one, it only drops the draft.
export function resetActions(key, newListener) {
  openKey = key;
  listener = newListener;
  setDraft(null);
}

export const hasUnsavedText = () => draft !== null && $("editor").value !== draft.firstText;

// The stored value is shown unless the editor began with it.
export const showsStoredValue = () => draft === null || draft.conflictsWith(openKey.item);

export function drawActions() {
  const { item, isCurrent } = openKey;
  const lock = lockOf(item);
  const isEditing = draft !== null;
  const isViewing = !isEditing && item !== null;
  const canCreate = !isEditing && item === null && isCurrent;
  // During a write, the change may be the page's own.
  const hasConflict = isEditing && draft.conflictsWith(item) && !$("actions").disabled;
  const canUnlock = Boolean(lock?.id) && !lock.isBroken;
  const offered = {
    editor: isEditing,
    save: isEditing,
    cancel: isEditing,
    overwrite: hasConflict && !lock && !isLarge(item),
    newText: canCreate,
    newHash: canCreate,
    change: isViewing && canEdit(item),
    expiry: isEditing || (isViewing && !lock),
    expire: isViewing && !lock,
    unlock: isViewing && canUnlock,
    delete: isViewing && !canUnlock,
  };
  for (const [id, isOffered] of Object.entries(offered)) $(id).hidden = !isOffered;
  setText($("overwrite"), item ? "Overwrite" : "Create again");
  setText($("conflict"), hasConflict ? conflictText(item) : "");
}

function conflictText(item) {
  const deleted = "The key was deleted or has expired since you began.";
  const changed = "The key has changed since you began. Its present value is below.";
  if (!item) return `${deleted} "Create again" stores your text, which expires only if you type an expiry.`;
  if (lockOf(item)) return "The key has become a lock since you began, so your text cannot be stored.";
  if (isLarge(item)) return "The key has become a large collection since you began, so your text cannot be stored.";
  return `${changed} "Overwrite" replaces it with your text.`;
}

function setDraft(newDraft) {
  draft = newDraft;
  $("editor").value = draft?.firstText ?? "";
  $("ttl").value = "";
  setText($("said"), "");
}

function edit(newDraft) {
  setDraft(newDraft);
  listener.changed();
  if (draft) $("editor").focus();
}

function say(text) {
  setText($("said"), text);
  $("messages").scrollIntoView({ block: "nearest" });
}

// Waits for a write, and reports its failure. Returns true if it has succeeded, and its key is still open.
async function finish(write) {
  const written = openKey;
  // A second click would repeat the write before its result is shown.
  $("actions").disabled = true;
  const error = await write.then(() => null, (failure) => failure);
  $("actions").disabled = false;
  listener.changed();
  if (error) say(whyNotWritten(written.name, error));
  if (error || written !== openKey) return false;
  setText($("said"), "");
  return true;
}

// It names the key, because another one may be open by now.
function whyNotWritten(name, { status, message }) {
  if (status === 412) return `${name} has changed meanwhile, so nothing was done.`;
  const isUnknown = [undefined, 500, 502, 504].includes(status);
  if (isUnknown) return `It is not known whether ${name} was changed. ${message}`;
  return `${name} was not changed: ${message}`;
}

const typedTtl = () => encodeURIComponent($("ttl").value.trim());

async function store(replaced) {
  const isStored = await finish(draft.store(openKey, replaced, $("editor").value, typedTtl()));
  if (!isStored) return;
  edit(null);
  if (!replaced) listener.created();
}

function deleteQuestion(name, item) {
  const danger = "If its holder still runs, two holders may then run at the same time.";
  if (lockOf(item)) return `Delete the lock ${name}? That frees it at once. ${danger}`;
  return `Delete ${name}?`;
}

$("newText").onclick = () => edit(Draft.newText());
$("newHash").onclick = () => edit(Draft.newHash());
$("change").onclick = () => edit(Draft.of(openKey.item));
$("cancel").onclick = () => edit(null);
$("save").onclick = () => store(draft.base);
$("overwrite").onclick = () => store(openKey.item);

$("expiry").onsubmit = (event) => {
  event.preventDefault();
  if (draft) store(draft.base);
  else finish(openKey.setExpiry(openKey.item, typedTtl()));
};

$("delete").onclick = async () => {
  const { name, item } = openKey;
  if (!confirm(deleteQuestion(name, item))) return;
  if (await finish(openKey.delete(item))) listener.deleted();
};

$("unlock").onclick = async () => {
  const lock = lockOf(openKey.item);
  const effect = "The next holder gets it when this one has stopped, or when its time has run out.";
  if (!confirm(`Take the lock ${openKey.name} from ${lock.holder}? ${effect}`)) return;
  if (await finish(openKey.unlock(lock))) say(`You have taken the lock from its holder. ${effect}`);
};
