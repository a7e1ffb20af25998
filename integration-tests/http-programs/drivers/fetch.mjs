// Deletes keys with fetch. Usage: fetch.mjs kv|kv64 KEY...

const [route, ...keys] = process.argv.slice(2);
const [endpoint] = process.env.KV_ENDPOINTS.split(",");
const headers = process.env.KV_TOKEN ? { Authorization: `Bearer ${process.env.KV_TOKEN}` } : {};

for (const key of keys) {
  const encoded = route === "kv" ? encodeURIComponent(key) : Buffer.from(key).toString("base64url");
  const response = await fetch(`${endpoint}/v1/${route}/${encoded}`, { method: "DELETE", headers });
  console.log(response.status);
}
