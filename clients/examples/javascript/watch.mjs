import { setTimeout as sleep } from "node:timers/promises";
import { RETRYABLE, failure, readResponse } from "./store.mjs";

const STREAM_LIFETIME_MS = 30_000; // Bounds the time spent on a node that hangs.
const RESUME_DELAY_MS = 250;

/**
 * Yields arrays of changes to the keys with a prefix, until a node rejects the watch.
 * The first array shows that the watch has started. An array may be empty.
 * An event's kind is "put", "delete" or "expire", and its data is JSON with the key and its version.
 */
export async function* watch(store, prefix) {
  const path = `/v1/watch?prefix=${encodeURIComponent(prefix)}`;
  const headers = { "KV-Partial-Resume": "true" };
  let resumeToken = "";

  for (let node = 0; ; node = (node + 1) % store.endpoints.length) {
    // The body of a POST has room for the long resume tokens of large clusters.
    const request = { method: "POST", path, headers, body: resumeToken, isWatch: true };

    // Events are held back until a resume token covers them, so resuming does not repeat them.
    let events = [];
    for await (const { event, data, id } of follow(store, store.endpoints[node], request)) {
      if (event && event !== "progress") {
        events.push({ kind: event, data });
      } else if (id) {
        yield events;
        resumeToken = id;
        events = [];
      }
    }

    await sleep(RESUME_DELAY_MS);
  }
}

/** Yields the messages of one node's stream. It throws only if resuming would not help. */
async function* follow(store, endpoint, request) {
  let stream;
  let rejection;
  try {
    stream = await store.open(endpoint, request);
    setTimeout(() => stream.destroy(), STREAM_LIFETIME_MS).unref();

    if (stream.statusCode === 200) {
      yield* parse(stream);
    } else {
      rejection = await readResponse(stream);
    }
  } catch (error) {
    if (!stream) console.error(`watch: ${error}`);
  }

  if (rejection && !RETRYABLE.has(rejection.status)) throw failure(rejection);
}

/** Yields the fields of each complete server-sent event. */
async function* parse(stream) {
  stream.setEncoding("utf8");

  let incomplete = "";
  for await (const chunk of stream) {
    const messages = (incomplete + chunk).split("\n\n");
    incomplete = messages.pop();

    for (const message of messages) {
      const fields = message.split("\n").map((line) => line.split(/: ?(.*)/s));
      yield Object.fromEntries(fields);
    }
  }
}
