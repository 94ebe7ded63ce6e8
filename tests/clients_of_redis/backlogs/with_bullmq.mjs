// The scenes of backlogs.sh for BullMQ: node with_bullmq.mjs [SCENE]. Without a scene, it lists them.
//
// BullMQ needs a transaction to add a job, and two more to finish it. So only `add` and the flows add all their jobs
// that way. In the others, BullMQ brings one job into the wanted state, and `fill` copies that.
import assert from "node:assert/strict";
import { FlowProducer, MetricsTime, Queue, Worker } from "bullmq";
import Redis from "ioredis";

const BACKLOG = Number(process.env.BACKLOG);
// The jobs that `addBulk` or `fill` sends at once, and those that one script of a worker promotes or trims by age.
const BATCH = 1000;
// The jobs that a worker does. They are enough to promote or trim a whole backlog.
const WORKED = 10 + Math.ceil(BACKLOG / BATCH);
const CHILDREN = Math.min(1500, BACKLOG);
const MINUTE = 60_000;
const DAY = 24 * 60 * MINUTE;

const range = (length, first = 0) => Array.from({ length }, (_, index) => first + index);

const scenes = {
  async add() {
    for (const batch of batches(range(BACKLOG, 1))) {
      await queue.addBulk(batch.map((data) => ({ name: "square", data })));
    }
    await expectCounts({ waiting: BACKLOG });
    await expectOrder(range(BACKLOG, 1));
    await worksOff(range(BACKLOG, 1));
  },

  // A worker starts after a long pause. Each of its calls moves a batch of due jobs behind the waiting ones.
  async due() {
    const waiting = await fill("waiting");
    const due = await fill("delayed", { since: Date.now() - DAY });
    await worksOff([...waiting, ...due]);
  },

  // All workers have died, and their locks have expired.
  async stalled() {
    const ids = await fill("active");
    const checker = new Worker(queue.name, null, { connection, autorun: false, stalledInterval: 1000 });
    const { promise, resolve, reject } = Promise.withResolvers();
    const stalled = [];
    checker.on("error", reject).on("stalled", (id) => {
      if (stalled.push(Number(id)) === BACKLOG) resolve();
    });
    await checker.startStalledCheckTimer();
    await promise;
    await checker.close();

    assert.deepEqual(sorted(stalled), ids);
    await expectCounts({ waiting: BACKLOG });
    // Each has gone to the front of the queue.
    await worksOff(stalled.toReversed());
  },

  // `removeOnComplete` is turned on late. The first job that ends removes all old ones.
  async "keep-count"() {
    await fill("completed");
    const ids = await fill("waiting", { count: WORKED });
    assert.deepEqual(await work(WORKED, { removeOnComplete: { count: 5 } }), ids);
    await expectCounts({ completed: 5 });
    assert.equal((await storedJobs()).length, 5);
  },

  // The same by age. Each job that ends removes a batch.
  async "keep-age"() {
    await fill("completed");
    const ids = await fill("waiting", { count: WORKED });
    assert.deepEqual(await work(WORKED, { removeOnComplete: { age: 3600 } }), ids);
    await expectCounts({ completed: WORKED });
    assert.deepEqual(await storedJobs(), ids);
  },

  // The first job after an idle time adds a data point for each minute of it.
  async metrics() {
    const points = MetricsTime.TWO_WEEKS;
    const options = { metrics: { maxDataPoints: points } };
    const ids = await fill("waiting", { count: WORKED + 1 });
    await work(1, options);
    await redis.hset(queue.toKey("metrics:completed"), "prevTS", Date.now() - points * MINUTE);

    assert.deepEqual(await work(WORKED, options), ids.slice(1));
    await expectCounts({ completed: WORKED + 1 });
    const metrics = await queue.getMetrics("completed");
    assert.equal(metrics.meta.count, WORKED + 1);
    assert.equal(metrics.data.length, points);
  },

  async "flow-run"() {
    const parent = await addFlow();
    await work(CHILDREN + 1);
    await expectCounts({ completed: CHILDREN + 1 });
    const total = range(CHILDREN, 1).reduce((sum, number) => sum + number * number);
    assert.equal((await queue.getJob(parent.id)).returnvalue, total);
    await parent.remove();
    await isEmptyAndWorks();
  },

  async "flow-remove"() {
    const parent = await addFlow();
    await parent.remove();
    await isEmptyAndWorks();
  },

  "clean-waiting": () => clean("waiting"),
  "clean-delayed": () => clean("delayed"),
  "clean-stalled": () => clean("active"),
  "clean-completed": () => clean("completed"),

  async drain() {
    await fill("waiting");
    const delayed = await fill("delayed");
    await queue.drain();
    await expectCounts({ delayed: BACKLOG });
    assert.deepEqual(await storedJobs(), delayed);
    await queue.drain(true);
    await isEmptyAndWorks();
  },

  async retry() {
    const ids = await fill("failed");
    await queue.retryJobs();
    await expectCounts({ waiting: BACKLOG });
    await worksOff(ids);
  },

  async promote() {
    const ids = await fill("delayed");
    await queue.promoteJobs();
    await expectCounts({ waiting: BACKLOG });
    await worksOff(ids);
  },

  async obliterate() {
    const states = ["waiting", "delayed", "active", "completed", "failed"];
    for (const state of states) await fill(state, { count: Math.ceil(BACKLOG / states.length) });
    await queue.obliterate({ force: true });
    assert.deepEqual(await storedKeys(), []);
    await isEmptyAndWorks();
  },
};

async function clean(state) {
  const ids = await fill(state);
  const removed = await queue.clean(0, 0, state);
  assert.deepEqual(sorted(removed.map(Number)), ids);
  await isEmptyAndWorks();
}

async function addFlow() {
  const children = range(CHILDREN, 1).map((data) => ({ name: "square", queueName: queue.name, data }));
  const flow = await new FlowProducer({ connection }).add({ name: "total", queueName: queue.name, children });
  await expectCounts({ waiting: CHILDREN, "waiting-children": 1 });
  return flow.job;
}

// Adds jobs in this state, and returns their ids, which are also their data. The first became due or ended at `since`,
// and each further one a millisecond later.
async function fill(state, { count = BACKLOG, since = Date.now() + (state === "delayed" ? DAY : -DAY) } = {}) {
  const fields = await fieldsOfJob(state);
  const first = (await redis.incrby(queue.toKey("id"), count)) - count + 1;
  const ids = range(count, first);
  const key = queue.toKey(state === "waiting" ? "wait" : state);
  // The lowest 12 bits of a delayed job's score order the jobs of one millisecond.
  const score = (id) => (since + id - first) * (state === "delayed" ? 2 ** 12 : 1);

  for (const batch of batches(ids)) {
    const pipeline = redis.pipeline();
    for (const id of batch) pipeline.hset(queue.toKey(String(id)), { ...fields, data: id });
    if (state === "waiting" || state === "active") pipeline.lpush(key, batch);
    else pipeline.zadd(key, ...batch.flatMap((id) => [score(id), id]));
    for (const [error] of await pipeline.exec()) assert.ifError(error);
  }
  assert.equal(await queue.getJobCountByTypes(state), count);
  return ids;
}

// The hash that BullMQ stores for a job in this state.
async function fieldsOfJob(state) {
  const models = new Queue(`model-${state}`, { connection });
  const { id } = await models.add("square", 0, { delay: state === "delayed" ? DAY : 0 });
  if (state !== "waiting" && state !== "delayed") {
    const worker = new Worker(models.name, null, { connection });
    const job = await worker.getNextJob("token");
    if (state === "completed") await job.moveToCompleted(0, "token", false);
    if (state === "failed") await job.moveToFailed(new Error("it has failed"), "token", false);
    await worker.close();
  }
  assert.equal(await models.getJobState(id), state);
  return redis.hgetall(models.toKey(id));
}

// Runs a worker for exactly `count` jobs, and returns their data. An error or a failed job ends the scene.
async function work(count, options = {}) {
  const { promise, resolve, reject } = Promise.withResolvers();
  const seen = [];
  async function run(job) {
    // A worker that is closing doesn't take its next job as it finishes this one.
    if (seen.push(job.data) === count) worker.close().then(resolve, reject);
    if (job.name === "square") return job.data * job.data;
    return Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value);
  }
  const worker = new Worker(queue.name, run, { connection, ...options });
  worker.on("error", reject).on("failed", (_, error) => reject(error));
  await promise;
  return seen;
}

// A worker does the first of these jobs, and all others then wait in this order.
async function worksOff(ids) {
  assert.deepEqual(await work(WORKED), ids.slice(0, WORKED));
  await expectCounts({ completed: WORKED, waiting: ids.length - WORKED });
  await expectOrder(ids.slice(WORKED));
  assert.equal((await queue.getJob(String(ids[0]))).returnvalue, ids[0] * ids[0]);
}

async function isEmptyAndWorks() {
  await expectCounts({});
  assert.deepEqual(await storedJobs(), []);
  const { id } = await queue.add("square", 7);
  assert.deepEqual(await work(1), [7]);
  assert.equal((await queue.getJob(id)).returnvalue, 49);
  await expectCounts({ completed: 1 });
}

// All other states must have no jobs.
async function expectCounts(expected) {
  const counts = Object.entries(await queue.getJobCounts());
  assert.deepEqual(Object.fromEntries(counts.filter(([, count]) => count > 0)), expected);
}

async function expectOrder(ids) {
  const waiting = await redis.lrange(queue.toKey("wait"), 0, -1);
  assert.deepEqual(waiting.map(Number).toReversed(), ids);
}

// The names of the queue's keys, without its prefix.
async function storedKeys() {
  const prefix = queue.toKey("");
  const pages = await redis.scanStream({ match: `${prefix}*`, count: BATCH }).toArray();
  return [...new Set(pages.flat())].map((key) => key.slice(prefix.length));
}

// The ids of the jobs that still have a key. Those of a flow are UUIDs.
async function storedJobs() {
  const names = (await storedKeys()).filter((name) => /^(\d+|[\da-f-]{36})(:|$)/.test(name));
  return sorted(names.map((name) => Number(name) || name));
}

function batches(items) {
  return range(Math.ceil(items.length / BATCH)).map((index) => items.slice(index * BATCH, (index + 1) * BATCH));
}

function sorted(numbers) {
  return numbers.toSorted((a, b) => a - b);
}

const scene = process.argv[2];
if (scene === undefined) {
  console.log(Object.keys(scenes).join("\n"));
  process.exit();
}
const [host, port] = process.env.ADDRESS.split(":");
const connection = { host, port: Number(port) };
const redis = new Redis(connection);
const queue = new Queue("jobs", { connection });
try {
  await scenes[scene]();
} catch (error) {
  // The error's other fields may have all jobs of the backlog.
  console.error(error.stack);
  process.exit(1);
}
process.exit();
