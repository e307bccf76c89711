/** What the offline mirror downloads, and on how many connections. */

import assert from "node:assert/strict";
import { Client } from "knot-client";
import type { OfflineMirror, OfflineQuery } from "knot-client/offline";
import type { Page } from "playwright-core";
import { type Doc, EVERYWHERE } from "./scenarios/rig.js";
import { stored } from "./support/databases.js";
import { type Device, synced } from "./support/device.js";
import { admin, ann, check, createUser, logIn, openOffline, picker, reaches } from "./support/offline.js";
import { SEEDS, servers, shown } from "./support/offline.js";

declare global {
  var others: OfflineMirror<Doc>[];
}

const TEXT_LENGTH = 1000;

/** Returns once every server has the documents. */
async function fill(collection: string, count: number): Promise<void> {
  const docs = admin.collection<Doc>(collection);
  const keys = Array.from({ length: count }, (_, n) => `k${n}`);
  await Promise.all(keys.map((key) => docs.put(key, { text: "x".repeat(TEXT_LENGTH) }, EVERYWHERE)));
}

/** Opens a mirror of each collection, and waits until all are live. */
function openOthers(page: Page, collections: string[], login = ann): Promise<void> {
  return page.evaluate(
    async ({ collections, login }) => {
      const open = (name: string) => offline.OfflineMirror.open<Doc>(knot.collection(name), { login });
      globalThis.others = await Promise.all(collections.map(open));
      for (const other of others) await other.until(() => other.state === "live");
    },
    { collections, login },
  );
}

function showsKeys(page: Page, keys: string[]): Promise<void> {
  return page.evaluate(
    (keys) =>
      mirror.until(
        () =>
          [...mirror]
            .map(([key]) => key)
            .sort()
            .join() === keys.join(),
      ),
    keys.toSorted(),
  );
}

/** Leaves the device only the link with this index. */
async function keepLink(device: Device, kept: number): Promise<void> {
  device.disconnect();
  await device.connect(...device.proxies.map((_, index) => ({ isDown: index !== kept })));
}

check("the mirrors of all collections and tabs share one connection", async ({ device }) => {
  const names = (tab: string) => [1, 2, 3, 4].map((n) => `${device.collection}-${tab}${n}`);
  const [first, second] = [await device.open(ann), await device.open(ann)];
  await openOthers(first, names("a"));
  await openOthers(second, names("b"));

  const write = (page: Page) =>
    page.evaluate(async () => {
      await Promise.all(others.map((other) => other.increment("a", "/n", 1).catch(() => other.put("a", { n: 1 }))));
      for (const other of others) await other.until(() => other.status("a") === "synced");
      return others.map((other) => other.get("a")?.n);
    });
  for (const page of [first, second]) assert.deepEqual(await write(page), [1, 1, 1, 1]);
  assert.equal(device.total("openFeeds"), 1);

  // The next leader has neither the first tab's mirrors, nor all of the second's.
  await first.close();
  await second.evaluate(() => mirror.close());
  assert.deepEqual(await write(second), [2, 2, 2, 2]);
});

check("a forbidden collection or a malformed query stops no other mirror", async ({ docs, device }) => {
  const page = await device.open(ann, undefined, { query: { where: "what" } });
  await page.evaluate(() => mirror.until(() => mirror.error?.kind === "invalid"));
  const state = await page.evaluate(async (login) => {
    const query = { where: [undefined as unknown as string] };
    const broken = await offline.OfflineMirror.open(knot.collection("todos"), { login, query });
    await broken.until(() => broken.error?.kind === "invalid");

    const other = await offline.OfflineMirror.open(knot.collection("private"), { login });
    await other.until(() => other.state === "paused");
    return other.error?.kind;
  }, ann);
  assert.equal(state, "forbidden");

  await docs.put("a", {});
  await showsKeys(await device.open(ann), ["a"]);
});

check("each tab has a query of its own", async ({ docs, device }) => {
  await docs.put("a", { done: false }, EVERYWHERE);
  await docs.put("b", { done: true }, EVERYWHERE);
  const queries = [{ where: "done.eq.false" }, { prefix: "b" }, {}] as const;
  const [open, b, all] = [
    await device.open(ann, undefined, { query: queries[0] }),
    await device.open(ann, undefined, { query: queries[1] }),
    await device.open(ann),
  ];
  assert.deepEqual(await Promise.all([open, b].map(synced)), [{ a: { done: false } }, { b: { done: true } }]);

  await all.evaluate(() => mirror.until(() => mirror.size === 2));
  await all.evaluate(() => Promise.all([mirror.merge("a", { done: true }), mirror.merge("b", { done: false })]));
  await showsKeys(open, ["b"]);
  await synced(all);

  // Each result survives a reload without a server, and a pending write shows only where it belongs.
  device.disconnect();
  await all.evaluate(() => mirror.merge("a", { n: 1 }));
  for (const [index, page] of [open, b].entries()) {
    await device.open(ann, page, { query: queries[index] });
    assert.deepEqual([await shown(page), await page.evaluate(() => mirror.isLoaded)], [{ b: { done: false } }, true]);
  }

  await b.evaluate(() => mirror.select({ prefix: "a" }));
  assert.deepEqual([await shown(b), await b.evaluate(() => mirror.isLoaded)], [{ b: { done: false } }, false]);
  await device.connect();
  await showsKeys(b, ["a"]);
  assert.deepEqual(await synced(open), { b: { done: false } });
});

check("a first download resumes after a reload, and no write waits for it", async ({ addDevice }) => {
  const device = await addDevice(servers.urls.slice(0, 1));
  await fill(device.collection, 100);
  await device.connect({ stallsAfterEvents: 70 });
  const page = await device.open(ann, undefined, { trackConflicts: false });
  await page.evaluate(() => mirror.until(() => mirror.size > 60));
  await page.evaluate(() => mirror.put("mine", {}).then(() => mirror.until(() => mirror.unsent().length === 0)));
  assert.equal(await page.evaluate(() => mirror.isLoaded), false);

  device.disconnect();
  await device.open(ann, page, { trackConflicts: false });
  const before = device.total("feedBytes");
  await device.connect();
  assert.equal(Object.keys(await synced(page)).length, 101);
  assert.ok(device.total("feedBytes") - before < 55 * TEXT_LENGTH);
});

check("a failover fetches only the documents that differ", async ({ docs, device }) => {
  await fill(device.collection, 100);
  const page = await openOffline(device);
  await docs.put("k1", { isChanged: true }, EVERYWHERE);
  await docs.delete("k2", EVERYWHERE);

  const before = device.total("feedBytes");
  await keepLink(device, 2);
  await page.evaluate(() => mirror.until(() => mirror.size === 99));
  assert.deepEqual((await synced(page)).k1, { isChanged: true });
  assert.ok(device.total("feedBytes") - before < 5 * TEXT_LENGTH);
});

check("a server of an earlier release gets a connection for each feed", async ({ docs, device }) => {
  await docs.put("a", {}, EVERYWHERE);
  const earlier = { lacksRoute: "/api/feeds" };
  await device.connect(earlier, earlier, earlier);
  const page = await openOffline(device);
  await docs.delete("a", EVERYWHERE);
  await docs.put("b", {}, EVERYWHERE);

  await device.connect({ isDown: true }, earlier, earlier);
  await showsKeys(page, ["b"]);
  await page.evaluate(() => mirror.merge("b", { n: 1 }));
  assert.deepEqual(await synced(page), { b: { n: 1 } });
});

check("law 9: the documents of a deleted user leave the store, in every collection", async ({ docs, device }) => {
  const closed = `${device.collection}-closed`;
  for (const collection of [docs, admin.collection(closed)]) await collection.put("a", { secret: 1 }, EVERYWHERE);
  await createUser("dan", "c*");
  const login = await logIn("dan");
  const page = await device.open(login);
  await openOthers(page, [closed], login);
  await openOffline(device, login).then((other) => other.close());
  await page.evaluate(() => mirror.put("mine", { n: 1 }));

  await admin.call("DELETE", `/api/users/${login.userId}`);
  await device.open(login, page);
  await device.connect();
  assert.equal(await reaches(page, "paused"), "unauthenticated");
  await page.evaluate(() => mirror.until(() => mirror.error?.body?.user_deleted === true));
  assert.doesNotMatch(await stored(page), /secret/);
  const unsent = await page.evaluate(() => mirror.unsent().map(({ value, reason }) => [value, reason?.status]));
  assert.deepEqual([await shown(page), unsent], [{}, [[{ n: 1 }, 401]]]);
});

for (const seed of SEEDS) {
  // The checker is a list of the server, with the same query.
  check(`seed ${seed}: under failovers and reloads, each tab ends with the result of its query`, async (fixture) => {
    const { docs, device } = fixture;
    const pick = picker(seed);
    const query = () =>
      pick<OfflineQuery>({}, { prefix: "a" }, { where: "n.gt.1" }, { where: ["n.lt.3"], prefix: "b" });
    const tabs: { page: Page; query: OfflineQuery }[] = [];
    for (const first of [query(), query(), query()]) {
      tabs.push({ page: await device.open(ann, undefined, { query: first }), query: first });
    }

    for (let round = 0; round < 6; round++) {
      for (let step = 0; step < 12; step++) {
        const [tab, key, value] = [pick(...tabs), pick("a", "b") + pick("1", "2", "3"), { n: pick(0, 1, 2, 3) }];
        const event = pick("put", "put", "put", "put", "delete", "own", "failover", "cut", "select", "reload");
        if (event === "put") await docs.put(key, value, EVERYWHERE);
        if (event === "delete") await docs.delete(key, EVERYWHERE).catch(() => undefined);
        if (event === "own")
          await tab.page.evaluate(({ key, value }) => mirror.put(`${key}-own`, value), { key, value });
        if (event === "failover") await keepLink(device, pick(0, 1, 2));
        if (event === "cut") for (const proxy of device.proxies) proxy.fault.eventsPerFeed = pick(3, 6, 12);
        if (event === "select") await tab.page.evaluate((query) => mirror.select(query), (tab.query = query()));
        if (event === "reload") await device.open(ann, tab.page, { query: tab.query });
      }

      await device.connect();
      for (const { page } of tabs) await synced(page);
      await servers.revive([0, 1, 2]);
      const lists = new Client({ servers: servers.urls, token: ann.token }).collection<Doc>(device.collection);
      for (const { page, query } of tabs) {
        const expected = (await lists.page(query)).data.map(({ key, value }) => [key, value.n]).join();
        const isShown = (expected: string) =>
          [...mirror]
            .map(([key, { n }]) => [key, n])
            .sort()
            .join() === expected;
        await page.waitForFunction(isShown, expected);
      }
    }
  });
}
