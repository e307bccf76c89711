// A page of another origin logs in, writes, and follows a query.
import { once } from "node:events";
import { createServer } from "node:http";
import { api, ask, check, end, person, urls } from "./steps.mjs";

const site = createServer((_, response) => response.end("<!doctype html><title>app</title>")).listen(0, "127.0.0.1");
await once(site, "listening");
const { port } = site.address();
await ask("allow", `http://localhost:${port}`);
const ann = { username: "ann", email: "ann@example.org", password: "correct horse battery", roles: ["0".repeat(32)] };
check((await api(0, "POST", "/api/users", ann)).status === 201, "the user is created");

async function application({ knot, email, password }) {
  const json = { "content-type": "application/json" };
  const login = await fetch(`${knot}/api/auth`, { method: "POST", headers: json, body: JSON.stringify({ email, password }) });
  const headers = { ...json, authorization: `Bearer ${(await login.json()).token}` };
  const feed = await fetch(`${knot}/api/changes?collection=todos&where=done.eq.false`, { headers });
  const events = feed.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  const receive = async (name) => {
    while (!text.includes(`event: ${name}\n`)) text += (await events.read()).value;
  };
  const put = (body, more) => fetch(`${knot}/api/documents/todos/1`, { method: "PUT", headers: { ...headers, ...more }, body });
  const created = await put('{"done": false}', { "idempotency-key": "one" });
  await receive("change");
  const seen = { "if-match": created.headers.get("etag"), "knot-causal": created.headers.get("knot-causal") };
  const edited = await put('{"done": true}', seen);
  await receive("leave");
  const stale = await put("{}", seen);
  return [created.status, edited.status, stale.status, Object.values(seen).every(Boolean)].join();
}

// Unlike the first page of a context, this one may ask hosts other than the servers.
const page = await (await person()).context().newPage();
const run = async (host) => {
  await page.goto(`http://${host}:${port}/`);
  return page.evaluate(application, { knot: urls[0], ...ann }).catch((error) => error.message);
};
const listed = await run("localhost");
check(listed === "201,200,412,true", `the listed origin got ${listed}`);
check((await page.context().cookies()).length === 0, "the login has set a cookie");
const other = await run("127.0.0.1");
check(other.includes("Failed to fetch"), `another origin got ${other}`);
site.closeAllConnections();
site.close();
await end();
