// Makes each call once for each key. Usage: node main.mjs KEY...

import { Store } from "./store.mjs";
import { watch } from "./watch.mjs";

const store = new Store(process.env.KV_ENDPOINTS, process.env.KV_TOKEN, process.env.KV_CA);

for (const key of process.argv.slice(2)) {
  const batches = watch(store, key);
  await batches.next(); // The watch has started.

  console.log(`count: ${await store.increment(key)}`);

  const old = await store.get(key);
  console.log(`value: ${old.data}`);
  console.log(`swapped: ${await store.compareAndSwap(key, old, "10")}`);
  console.log(`swapped again: ${await store.compareAndSwap(key, old, "20")}`);

  for await (const events of batches) {
    if (events.length > 0) {
      console.log(`event: ${events[0].kind} ${events[0].data}`);
      break;
    }
  }
}
