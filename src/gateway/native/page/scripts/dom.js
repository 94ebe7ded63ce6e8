// Makes elements, and updates them in place. Text only ever becomes text nodes here, never HTML.

export const $ = (id) => document.getElementById(id);

export const counted = (count, noun, plural = `${noun}s`) =>
  `${count.toLocaleString("en")} ${count === 1 ? noun : plural}`;

export function element(name, text, properties = {}) {
  return Object.assign(document.createElement(name), { textContent: text }, properties);
}

// An element with these texts and elements in it.
export function parent(name, children, properties = {}) {
  const made = element(name, "", properties);
  for (const child of children) made.append(child);
  return made;
}

// Text of others within a sentence. No mark in it can change the direction of what follows.
export const isolated = (text) => element("bdi", text);

// Names an element among its siblings, so that `update` recognises it when others come and go.
export function keyed(key, made) {
  made.dataset.key = key;
  return made;
}

// Fills a description list with texts or elements. It leaves out the facts that are empty.
export function describe(list, facts) {
  const wanted = [];
  for (const [name, fact] of Object.entries(facts)) {
    if (fact) wanted.push(keyed(`name ${name}`, element("dt", name)), keyed(`fact ${name}`, parent("dd", [fact])));
  }
  update(list, wanted);
}

// Gives an element a text. If it has this text already, a selection stays, and a screen reader says nothing.
export function setText(shown, text) {
  update(shown, text ? [new Text(text)] : []);
}

const keyOf = (node) => node.dataset?.key;

// Makes the children of an element look like the `wanted` nodes, and changes only what differs. Replacing them would
// end a selection, take the focus away, and scroll a table back to its top. Listeners are not copied.
export function update(shown, wanted) {
  const wantedKeys = new Set(wanted.map(keyOf));
  const byKey = new Map();
  for (const child of [...shown.childNodes]) {
    const key = keyOf(child);
    if (key === undefined) continue;
    if (wantedKeys.has(key) && !byKey.has(key)) byKey.set(key, child);
    else child.remove();
  }
  // The children before this one are up to date.
  let next = shown.firstChild;
  for (const node of wanted) {
    const key = keyOf(node);
    const old = key === undefined ? next : byKey.get(key);
    if (old?.nodeName !== node.nodeName || keyOf(old) !== key) {
      shown.insertBefore(node, next);
      continue;
    }
    byKey.delete(key);
    if (old === next) next = next.nextSibling;
    else shown.insertBefore(old, next);
    updateNode(old, node);
  }
  while (next) {
    const surplus = next;
    next = next.nextSibling;
    surplus.remove();
  }
}

function updateNode(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (shown.nodeType !== Node.ELEMENT_NODE) {
    shown.data = wanted.data;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  update(shown, [...wanted.childNodes]);
}
