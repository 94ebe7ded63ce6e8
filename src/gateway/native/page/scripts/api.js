// Requests and watches of the HTTP API. The pages of keys and of a group are its clients, with their user's rights.

const NO_ANSWER = "This node does not answer.";
const WATCH_AGAIN_MS = 2000;
// The time between two checks of what a page shows.
export const CHECK_EVERY_MS = 2000;
// A node that takes longer for a check counts as hanging. Its own timeout for a request is shorter.
export const CHECK_TIMEOUT_MS = 4000;

// Fails with the node's own words and the `status`. An error without a status means that no answer came.
export async function ask(path, options) {
  const answer = await fetch(path, { cache: "no-store", ...options }).catch(() => null);
  if (!answer) throw new Error(NO_ANSWER);
  if (!answer.ok) throw Object.assign(new Error(await answer.text()), { status: answer.status });
  return answer;
}

// Keeps the digits of an integer that a number would round, such as a very late expiry.
function exact(_name, value, parsed) {
  return typeof value === "number" && value > Number.MAX_SAFE_INTEGER ? (parsed?.source ?? value) : value;
}

// Watches what a read of this path returns, until the returned function is called. `handlers` get the data of the
// events with their names, and `broken` the reason while no events can come.
export function watch(path, handlers, broken) {
  let [events, isBroken] = [null, false];
  function report(why) {
    isBroken = true;
    broken(why);
  }
  function connect() {
    events?.close();
    events = null;
    // Browsers allow only a few connections to a node, so a page that nobody sees must not keep one.
    if (document.hidden) return;
    const own = (events = new EventSource(`${path}${path.includes("?") ? "&" : "?"}watch`));
    for (const [name, handle] of Object.entries(handlers)) {
      own.addEventListener(name, (event) => {
        isBroken = false;
        handle(JSON.parse(event.data, exact));
      });
    }
    own.onerror = async () => {
      // The browser connects again by itself, unless the answer was an error.
      if (own.readyState === EventSource.CLOSED) setTimeout(() => own === events && connect(), WATCH_AGAIN_MS);
      if (!isBroken) report("The watch was broken off.");
      // A watch doesn't tell a page why it failed, but a read does.
      const failure = await ask(path).then(() => null, (error) => error);
      if (own === events && isBroken && failure && failure.status !== 404) report(failure.message);
    };
    setTimeout(check, CHECK_EVERY_MS, own);
  }
  // A browser waits for ever for a node that hangs, and it hides the heartbeats of a watch from scripts.
  async function check(own) {
    const signal = AbortSignal.timeout(CHECK_TIMEOUT_MS);
    const hangs = await ask("livez", { signal }).then(() => false, () => signal.aborted);
    if (own !== events) return;
    if (!hangs) return setTimeout(check, CHECK_EVERY_MS, own);
    report(NO_ANSWER);
    connect();
  }
  document.addEventListener("visibilitychange", connect);
  connect();
  return () => {
    document.removeEventListener("visibilitychange", connect);
    events?.close();
    events = null;
  };
}
