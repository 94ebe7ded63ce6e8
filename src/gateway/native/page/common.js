// What the pages of keys and of a group share. Both are clients of the HTTP API, so they have their user's rights.

const WATCH_AGAIN_MS = 2000;

export const $ = (id) => document.getElementById(id);

export function element(name, text, properties = {}) {
  return Object.assign(document.createElement(name), { textContent: text }, properties);
}

export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

// Fills a description list. It leaves out the facts that are empty.
export function describe(list, facts) {
  const known = Object.entries(facts).filter(([, fact]) => fact);
  list.replaceChildren(...known.flatMap(([name, fact]) => [element("dt", name), element("dd", fact)]));
}

// Fails with the node's own words and the `status`. An error without a status means that no answer came.
export async function ask(path, options) {
  const answer = await fetch(path, { cache: "no-store", ...options }).catch(() => null);
  if (!answer) throw new Error("This node does not answer.");
  if (!answer.ok) throw Object.assign(new Error(await answer.text()), { status: answer.status });
  return answer;
}

// Watches what a read of this path returns, until the returned function is called. `handlers` get the data of the
// events with their names, and `broken` a warning while no events can come.
export function watch(path, handlers, broken) {
  let events;
  function connect() {
    events?.close();
    events = null;
    // Browsers allow only a few connections to a node, so a page that nobody sees must not keep one.
    if (document.hidden) return;
    const own = (events = new EventSource(`${path}${path.includes("?") ? "&" : "?"}watch`));
    for (const [name, handle] of Object.entries(handlers)) {
      own.addEventListener(name, (event) => handle(JSON.parse(event.data)));
    }
    own.onerror = async () => {
      // The browser connects again by itself, unless the answer was an error.
      if (own.readyState === EventSource.CLOSED) setTimeout(() => own === events && connect(), WATCH_AGAIN_MS);
      // A watch doesn't tell a page why it failed, but a read does.
      const failure = await ask(path).then(() => null, (error) => error);
      const why = failure && failure.status !== 404 ? failure.message : "The watch was broken off.";
      if (own === events && own.readyState !== EventSource.OPEN) broken(`What you see may be out of date. ${why}`);
    };
  }
  document.addEventListener("visibilitychange", connect);
  connect();
  return () => {
    document.removeEventListener("visibilitychange", connect);
    events?.close();
    events = null;
  };
}
