// Uses the TypeScript client that scripts/generated-clients generates in ./ringkv.
import { BatchOp, Configuration, DefaultApi, KeysApi, ResponseError, RingApi } from "./ringkv";

function check(holds: boolean, what: string): void {
  if (!holds) throw new Error(`typescript: failed: ${what}`);
  console.log(`typescript: ${what}`);
}

export async function main(basePath: string): Promise<void> {
  const settings = new Configuration({ basePath });
  const [keys, api, key] = [new KeysApi(settings), new DefaultApi(settings), "ts/a b"];

  const tag = (await keys.putRaw({ key, body: new Blob(["one"]) })).raw.headers.get("ETag") ?? "";
  check(JSON.parse(tag) > 2 ** 32, `put returns version ${tag}`);

  const swap = (value: string) => keys.put({ key, ifMatch: tag, ttl: "60", body: new Blob([value]) });
  await swap("two");
  const rejected = await swap("three").catch((error: ResponseError) => error.response.status);
  check(rejected === 412, "compare-and-set succeeds once");

  const got = await keys.getRaw({ key });
  const text = await (await got.value()).text();
  check(text === "two" && got.raw.headers.has("KV-Expires-At"), "get returns the value and its expiry");

  const [item] = (await api.scan({ prefix: "ts/" })).items;
  check(item.key === key && `"${item.version}"` === got.raw.headers.get("ETag"), "a listing has the version");

  const put: BatchOp = { op: "put", key, value: "four", ifMatch: item.version, ttl: 60 };
  const [first, second] = (await api.batch({ batchRequest: { ops: [put, put] } })).results;
  check((first.version ?? 0) > item.version && second.status === 412, "a batch compares versions");

  // The hash of this key exceeds 2^63.
  const located = await new RingApi(settings).locate({ key: "a" });
  check(located.keyHashText === "16629034431890738719", "a hash is exact as text");
}
