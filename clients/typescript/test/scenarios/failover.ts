import type { Failover, KnotError } from "knot-client";
import { equal, EVERYWHERE, fails, fill, type Scenarios } from "./rig.js";

/** Long enough for a healthy server on a busy machine. */
const HANG_TIMEOUT_MS = 5000;

export const failover: Scenarios = {
  "a write whose response is lost counts once": async ({ control, docs, urls }) => {
    // The second attempt then reaches a server that lacks the first, unless half a response has brought its token.
    await control.delayReplication(50);
    for (const writes of ["lose-response", "halve-response"] as const) {
      const [first, second] = [await control.proxy(urls[0]), await control.proxy(urls[1])];
      await docs(urls[0]).put(writes, { list: [] }, EVERYWHERE);
      await control.fault(first, { writes });
      await docs(first, second).increment(writes, "/n", 1, EVERYWHERE);
      await docs(first, second).patch(writes, [{ op: "add", path: "/list/-", value: 1 }], EVERYWHERE);
      await docs(first, second).put(`new-${writes}`, { list: [1] }, { ifAbsent: true, ...EVERYWHERE });
      const keys = async (proxy: string) => [...new Set((await control.seen(proxy)).flatMap(({ key }) => key ?? []))];
      const sent = await keys(first);
      equal([sent.length, await keys(second)], [3, sent]);
      for (const url of urls) equal((await docs(url).get(writes))?.value, { n: 1, list: [1] });
    }
  },

  "only a plain renewal goes without an idempotency key": async ({ control, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    const body = JSON.stringify({ etag: "e", created: false, changed: true, held_by: 0 });
    await control.fault(proxy, { answer: { status: 200, body } });
    const [things, ttl] = [docs(proxy), "30s"];
    await things.put("a", {}, { ttl });
    await things.merge("a", {}, { ttl });
    await things.put("a", {}, { ttl, ifAbsent: true });
    await things.increment("a", "/n", 1, { ttl });
    await things.put("a", {}, { retry: false });
    const hasKey = (await control.seen(proxy)).map(({ key }) => key !== undefined);
    equal(hasKey, [false, false, true, true, true]);
  },

  "a write that cannot be repeated has an unknown outcome": async ({ control, docs, urls }) => {
    const [first, second] = [await control.proxy(urls[0]), await control.proxy(urls[1])];
    await control.fault(first, { writes: "halve-response" });
    await fails("outcome-unknown", () => docs(first, second).increment("a", "/n", 1, { retry: false }));
    await fails("outcome-unknown", () => docs(first, second).delete("a"));
    equal(
      (await control.seen(second)).filter(({ method }) => method !== "GET"),
      [],
    );
  },

  "a repeated delete does not undo a later write": async ({ control, docs, urls }) => {
    const things = docs(urls[0]);
    const proxy = await control.proxy(urls[0]);
    await things.put("a", { n: 1 });
    await control.fault(proxy, { writes: "halve-response" });
    const { idempotencyKey } = await fails("outcome-unknown", () => docs(proxy).delete("a"));
    const { etag } = await things.put("a", { n: 2 });
    equal((await things.delete("a", { idempotencyKey })).changed, false);
    equal((await things.get("a"))?.value, { n: 2 });

    await docs(proxy, urls[0]).delete("a", { base: etag });
    equal(await things.get("a"), undefined);
  },

  "writes with a base build on each other, and merge with the rest": async ({ docs, urls }) => {
    const things = docs(urls[0]);
    const created = await things.put("a", { list: ["x", "y"] }, { base: "none" });
    await things.put("a", { list: ["new", "x", "y"], theirs: 1 });

    let { base } = await things.patch("a", [{ op: "remove", path: "/list/0" }], { base: created.base });
    ({ base } = await things.put("a", { list: ["y"], mine: 1 }, { base }));
    ({ base } = await things.merge("a", { mine: 2 }, { base }));
    ({ base } = await things.increment("a", "/mine", 1, { base }));
    equal((await fails("conflict", () => things.delete("a", { base }))).body?.base, "edited");
    equal((await things.get("a"))?.value, { list: ["new", "y"], theirs: 1, mine: 3 });
    equal(await things.count({ conflicts: true }), 0);
  },

  "a write passes over a server that lacks its base, or is too old for one": async ({ control, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    for (const [status, body] of [
      [503, { error: "the version has not arrived", base: "behind" }],
      [400, { error: "invalid query: unknown field `require_base`" }],
    ] as const) {
      await control.fault(proxy, { answer: { status, body: JSON.stringify(body) } });
      await fails("unavailable", () => docs(proxy).put("a", {}, { base: "none" }));

      await control.fault(proxy, {});
      const things = docs(proxy, urls[1]);
      await things.get("a");
      await control.fault(proxy, { answer: { status, body: JSON.stringify(body) } });
      equal((await things.put(String(status), {}, { base: "none" })).created, true);
    }
  },

  "a refusal after a lost attempt leaves the outcome unknown": async ({ control, client, docs, urls, name }) => {
    const [first, second] = [await control.proxy(urls[0]), await control.proxy(urls[1])];
    await control.fault(first, { writes: "lose-response" });
    await control.fault(second, { answer: { status: 412, body: '{"error": "the precondition failed"}' } });
    const error = await fails("outcome-unknown", () => docs(first, second).increment("a", "/n", 1));
    equal((error.cause as KnotError).kind, "precondition-failed");
    const things = client([urls[0]]).collection(name);
    equal((await things.increment("a", "/n", 1, { idempotencyKey: error.idempotencyKey })).changed, false);
    equal((await things.get("a"))?.value, { n: 1 });
  },

  "a call with one URL gets past a balancer's dead server": async ({ control, docs, urls }) => {
    const dead = await control.proxy(urls[0]);
    await control.fault(dead, { isDown: true });
    const things = docs(await control.proxy(dead, urls[1]));
    for (let n = 1; n <= 3; n++) {
      await things.increment("a", "/n", 1);
      equal((await things.get("a"))?.value, { n });
    }
  },

  "a cancelled call leads the next one away from its server": async ({ control, docs, urls }) => {
    const first = await control.proxy(urls[0]);
    const things = docs(first, urls[1]);
    await things.get("a");
    await control.fault(first, { hangs: true });
    equal(
      await things.get("a", { signal: AbortSignal.timeout(300) }).catch((error: unknown) => (error as Error).name),
      "TimeoutError",
    );
    // With the default timeout of 30 s, only another server can answer this soon.
    await things.get("a", { signal: AbortSignal.timeout(25_000) });
  },

  "behind a balancer, a client reads its own writes": async ({ control, client, docs, urls, name }) => {
    const knot = client([await control.proxy(...urls)]);
    await control.delayReplication(30);
    for (let n = 0; n < 10; n++) {
      await knot.collection(name).put("a", { n });
      equal((await knot.collection(name).get("a"))?.value, { n });
    }
    const other = client([urls[2]], { causalToken: knot.shortCausalToken() });
    equal((await other.collection(name).get("a"))?.value, { n: 9 });
    other.importCausalToken("AAAA");
    await fails("invalid-causal-token", () => other.collection(name).get("a"));
    await docs(urls[2]).get("a");
  },

  "another server, or another run, confirms every write once": async ({ control, client, urls, name }) => {
    const [first, second] = [await control.proxy(urls[0]), await control.proxy(urls[1])];
    const knot = client([first, second]);
    const things = knot.collection(name);
    for (let n = 0; n < 20; n++) await things.put(`k${n}`, {});
    const tokens = knot.causalToken().split(",");
    const confirmed = async () => {
      await things.get("unwritten");
      const sent = (await control.seen(second)).flatMap(({ causal }) => causal.split(","));
      return tokens.filter((token) => sent.includes(token)).length;
    };
    await control.fault(first, { isDown: true });
    equal([await confirmed(), await confirmed()], [20, 1]);
    await control.redirect(second, urls[2]);
    equal([await confirmed(), await confirmed()], [20, 1]);
  },
};

export const outages: Scenarios = {
  "a server that is killed in mid-write and mid-stream loses nothing": async ({
    control,
    client,
    docs,
    urls,
    name,
    signal,
  }) => {
    const keys = await fill(docs(urls[0]), 5);
    const mirror = await docs(...urls).mirror({}, { signal });
    const deleter = docs(...urls);
    await deleter.get("k0");
    const first = await control.proxy(urls[0]);
    const passed: Failover[] = [];
    const things = client([first, urls[1], urls[2]], { onFailover: (each) => passed.push(each) }).collection(name);
    await things.increment("count", "/n", 1, EVERYWHERE);
    await control.fault(first, { writes: "kill-server" });
    await things.increment("count", "/n", 1);
    await things.increment("count", "/n", 1);
    equal(passed[0]?.from, first);
    await deleter.delete("k0");
    await mirror.until(() => mirror.get("count")?.n === 3 && mirror.get("k0") === undefined);
    equal([mirror.size, mirror.server === urls[0]], [keys.length, false]);
    // The killed server holds the first attempt, and must not add it again.
    await control.revive(...urls);
    for (const url of urls) equal((await docs(url).get("count"))?.value, { n: 3 });
  },

  "reads, writes and mirrors leave a server that hangs": async ({ control, client, docs, urls, name, signal }) => {
    await docs(urls[0]).put("old", {}, EVERYWHERE);
    const impatient = () => client(urls, { timeoutMs: HANG_TIMEOUT_MS, readyTimeoutMs: undefined }).collection(name);
    const [reader, writer] = [impatient(), impatient()];
    const mirror = await impatient().mirror({}, { silenceMs: 2000, signal });
    await Promise.all([reader.get("old"), writer.get("count")]);
    await control.freeze(urls[0]);
    const [read, fresh] = await Promise.all([
      reader.get("old"),
      impatient().get("old"),
      writer.increment("count", "/n", 1),
    ]);
    equal([read?.value, fresh?.value], [{}, {}]);
    await mirror.until(() => mirror.get("count")?.n === 1);
    await control.revive(...urls);
    for (const url of urls) equal((await docs(url).get("count"))?.value, { n: 1 });
  },

  "a server that lacks a write is behind until the token is dropped": async ({ control, client, urls, name }) => {
    const knot = client(urls);
    await control.kill(urls[2]);
    await knot.collection(name).put("a", { n: 1 });
    await Promise.all([control.kill(urls[0]), control.kill(urls[1])]);
    await fails("unavailable", () => knot.collection(name).get("a"));
    await control.revive(urls[2]);
    await fails("behind", () => knot.collection(name).get("a"));
    const token = knot.causalToken();
    knot.dropCausalToken();
    equal(await knot.collection(name).get("a"), undefined);
    await control.revive(...urls);
    knot.importCausalToken(token);
    equal((await knot.collection(name).get("a"))?.value, { n: 1 });
  },
};
