// The rules for windows, repeats and silent nodes, and what the client sends by them. The nodes are mocks, so that each
// test decides their answers.

import * as grpc from "@grpc/grpc-js";
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { describe, test, type TestContext } from "node:test";
import { promisify } from "node:util";
import { Client, ConditionNotMetError, ExhaustedError, OutcomeUnknownError } from "thrifty-kv";
import { collect, range, Relay, TIMEOUT_MS, until } from "./support.mjs";

// The package doesn't export these modules.
const require = createRequire(import.meta.url);
const requests = require("./node_modules/thrifty-kv/dist/requests.js");
const pb = require("./node_modules/thrifty-kv/dist/wire/protocol.js");
const rules = require("./node_modules/thrifty-kv/dist/wire/repeats.js");
const clock = require("./node_modules/thrifty-kv/dist/wire/clock.js");
const timers = require("./node_modules/thrifty-kv/dist/timers.js");
const { Attempts, isRepeatable, Liveness, outcomeOf, Windows } = rules;

const HLC = (1_800_000_000_000n << 16n) + 0x8007n;
const TOO_OLD = { name: "RefusedError", message: /upgrade the ring to 0.7.0 first/ };
const LAYOUT = { kind: "KIND_STORE", ringId: Buffer.from("ring"), epoch: 5, segments: 1 };
const WINDOW_UPDATE = Buffer.from("00000408000000000000000001", "hex");
/** The frames of HTTP/2 that let a client send 16 MiB on each stream, and on the connection. */
const WIDE_WINDOWS = Buffer.from("000006040000000000000401000000" + "00000408000000000001000000", "hex");
const LARGE = Buffer.alloc(1 << 20);

const REFUSED = { code: grpc.status.UNAVAILABLE, reason: "REASON_WINDOW_REFUSED" };
const STOPPING = { code: grpc.status.UNAVAILABLE, nodeStops: true };
const OVERLOADED = { code: grpc.status.RESOURCE_EXHAUSTED, reason: "REASON_OVERLOADED" };
const NOT_MET = { code: grpc.status.FAILED_PRECONDITION, conditionNotMet: true };
const NO_NUMBER = { code: grpc.status.FAILED_PRECONDITION };
const UNKNOWN = { code: grpc.status.ABORTED, outcomeUnknown: true };

describe("the rules", () => {
  test("only writes of one key at quorum are repeatable", () => {
    const put = requests.put("a", "");
    const writes = [put, requests.remove("a"), requests.increment("a", 1), requests.touch("a", { ttlMs: 1 })];
    assert.ok(writes.every(isRepeatable));
    const others = [
      requests.put("a", "", { consistency: "one" }),
      requests.remove("a", { consistency: "all" }),
      { ...put, options: { fallbackToOne: true } },
      requests.get("a"),
      requests.transact([], [put]),
    ];
    assert.ok(!others.some(isRepeatable));
  });

  test("a window follows the last write", () => {
    const windows = new Windows();
    assert.equal(windows.create(9n, 0), undefined);
    windows.sawWrite(HLC + 1n, 50);
    windows.sawWrite(HLC, 100);
    windows.sawEpoch(4n);
    windows.sawEpoch(3n);
    const check = (elapsedMs: number, floorMs: bigint, ceilingMs: bigint) => {
      const expected = { id: 9n, epoch: 4n, floor: HLC + (floorMs << 16n), ceiling: HLC + (ceilingMs << 16n) };
      assert.deepEqual(windows.create(9n, 100 + elapsedMs), expected);
    };
    check(0.5, 0n, 1000n);
    check(1000, 0n, 2000n);
    check(60_500, 59_500n, 61_500n);
  });

  test("a window has room for a slow upload", () => {
    const windows = new Windows();
    windows.sawWrite(HLC, 0);
    const ceilings = [2000, 60_000].map((timeoutMs) => windows.create(9n, 0, 1_000_000, timeoutMs).ceiling);
    assert.deepEqual(ceilings, [HLC + (3000n << 16n), HLC + (9000n << 16n)]);
  });

  test("all 64 bits of a window reach the node", () => {
    const { requestSerialize, requestDeserialize } = pb.store.Pipeline;
    for (const id of [0n, 2n ** 31n, HLC, 2n ** 64n - 1n]) {
      const sent = requestSerialize({ requests: [{ window: { id: pb.long(id), epoch: pb.long(id) } }] });
      const { window } = requestDeserialize(sent).requests[0];
      assert.deepEqual([window.id, window.epoch], [String(id), String(id)]);
    }
  });

  test("after a refusal, windows need a second and a new reading", () => {
    const windows = new Windows();
    windows.sawWrite(HLC, 0);
    windows.refused(0);
    assert.equal(windows.create(9n, 2000), undefined);
    windows.sawWrite(HLC, 500);
    assert.equal(windows.create(9n, 999), undefined);
    assert.ok(windows.create(9n, 1000));
  });

  test("the outcome of each failure", () => {
    const failures = [undefined, REFUSED, STOPPING, OVERLOADED, NOT_MET, NO_NUMBER, UNKNOWN];
    const outcomes = failures.map((failure) => outcomeOf(failure, true));
    assert.deepEqual(outcomes, ["lost", "refused", "refused", "overloaded", "rejected", "rejected", "unknown"]);
    assert.equal(outcomeOf(undefined, false), "unsent");
  });

  test("the cases of all clients", () => {
    const expand = (line: string): string[] => {
      const [choice] = /\w+(\|\w+)+/.exec(line) ?? [];
      return choice ? choice.split("|").flatMap((name) => expand(line.replace(choice, name))) : [line];
    };
    const lines = readFileSync("repeat_cases.txt", "utf8").split("\n");
    for (const line of lines.filter((line) => line && !line.startsWith("#")).flatMap(expand)) {
      const [events, expected] = line.split(" => ");
      const attempts = new Attempts();
      let counts = false;
      for (const [number, name] of events.split(", ").map((event) => event.split(" "))) {
        assert.ok(!counts, line);
        if (number === "repeat") attempts.begin();
        else if (name === "silent") attempts.silent(Number(number));
        else counts = attempts.ended(Number(number), name);
      }
      assert.equal(counts ? "counts" : `${attempts.step(true)} ${attempts.step(false)}`, expected, line);
    }
  });

  test("a quiet node is pinged, and then silent until it answers", () => {
    const liveness = new Liveness(() => 0);
    const stateAt = (now: number) => {
      liveness.tick(now);
      return liveness.isSilent ? "silent" : liveness.needsPing ? "ping" : "well";
    };
    liveness.begin(0);
    assert.deepEqual([40, 80, 120, 160].map(stateAt), ["well", "ping", "ping", "silent"]);
    liveness.begin(1000);
    assert.equal(stateAt(1025), "silent");
    liveness.heard(2000);
    assert.equal(stateAt(2025), "well");
  });

  test("a blocked client does not blame the node", () => {
    const liveness = new Liveness(() => 0);
    liveness.begin(0);
    liveness.tick(10_000);
    assert.ok(!liveness.isSilent);
  });

  test("a slow answer raises the limit for a while", () => {
    const check = (tookMs: number, limitMs: number) => {
      const liveness = new Liveness(() => 0);
      liveness.answered(10_500 - tookMs, 10_500);
      liveness.answered(10_600, 10_600);
      const limits = [10_700, 11_500, 12_500].map((now) => liveness.limitMs(now));
      assert.deepEqual(limits, [limitMs, limitMs, 150]);
    };
    check(10, 150);
    check(100, 200);
    check(5000, 1000);
  });

  test("a large request raises the limit while it waits", () => {
    const check = (requestBytes: number, limitMs: number) => {
      const liveness = new Liveness(() => 0);
      liveness.sent(requestBytes);
      assert.equal(liveness.limitMs(0), limitMs);
      liveness.ended(requestBytes);
      assert.equal(liveness.limitMs(0), 150);
    };
    check(32 << 10, 150);
    check(1 << 20, 1000);
  });

  test("the limit has room for two round trips", () => {
    assert.equal(new Liveness(() => 200).limitMs(0), 550);
  });

  test("a download may stall for a second", () => {
    const liveness = new Liveness(() => 0);
    const states = range(21, (at) => {
      liveness.tick(at * 50, { isTransferring: true });
      return liveness.isSilent;
    });
    assert.equal(states.indexOf(true), 20);
  });
});

/** A node. It treats each request by the next step of `script`, and succeeds when that is empty. */
class Mock {
  address = "";
  takesWindows = true;
  script: (object | "cut" | "hang")[] = [];
  readonly requests: any[] = [];
  unresponsive: Buffer[] = [];
  /** The value of all keys. */
  value = Buffer.alloc(0);
  /** Ends a hang. The request that began it gets this failure, or succeeds. */
  resume: (failure?: object) => void = () => {};
  #hang: Promise<object | undefined> | undefined;

  async start(t: TestContext, layout: object): Promise<void> {
    const server = new grpc.Server();
    server.addService(pb.location, {
      GetLayout: async (_: unknown, answer: grpc.sendUnaryData<object>) => {
        await this.#hang;
        answer(null, { layout, epoch: 5, unresponsive: this.unresponsive });
      },
    });
    server.addService(pb.store, {
      Pipeline: this.#pipeline.bind(this),
      Scan: (call: grpc.ServerWritableStream<unknown, object>) =>
        call.write({ items: [{ value: this.value, version: {} }] }),
    });
    const bind = promisify(server.bindAsync.bind(server));
    this.address = `127.0.0.1:${await bind("127.0.0.1:0", grpc.ServerCredentials.createInsecure())}`;
    t.after(() => server.forceShutdown());
  }

  get windows(): boolean[] {
    return this.requests.map(({ window }) => Boolean(window));
  }

  #pipeline(call: grpc.ServerDuplexStream<any, object>): void {
    const headers = new grpc.Metadata();
    if (this.takesWindows) headers.set("thrifty-windows", "1");
    call.sendMetadata(headers);
    call.on("data", async ({ requests }) => {
      call.write({ ageUs: 1 }); // As during a slow upload.
      for (const request of requests) {
        this.requests.push(request);
        const step = this.script.shift();
        if (step === "cut") return call.emit("error", { code: grpc.status.UNAVAILABLE });
        if (step === "hang") this.#hang = new Promise((resolve) => (this.resume = resolve));
        const late = await this.#hang;
        const failure = step === "hang" ? late : step;
        const kind = ["get", "put", "increment"].find((kind) => request[kind])!;
        const answer = failure
          ? { failure }
          : { [kind]: { version: { hlc: String(HLC) }, ...(request.get && { value: this.value }) } };
        call.write({ responses: [{ number: request.number, ...answer }] });
      }
    });
  }
}

/** The owners of all keys in their order, and a client that has done one write. */
async function mockRing(t: TestContext, { old = -1 } = {}) {
  const { nodes, client } = await unusedMockRing(t);
  if (old >= 0) nodes[old].takesWindows = false;
  await client.increment("a");
  return { nodes, client };
}

async function unusedMockRing(t: TestContext) {
  const members: object[] = [];
  const current = { stride: 3, owners: [0, 1, 2] };
  const layout = { ...LAYOUT, members, current };
  const nodes = range(3, () => new Mock());
  for (const [at, node] of nodes.entries()) {
    await node.start(t, layout);
    members.push({ id: Buffer.from([at]), address: node.address });
  }
  const client = new Client({ peers: nodes[0].address, timeoutMs: TIMEOUT_MS });
  t.after(() => client.close());
  return { nodes, client };
}

/** The only node of a ring, and a client that needs more than two seconds for a value from it. */
async function behindSlowLink(t: TestContext) {
  const [node, relay] = [new Mock(), await Relay.to(t)];
  await node.start(t, { ...LAYOUT, members: [{ address: relay.address }], current: { stride: 1, owners: [0] } });
  [node.value, relay.target, relay.isSlow] = [LARGE, node.address, true];
  const client = new Client({ peers: relay.address, timeoutMs: 60_000 });
  t.after(() => client.close());
  return { node, relay, client };
}

function repeatOf({ window }: any): object {
  assert.equal(window.isRepeat, false);
  return { ...window, isRepeat: true };
}

describe("the client", () => {
  test("gives windows only to single writes after the first", async (t) => {
    const { nodes, client } = await mockRing(t);
    await client.increment("a");
    await client.increment("a");
    await client.batch([{ type: "put", key: "a", value: "" }]);
    await client.put("a", "", { consistency: "one" });
    assert.deepEqual(nodes[0].windows, [false, true, true, false, false]);
    const [, { window }, next] = nodes[0].requests;
    assert.notEqual(window.id, next.window.id);
    assert.equal(window.epoch, "5");
  });

  test("refuses a ring of old nodes, and sends them no request", async (t) => {
    const { nodes, client } = await unusedMockRing(t);
    for (const node of nodes) node.takesWindows = false;
    await assert.rejects(client.increment("a"), TOO_OLD);
    assert.equal(nodes.flatMap((node) => node.requests).length, 0);
  });

  test("asks other members for the keys of an old node", async (t) => {
    const { nodes, client } = await mockRing(t, { old: 0 });
    await client.increment("a");
    assert.deepEqual(nodes[0].requests, []);
  });

  test("sends no repeat to a node without the header", async (t) => {
    const { nodes, client } = await mockRing(t, { old: 1 });
    nodes[0].script = ["hang"];
    await client.increment("a");
    assert.deepEqual(nodes[1].requests, []);
    assert.deepEqual(nodes[2].requests[0].window, repeatOf(nodes[0].requests[1]));
  });

  test("retries a write after overload, but not on full disks", async (t) => {
    const { nodes, client } = await mockRing(t);
    const sent = () => nodes.flatMap((node) => node.requests).length;
    const before = sent();
    nodes[0].script = [OVERLOADED];
    await client.put("a", "");
    assert.equal(sent(), before + 2);
    for (const node of nodes) node.script = [{ code: OVERLOADED.code }];
    await assert.rejects(client.put("a", ""), ExhaustedError);
    assert.equal(sent(), before + 3);
  });

  test("goes on with repeats after refusals, until one counts", async (t) => {
    const { nodes, client } = await mockRing(t);
    for (const node of nodes) node.script = [REFUSED, OVERLOADED, NOT_MET];
    nodes[0].script.unshift("cut");
    await assert.rejects(client.put("a", "", { ifAbsent: true }), ConditionNotMetError);
    const [, first, ...repeats] = nodes.flatMap((node) => node.requests);
    assert.ok(repeats.length >= 3);
    for (const { window } of repeats) assert.deepEqual(window, repeatOf(first));
  });

  for (const [name, late] of Object.entries({ success: undefined, "unmet condition": NOT_MET, refusal: REFUSED })) {
    test(`${late ? "ignores" : "takes"} a late ${name} after an unknown repeat`, async (t) => {
      const { nodes, client } = await mockRing(t);
      for (const node of nodes) node.script = [UNKNOWN];
      nodes[0].script.unshift("hang");
      const put = client.put("a", "", { ifAbsent: true });
      await until(() => nodes[1].requests.length + nodes[2].requests.length);
      nodes[0].resume(late);
      await (late ? assert.rejects(put, OutcomeUnknownError) : put);
    });
  }

  test("begins a write again if all its attempts are refused for overload", async (t) => {
    const { nodes, client } = await mockRing(t);
    for (const node of nodes) node.script = range(1000, () => OVERLOADED);
    nodes[0].script = ["hang"];
    const put = client.put("a", "");
    await until(() => nodes[1].requests.length + nodes[2].requests.length);
    nodes[0].resume(OVERLOADED);
    await put;
    assert.equal(nodes[0].requests.length, 3);
    assert.ok(!nodes[0].requests.at(-1).window?.isRepeat);
  });

  test("does not repeat a write that is answered as unknown", async (t) => {
    const { nodes, client } = await mockRing(t);
    nodes[0].script = [UNKNOWN];
    await assert.rejects(client.increment("a"), OutcomeUnknownError);
    assert.equal(nodes.flatMap((node) => node.requests).length, 2);
  });

  test("sends a write without a window after a refusal", async (t) => {
    const { nodes, client } = await mockRing(t);
    nodes[0].script = [REFUSED];
    await client.increment("a");
    assert.deepEqual(nodes[0].windows, [false, true, false]);
  });

  test("takes a read and later requests away from a silent node", async (t) => {
    const { nodes, client } = await mockRing(t);
    nodes[0].script = ["hang"];
    assert.ok(await client.get("a"));
    await client.put("a", "", { consistency: "one" });
    assert.equal(nodes[0].requests.length, 2);
  });

  test("passes over an owner while the ring reports it", async (t) => {
    const { nodes, client } = await mockRing(t);
    const goesTo = async ({ requests }: Mock) => {
      const before = requests.length;
      await client.increment("a");
      return requests.length > before;
    };
    for (const node of nodes) node.unresponsive = [Buffer.from([0])];
    await until(() => goesTo(nodes[1]));
    for (const node of nodes) node.unresponsive = [];
    await until(() => goesTo(nodes[0]));
  });

  test("sends a read only once while its answer arrives", async (t) => {
    const { node, client } = await behindSlowLink(t);
    const { mock }: any = t.mock.method(Liveness.prototype, "tick");
    const reading = client.get("a");
    await until(() => node.requests.length && mock.calls.at(-1)?.arguments[1].isTransferring);
    // The read has now used more than the share of its time that is for one node.
    const { now } = clock;
    t.mock.method(clock, "now", () => now() + node.requests[0].timeoutMs);
    assert.ok(LARGE.equals((await reading)!.value));
    assert.equal(node.requests.length, 1);
  });

  test("does not take the window updates of a proxy for signs of life", async (t) => {
    const { node, relay, client } = await behindSlowLink(t);
    const { mock }: any = t.mock.method(Liveness.prototype, "tick");
    node.script = ["hang"];
    const put = client.put("a", "");
    await until(() => node.requests.length);
    await until(() => {
      relay.send(WINDOW_UPDATE);
      return mock.calls.at(-1)?.this.isSilent;
    });
    node.resume();
    await put;
  });

  test("counts the progress of a write that waits for the kernel, during which Node reads nothing", async (t) => {
    const { node, relay, client } = await behindSlowLink(t);
    node.script = ["hang"]; // This keeps the stream open.
    const put = (key: string, value: Buffer | string) => client.put(key, value).catch(() => {});
    const puts = [put("first", "")];
    await until(() => node.requests.length);
    const { mock }: any = t.mock.method(Liveness.prototype, "tick");
    relay.stopReading();
    relay.send(WIDE_WINDOWS);
    puts.push(...range(7, (at) => put(`${at}`, LARGE)));
    await until(() => mock.calls.at(-1)?.arguments[1].isTransferring);
    await until(() => mock.calls.at(-1).this.isSilent);
    relay.cut();
    await Promise.all(puts);
  });

  test("goes on with a scan while a page arrives", async (t) => {
    const { client } = await behindSlowLink(t);
    const { setTimeout } = timers;
    t.mock.method(timers, "setTimeout", (work: unknown, ms: number, ...rest: unknown[]) =>
      setTimeout(work, ms === 15_000 ? 2000 : ms, ...rest),
    );
    assert.equal((await collect(client.scan())).length, 1);
  });

  test("reports a large request until it ends", async (t) => {
    const { nodes, client } = await mockRing(t);
    const mocks = ["sent", "ended"].map((name) => t.mock.method(Liveness.prototype, name).mock);
    await client.put("a", LARGE);
    for (const { calls } of mocks) assert.deepEqual(calls[0].arguments, [LARGE.length]);
    assert.ok(BigInt(nodes[0].requests[1].window.ceiling) > HLC + (9000n << 16n));
  });
});
