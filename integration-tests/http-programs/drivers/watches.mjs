// Opens many watches with the example, and then makes a call. Usage: watches.mjs KEY WATCHES

import { Store } from "./store.mjs";
import { watch } from "./watch.mjs";

const store = new Store(process.env.KV_ENDPOINTS);
const [key, watches] = process.argv.slice(2);

for (let left = Number(watches); left > 0; left--) {
  await new Promise(keepWatching);
}

console.log(`count ${await store.increment(key)}`);

async function keepWatching(onEvents) {
  for await (const events of watch(store, key)) onEvents(events);
}
