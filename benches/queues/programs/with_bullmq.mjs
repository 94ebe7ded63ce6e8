// BullMQ, with the settings of docs/use/queues.md but shorter locks: with_bullmq.mjs push|work|stored
// jobs.py describes the modes and their lines.
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const addresses = process.env.SENTINELS.split(" ").map((address) => address.split(":"));
const connection = {
  name: "mymaster",
  sentinels: addresses.map(([host, port]) => ({ host, port: Number(port) })),
  connectTimeout: 1000,
  sentinelCommandTimeout: 1000,
  failoverDetector: true,
  disconnectTimeout: 100,
};

// The clock of Python's `time.monotonic`.
const now = () => Number(process.hrtime.bigint()) / 1e9;
const openQueue = () => new Queue("jobs", { connection }).on("error", console.error);

function push() {
  const queue = openQueue();
  createInterface({ input: process.stdin }).on("line", async (line) => {
    const [number, seconds] = line.split(" ").map(Number);
    const began = now();
    try {
      await queue.add("run", { number, seconds });
      console.log(`pushed ${number} ${began}`);
    } catch (error) {
      console.error(error);
      console.log(`failed ${number}`);
    }
  });
}

function work() {
  async function run({ data: { number, seconds } }) {
    console.log(`begun ${number} ${now()}`);
    if (seconds > 0) await setTimeout(seconds * 1000);
    console.log(`done ${number}`);
  }
  const options = { connection, concurrency: 4, lockDuration: 5000, stalledInterval: 5000, maxStalledCount: 3 };
  new Worker("jobs", run, options).on("error", console.error);
}

async function stored() {
  const queue = openQueue();
  const jobs = await queue.getJobs(["waiting", "active", "failed"]);
  console.log(jobs.map((job) => job.data.number).join(" "));
  await queue.close();
}

await { push, work, stored }[process.argv[2]]();
