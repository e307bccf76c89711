import { field, type Mirror, or } from "knot-client";
import { createUser, type Doc, equal, EVERYWHERE, fails, fill, PASSWORD, type Scenarios } from "./rig.js";

const TRIES = 90;
/** Without latency, loopback replicates faster than a cache can refill, and neither reader is tested. */
const LATENCY_MS = 25;

const keysOf = (mirror: Mirror<Doc>) => [...mirror].map(([key]) => key).sort();
const ending = (mirror: Mirror<Doc>) => () => mirror.until(() => false);

export const mirrors: Scenarios = {
  "a mirror follows changes, leaves and deletes on another server": async ({ docs, urls, signal }) => {
    const todos = docs(urls[0]);
    await fill(todos, 3, { done: false });
    await todos.put("outside", { done: false }, EVERYWHERE);
    const mirror = await docs(urls[1]).mirror({ prefix: "k", where: field("done").eq(false) }, { signal });
    equal([mirror.state, keysOf(mirror)], ["live", ["k0", "k1", "k2"]]);
    await todos.merge("k0", { done: true });
    await todos.delete("k1");
    const { etag } = await todos.merge("k2", { title: "x" });
    await mirror.until(() => mirror.size === 1 && mirror.etag("k2") === etag);
    equal([...mirror], [["k2", { done: false, title: "x" }]]);
    const waiting = fails("closed", ending(mirror));
    mirror.close();
    await waiting;
  },

  "a mirror keeps the first documents of an order": async ({ docs, urls, signal }) => {
    const chat = docs(urls[0]);
    for (const [at, key] of ["b", "c", "a"].entries()) await chat.put(key, { at, text: "Hello" });
    const where = or(field("text").includesInAnyCase("HELL"), field("at").gt(2));
    const mirror = await chat.mirror({ where, order: "at.desc", limit: 2 }, { signal });
    const keys = () => [...mirror].map(([key]) => key).join("");
    equal(keys(), "ac");
    await chat.put("d", { at: 3 });
    await mirror.until(() => keys() === "da");
    await chat.delete("a");
    await mirror.until(() => keys() === "dc");
    mirror.close();
  },

  "a mirror shows no half snapshot, after a reset or a resume": async ({ control, docs, urls, signal }) => {
    const [first, second] = [await control.proxy(urls[0]), await control.proxy(urls[1])];
    const things = docs(urls[0]);
    await fill(things, 20, { round: 0 });
    await control.fault(first, { eventsPerFeed: 8 });
    const mirror = await docs(first, second).mirror({}, { signal });
    const view = () => `${mirror.size} of round ${[...new Set([...mirror].map(([, { round }]) => round))].join()}`;
    const views = new Set([view()]);
    mirror.subscribe(() => views.add(view()));
    // The first round resumes on the same server, and the second resets on the other.
    for (const [round, next] of [
      [1, first],
      [2, second],
    ] as const) {
      for (const proxy of [first, second]) await control.fault(proxy, { isDown: true });
      for (const proxy of [first, second]) await control.cutFeeds(proxy);
      await mirror.until(() => mirror.state === "stale");
      await fill(things, 20 - round, { round });
      await things.delete(`k${20 - round}`, EVERYWHERE);
      await control.fault(next, { eventsPerFeed: 8 });
      await mirror.until(() => mirror.state === "live");
    }
    equal([...views], ["20 of round 0", "19 of round 1", "18 of round 2"]);
  },

  "a mirror ends visibly at a logout, even if the client has another user by then": async (rig) => {
    const { knot } = await createUser(rig, rig.urls);
    const { token } = await knot.login(rig.name, PASSWORD);
    await knot.collection(rig.name).put("a", {});
    const mirror = await knot.collection(rig.name).mirror({}, { signal: rig.signal });
    const states: string[] = [];
    mirror.subscribe(() => states.push(mirror.state));
    await knot.login(rig.name, PASSWORD);
    await rig.client([mirror.server], { token }).logout();
    await fails("unauthenticated", ending(mirror));
    await fails("unauthenticated", () => mirror.get("a"));
    equal(states.at(-1), "ended");
  },

  "a mirror ends visibly when its user loses the permission": async (rig) => {
    const { knot, admin, role } = await createUser(rig, [rig.urls[1]]);
    await knot.login(rig.name, PASSWORD);
    const mirror = await knot.collection(rig.name).mirror({}, { signal: rig.signal });
    await admin.call("PUT", `/api/roles/${role}`, { permissions: [] });
    await fails("forbidden", ending(mirror));
    await fails("forbidden", () => knot.collection(rig.name).mirror());
  },

  "a mirror follows a change of its user's grants": async (rig) => {
    const { knot, admin, role } = await createUser(rig, rig.urls);
    const grant = (...prefixes: string[]) => {
      const grants = prefixes.map((prefix) => ({ collection: rig.name, prefix, access: "read" }));
      return admin.call("PUT", `/api/roles/${role}`, { permissions: [], grants });
    };
    await fill(admin.collection(rig.name), 3);
    await grant("k0");
    knot.importCausalToken(admin.causalToken());
    await knot.login(rig.name, PASSWORD);
    const mirror = await knot.collection(rig.name).mirror({}, { signal: rig.signal });
    equal(keysOf(mirror), ["k0"]);
    for (const keys of [["k0", "k1"], ["k1"]]) {
      await grant(...keys);
      await mirror.until(() => keysOf(mirror).join() === keys.join());
    }
  },

  "a mirror ends at its limits": async ({ docs, urls, signal }) => {
    const things = docs(urls[0]);
    await fill(things, 3);
    await fails("too-large", () => things.mirror({}, { documentsMax: 2 }));
    const few = await things.mirror({}, { documentsMax: 3, signal });
    const short = await things.mirror({}, { lengthMax: 2000, signal });
    // Replaced and deleted values no longer count.
    for (const letter of "abc") {
      await things.delete("k0");
      await things.put("k0", { text: letter.repeat(1000) });
      const { etag } = await things.merge("k0", { letter });
      await short.until(() => short.etag("k0") === etag);
    }
    await things.put("more", { text: "x".repeat(1000) });
    await fails("too-large", ending(few));
    await fails("too-large", ending(short));
  },

  "a server that lacks data is left by a mirror and a write, and fails a count": async (rig) => {
    const { control, docs, urls, signal } = rig;
    const lacking = await control.proxy(urls[0]);
    const writer = docs(lacking, urls[1]);
    await writer.get("a");
    await control.fault(lacking, { answer: { status: 401, body: '{"error": "unknown", "auth": "joining"}' } });
    await writer.put("a", {});
    const body = 'event: snapshot-end\ndata: {"incomplete": true}\n\n';
    await control.fault(lacking, { answer: { status: 200, type: "text/event-stream", body } });
    equal(keysOf(await docs(lacking, urls[1]).mirror({}, { signal })), ["a"]);
    const page = JSON.stringify({ data: [], next: null, count: 0, damaged: ["a"] });
    await control.fault(lacking, { answer: { status: 200, body: page } });
    await fails("damaged", () => docs(lacking).count());
  },

  "behind a balancer, a mirror is never stale, unlike a cache that refills": async ({
    control,
    docs,
    urls,
    signal,
  }) => {
    const [reads, follows] = [await control.proxy(...urls), await control.proxy(...urls)];
    const [writers, reader] = [urls.map((url) => docs(url)), docs(reads)];
    const mirror = await docs(follows).mirror({}, { signal });
    // The cache drops its value at each event, and reads it again through the balancer.
    const invalidations = (await reader.changes({ since: "now" }, { signal }))[Symbol.asyncIterator]();
    await control.delayReplication(LATENCY_MS);
    const stale = { cache: 0, mirror: 0 };
    for (let n = 0; n < TRIES; n++) {
      // Moves the mirror to the next server.
      if (n % 15 === 14) await control.cutFeeds(follows);
      const writer = writers[Math.floor(n / 2) % writers.length] ?? reader;
      // A reader that has the marker has received all that it will ever hear of the flag.
      const written = writer.put("flag", { n }, EVERYWHERE).then(() => writer.put(`marker${n}`, {}));
      let cached: unknown;
      for (let event; (event = (await invalidations.next()).value);) {
        if (event.type !== "change") continue;
        if (event.key === `marker${n}`) break;
        cached = (await reader.get("flag"))?.value.n;
      }
      await mirror.until(() => mirror.get(`marker${n}`) !== undefined);
      if (cached !== n) stale.cache++;
      if (mirror.get("flag")?.n !== n) stale.mirror++;
      await written;
    }
    await control.report(
      `stale in ${TRIES} tries at ${LATENCY_MS} ms between servers: cache ${stale.cache}, mirror ${stale.mirror}`,
    );
    equal(stale.mirror, 0);
  },
};
