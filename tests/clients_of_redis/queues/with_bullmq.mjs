// The worker and the steps of queues.sh for BullMQ: node with_bullmq.mjs work|check|fill|delay|resume
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import Redis from "ioredis";

const BACKLOG = Number(process.env.BACKLOG);
// The jobs that `resume` takes of them.
const DRAINED = 100;
// The jobs in one pipeline of `fill`.
const BATCH = 500;

const addresses = process.env.SENTINELS.split(" ").map((address) => address.split(":"));
const connection = {
  name: "mymaster",
  sentinels: addresses.map(([host, port]) => ({ host, port: Number(port) })),
  connectTimeout: 1000,
  sentinelCommandTimeout: 1000,
  failoverDetector: true,
  disconnectTimeout: 100,
};
const open = (name) => new Queue(name, { connection }).on("error", console.error);
const range = (length, first = 0) => Array.from({ length }, (_, index) => first + index);

const handlers = {
  square: ({ data }) => data * data,
  total: async (job) => Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value),
  now: () => Date.now(),
  fail({ attemptsMade, data }) {
    if (attemptsMade < data) throw new Error("not yet");
    return attemptsMade;
  },
};

function work() {
  new Worker("jobs", async (job) => handlers[job.name](job), { connection, concurrency: 4 }).on("error", console.error);
  return new Promise(() => {});
}

async function check() {
  const queue = open("jobs");
  // Without an id, it would miss the events that come before its first `XREAD`.
  const events = new QueueEvents("jobs", { connection, lastEventId: "0" }).on("error", console.error);
  const run = async (...job) => (await queue.add(...job)).waitUntilFinished(events);

  for (const number of range(5)) assert.equal(await run("square", number), number * number);
  assert.equal(await run("square", 5, { priority: 3 }), 25);
  const children = range(4, 1).map((data) => ({ name: "square", queueName: "jobs", data }));
  const flow = await new FlowProducer({ connection }).add({ name: "total", queueName: "jobs", children });
  assert.equal(await flow.job.waitUntilFinished(events), 30);

  const due = Date.now() + 1000;
  assert.ok((await run("now", {}, { delay: 1000 })) >= due);

  assert.equal(await run("fail", 2, { attempts: 3, backoff: 100 }), 2);
  await assert.rejects(run("fail", 2, { attempts: 2 }), /not yet/);
  assert.deepEqual(await queue.getJobCounts("active", "delayed"), { active: 0, delayed: 0 });
  assert.equal(await queue.getWorkersCount(), 1);
}

// Each add is a transaction, so only the first jobs are added by BullMQ. The others are copies, in its format.
async function fill() {
  const queue = open("backlog");
  await queue.addBulk(range(BATCH, 1).map((data) => ({ name: "square", data })));

  const redis = new Redis(connection);
  const fields = await redis.hgetall(queue.toKey("1"));
  for (let first = BATCH + 1; first <= BACKLOG; first += BATCH) {
    const ids = range(BATCH, first);
    const pipeline = redis.pipeline();
    for (const id of ids) pipeline.hset(queue.toKey(String(id)), { ...fields, data: id });
    pipeline.lpush(queue.toKey("wait"), ids).incrby(queue.toKey("id"), BATCH);
    for (const [error] of await pipeline.exec()) assert.ifError(error);
  }
  assert.equal(await queue.getWaitingCount(), BACKLOG);
}

async function delay() {
  await open("jobs").add("square", 7, { delay: 4000, jobId: "delayed-job" });
}

async function resume() {
  const backlog = open("backlog");
  assert.equal((await backlog.add("square", 0)).id, String(BACKLOG + 1));
  const seen = [];
  const drained = Promise.withResolvers();
  const worker = new Worker("backlog", async (job) => seen.push(job.data), { connection });
  worker.on("error", drained.reject).on("completed", () => seen.length >= DRAINED && drained.resolve());
  await drained.promise;
  await worker.close();
  assert.deepEqual(seen, range(seen.length, 1));
  const { completed, active, waiting } = await backlog.getJobCounts();
  assert.equal(completed, seen.length);
  // A worker takes its next job as it finishes one.
  assert.equal(active + waiting, BACKLOG + 1 - seen.length);

  const queue = open("jobs");
  while ((await queue.getJobState("delayed-job")) !== "completed") await setTimeout(50);
  assert.equal((await queue.getJob("delayed-job")).returnvalue, 49);
}

await { work, check, fill, delay, resume }[process.argv[2]]();
process.exit();
