// Calls the example until standard input closes. See test_examples_under_load.py.
// Usage: load.mjs PREFIX WORKERS

import { setTimeout as sleep } from "node:timers/promises";
import { Store } from "./store.mjs";
import { watch } from "./watch.mjs";

const store = new Store(process.env.KV_ENDPOINTS, process.env.KV_TOKEN, process.env.KV_CA);
const [prefix, workers] = process.argv.slice(2);
process.stdin.resume();

const batches = watch(store, prefix);
await batches.next();

for (let worker = Number(workers); worker > 0; worker--) {
  work(prefix + worker);
}

for await (const events of batches) {
  events.forEach((event) => console.log(`event ${event.data}`));
}

async function work(key) {
  while (!process.stdin.readableEnded) {
    const count = await store.increment(`${key}/count`);
    const old = await store.get(`${key}/copy`);
    const isSwapped = await store.compareAndSwap(`${key}/copy`, old, `${count}`);

    console.log(`round ${key} ${count} ${isSwapped}`);
    await sleep(50);
  }
  console.log(`stopped ${key}`);
}
