// Starts an upload to each URL, and destroys it half-way. Usage: destroy.mjs http1|http2 URL...

import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";

const [protocol, ...urls] = process.argv.slice(2);
const ca = process.env.KV_CA && readFileSync(process.env.KV_CA);
const authorization = ca ? { authorization: `Bearer ${process.env.KV_TOKEN}` } : {};
const session = protocol === "http2" ? http2.connect(urls[0], { ca }) : null;

for (const [index, url] of urls.entries()) {
  // Every second upload is streamed, without a length.
  const upload = open("PUT", url, index % 2 ? {} : { "content-length": 8000 });
  await new Promise((resolve) => upload.write("x".repeat(4000), resolve));
  await roundTrip(url);

  upload.on("error", () => {});
  upload.destroy();
  await roundTrip(url);
}
process.exit();

function open(method, url, extraHeaders) {
  const headers = { ...authorization, ...extraHeaders };
  if (session) {
    return session.request({ ":method": method, ":path": new URL(url).pathname, ...headers });
  }
  return (ca ? https : http).request(url, { method, headers, ca });
}

/** Gives the node time to process what it has received. */
async function roundTrip(url) {
  const request = open("HEAD", url, {});
  request.end();
  await once(request, "response");
}
