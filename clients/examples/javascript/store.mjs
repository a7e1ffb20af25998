import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

export const RETRYABLE = new Set([408, 429, 502, 503, 504]);
const CONNECTIONS_PER_NODE = 64;
const ATTEMPT_TIMEOUT_MS = 6_000; // Longer than a node's request_timeout.
const CALL_TIMEOUT_MS = 30_000; // No attempt starts after this time.
const STAMP_LIFETIME_MS = 60_000; // No attempt of a write takes effect after this time.
const READING_AGE_MAX_MS = 60_000; // Clocks drift, so an older reading of the time is not used.

/** Sends requests to a ringkv cluster. Share one Store in the whole process. */
export class Store {
  #protocol;
  #callAgent;
  #watchAgent;
  #authorization;
  #currentNode = 0;
  #reading; // The cluster's time from a response.

  /** Takes comma-separated URLs. For a cluster without TLS, omit token and caFile. */
  constructor(endpoints, token, caFile) {
    this.endpoints = endpoints.split(",");
    const plain = this.endpoints.find((endpoint) => !endpoint.startsWith("https://"));
    if (token && plain !== undefined) throw new Error(`a token needs https://, but an endpoint is ${plain}`);
    this.#authorization = token ? { Authorization: `Bearer ${token}` } : {};

    // fetch would need another package to limit its connections.
    this.#protocol = endpoints.startsWith("https:") ? https : http;
    const ca = caFile && readFileSync(caFile);
    this.#callAgent = new this.#protocol.Agent({ ca, keepAlive: true, maxSockets: CONNECTIONS_PER_NODE });

    // Watches keep their connections, so they must not count toward the limit for calls.
    this.#watchAgent = new this.#protocol.Agent({ ca });
  }

  /** Returns { data, version }, or null if the key does not exist. The version is the ETag. */
  async get(key) {
    const response = await this.#call({ method: "GET", path: keyPath(key) });
    if (response.status === 404) return null;
    if (response.status !== 200) throw failure(response);
    return { data: response.body, version: response.version };
  }

  /** Writes if the key still has the version of old, or is absent if old is null. */
  async compareAndSwap(key, old, data) {
    const headers = old ? { "If-Match": old.version } : { "If-None-Match": "*" };

    const response = await this.#write({ method: "PUT", path: keyPath(key), headers, body: data });
    if (response.status === 412) return false;
    if (response.status !== 204) throw failure(response);
    return true;
  }

  /** Adds 1 to a counter, and returns the result as a BigInt. */
  async increment(key) {
    const response = await this.#write({ method: "POST", path: `${keyPath(key)}?op=incr` });
    if (response.status !== 200) throw failure(response);
    return BigInt(response.body.toString());
  }

  /** Gives all attempts the same idempotency key, so the write is applied at most once. */
  #write(request) {
    const headers = { ...request.headers, "Idempotency-Key": randomUUID() };
    return this.#call({ ...request, headers });
  }

  /** Tries one node after another, until it gets a final response or times out. */
  async #call(request) {
    // All attempts carry the time of the first, so the cluster rejects one that arrives late.
    const began = performance.now();
    if (request.method !== "GET") request.headers["KV-Stamp"] = this.#stamp(began);

    const deadline = began + CALL_TIMEOUT_MS;
    let backoffMs = 20;
    let mayBeApplied = false;
    let wasRenewed = false;
    let lastFailure;

    while (performance.now() < deadline) {
      const node = this.#currentNode;
      try {
        const stream = await this.open(this.endpoints[node], request);
        this.#recordTime(stream.headers["kv-timeline"]);
        const response = await readResponse(stream);

        if (mayRenewStamp(response, mayBeApplied)) {
          request.headers["KV-Stamp"] = this.#stamp(began);
          if (!wasRenewed) {
            wasRenewed = true;
            continue;
          }
        } else if (RETRYABLE.has(response.status)) {
          mayBeApplied = true;
        } else {
          return response;
        }
        lastFailure = failure(response);
      } catch (error) {
        mayBeApplied = true;
        lastFailure = error;
      }

      // Calls that fail together move on by only one node.
      if (this.#currentNode === node) this.#currentNode = (node + 1) % this.endpoints.length;

      await sleep(Math.random() * backoffMs);
      backoffMs = Math.min(2 * backoffMs, 1000);
    }
    throw new Error("the call timed out", { cause: lastFailure });
  }

  /** Returns the KV-Stamp of a write. The cluster responds to "unknown" with its time. */
  #stamp(began) {
    const last = this.#reading;
    if (!last || performance.now() - last.receivedAt > READING_AGE_MAX_MS) return "unknown";

    const millis = Math.floor(last.millis + began - last.receivedAt);
    return `${last.timeline}.${millis}.${STAMP_LIFETIME_MS}`;
  }

  #recordTime(header) {
    if (!header) return;
    const [timeline, millis] = header.split(".");
    this.#reading = { timeline, millis: Number(millis), receivedAt: performance.now() };
  }

  /** Sends one request, and returns the response as a stream. A watch times out only until it starts. */
  open(endpoint, { method, path, headers, body, isWatch }) {
    return new Promise((resolve, reject) => {
      const agent = isWatch ? this.#watchAgent : this.#callAgent;
      const options = { method, headers: { ...headers, ...this.#authorization }, agent };
      const request = this.#protocol.request(endpoint + path, options, resolve);
      request.on("error", reject);

      const timer = setTimeout(() => request.destroy(new Error("the attempt timed out")), ATTEMPT_TIMEOUT_MS);
      request.on("close", () => clearTimeout(timer));
      if (isWatch) request.on("response", () => clearTimeout(timer));

      request.end(body);
    });
  }
}

/** Returns whether the write's stamp was rejected, and a new stamp cannot apply it twice. */
function mayRenewStamp({ status, body }, mayBeApplied) {
  if (status !== 409 && status !== 428) return false;
  const { type, retry } = JSON.parse(body);
  return type === "urn:ringkv:problem:stamp-rejected" && (!mayBeApplied || retry !== "read_first");
}

/** Uses base64url, because URLs resolve the keys "." and ".." even if they are percent-encoded. */
function keyPath(key) {
  return `/v1/kv64/${Buffer.from(key).toString("base64url")}`;
}

export async function readResponse(stream) {
  const body = await buffer(stream);
  return { status: stream.statusCode, version: stream.headers.etag, body };
}

export function failure({ status, body }) {
  return new Error(`status ${status}: ${body}`);
}
