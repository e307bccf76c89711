/** The laws of docs/develop/offline.md, in Chromium. `editing.test.ts` has those about what a page has shown. */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { mkdtempSync } from "node:fs";
import { Client } from "knot-client";
import type { Edit } from "knot-client/offline";
import type { CDPSession, Page } from "playwright-core";
import { type Doc, EVERYWHERE, type Fault } from "./scenarios/rig.js";
import { launchWithProfile, processGroup } from "./support/chromium.js";
import { stored } from "./support/databases.js";
import { type Device, synced, write } from "./support/device.js";
import { snippets } from "./support/markdown.js";
import { admin, ann, bob, check, clientOf, createUser, logIn, openOffline } from "./support/offline.js";
import { picker, reaches, SEEDS, servers, shown } from "./support/offline.js";
import { origin } from "./support/site.js";

const RESERVE_BYTES = 4 * 1024 * 1024;

/** The override lasts as long as the session that has set it, so each page keeps one. */
const sessions = new WeakMap<Page, CDPSession>();

async function setQuota(page: Page, quotaSize: number): Promise<void> {
  const tools = sessions.get(page) ?? (await page.context().newCDPSession(page));
  sessions.set(page, tools);
  await tools.send("Storage.overrideQuotaForOrigin", { origin, quotaSize });
}

/** Acts like garbage that exceeds the reserve. The store must have less than 800 kB of space. */
async function refuseEveryPut(page: Page): Promise<void> {
  await setQuota(page, 1);
  // Chromium reads the quota again only when a write exceeds the space that it has cached.
  const text = createHash("shake128", { outputLength: 600_000 }).digest("base64");
  assert.equal(await write(page, "large", { type: "put", value: { text } }), "storage");
}

check("the examples of the manual print what their comments say", async ({ device }) => {
  const blocks = snippets("develop/offline.md").map(({ code }) => code);
  const code = blocks.join("").replace(/^import (.*) from (.*);/gm, "const $1 = await import($2);");
  const page = await device.open(ann);
  const printed = await page.evaluate(`(async (servers, lines) => {
    const console = { log: (...values) => lines.push(values.join(" ")) };
    ${code}
    return lines;
  })(${JSON.stringify(servers.urls)}, [])`);
  assert.deepEqual(printed, code.match(/(?<=\); \/\/ ).*/g));
});

check("laws 1, 2: writes survive a killed browser, and count once", async ({ docs, addDevice }) => {
  await docs.put("a", { n: 0, list: [] }, EVERYWHERE);
  const profile = mkdtempSync("profile-");
  const device = await addDevice(servers.urls, await launchWithProfile(profile));
  let page = await openOffline(device);

  // All three servers apply the first write, and the browser hears of none.
  await device.connect(...servers.urls.map((): Fault => ({ writes: "lose-response" })));
  await page.evaluate(async () => {
    await mirror.until(() => mirror.state === "live");
    await mirror.increment("a", "/n", 1);
    await mirror.until(() => mirror.error !== undefined);
    await mirror.increment("a", "/n", 2);
    await mirror.patch("a", [{ op: "add", path: "/list/-", value: 9007199254740993n }]);
  });
  const group = await processGroup(device.context);
  const closed = device.context.waitForEvent("close");
  process.kill(-group, "SIGKILL");
  await closed;

  device.disconnect();
  device.context = await launchWithProfile(profile);
  page = await device.open(ann);
  const expected = { a: { n: 3, list: [9007199254740993n] } };
  assert.deepEqual(await shown(page), expected);
  await device.connect();
  assert.deepEqual(await synced(page), expected);
  assert.deepEqual((await docs.get("a"))?.value, expected.a);
});

check("law 1: a full, removed or missing store fails the write", async ({ docs, device }) => {
  const page = await device.context.newPage();
  const tools = await device.context.newCDPSession(page);
  await page.goto(origin);
  await tools.send("Storage.overrideQuotaForOrigin", { origin, quotaSize: RESERVE_BYTES + 200_000 });
  await synced(await device.open(ann, page));

  const text = createHash("shake128", { outputLength: 400_000 }).digest("base64");
  assert.equal(await write(page, "large", { type: "put", value: { text } }), "storage");
  assert.deepEqual(await shown(page), {});

  // The feed does not skip a document that it could not store.
  await docs.put("theirs", { text });
  assert.equal(await reaches(page, "stale"), "storage");
  await tools.send("Storage.overrideQuotaForOrigin", { origin });
  assert.equal(await write(page, "small", { type: "put", value: {} }), "ok");
  assert.deepEqual(await synced(page), { small: {}, theirs: { text } });

  await tools.send("Storage.clearDataForOrigin", { origin, storageTypes: "indexeddb" });
  assert.equal(await write(page, "late", { type: "put", value: {} }), "storage");
  await page.addInitScript("delete globalThis.indexedDB");
  await assert.rejects(device.open(ann, page), /store has failed/);
});

check("a store that is full to the brim still discards, deletes and sends", async ({ docs, addDevice }) => {
  await docs.put("old", {}, EVERYWHERE);
  const device = await addDevice(servers.urls, await launchWithProfile(mkdtempSync("profile-")));
  const page = await device.context.newPage();
  const tools = await device.context.newCDPSession(page);
  await tools.send("Storage.overrideQuotaForOrigin", { origin, quotaSize: RESERVE_BYTES + 1_000_000 });
  await synced(await device.open(ann, page));
  device.disconnect();

  let count = 0;
  const put = (outputLength: number) => {
    const text = createHash("shake128", { outputLength }).update(`${count}`).digest("base64");
    return write(page, `k${count}`, { type: "put", value: { text } });
  };
  for (const bytes of [75_000, 8000, 800, 1]) while ((await put(bytes)) === "ok") count++;

  await device.open(ann, page);
  await page.evaluate((key) => mirror.discard(mirror.unsent().find((each) => each.key === key)?.id ?? ""), "k0");
  assert.equal(await write(page, "old", { type: "delete" }), "ok");
  assert.equal(await put(600_000), "storage", "a new write cannot take the reserve");
  await device.connect();
  await page.evaluate(() => mirror.until(() => mirror.unsent().length === 0));
  const causalToken = await page.evaluate(() => knot.causalToken());
  const reader = new Client({ servers: servers.urls, token: ann.token, causalToken });
  assert.equal(await reader.collection(device.collection).count(), count - 1);

  // Chromium frees deleted records at a time of its own, so only a larger quota is sure to make room.
  await tools.send("Storage.overrideQuotaForOrigin", { origin, quotaSize: 10 * RESERVE_BYTES });
  assert.equal(await put(1), "ok");
});

check("an outbox that fills the store turns into synced documents", async ({ addDevice }) => {
  const device = await addDevice(servers.urls.slice(0, 1), await launchWithProfile(mkdtempSync("profile-")));
  const page = await device.context.newPage();
  // The documents exceed the reserve, so the store cannot hold them twice.
  await setQuota(page, RESERVE_BYTES + 5_500_000);
  await synced(await device.open(ann, page));
  device.disconnect();

  const keys = Array.from({ length: 10 }, (_, n) => `k${n}`);
  for (const key of keys) {
    const text = createHash("shake128", { outputLength: 375_000 }).update(key).digest("base64");
    assert.equal(await write(page, key, { type: "put", value: { text } }), "ok");
  }

  await device.connect();
  assert.deepEqual(Object.keys(await synced(page)).sort(), keys);
});

check("a store that refuses every put still discards, and sends each write once", async ({ docs, addDevice }) => {
  await docs.setSchema({ properties: { n: { type: "integer" } } });
  for (const key of ["a", "kept"]) await docs.put(key, { n: 0, list: [] }, EVERYWHERE);
  const device = await addDevice(servers.urls, await launchWithProfile(mkdtempSync("profile-")));
  const page = await device.context.newPage();
  await setQuota(page, RESERVE_BYTES + 500_000);
  await device.open(ann, page);
  for (const n of ["first", "second", "third"]) {
    await page.evaluate((n) => mirror.put("refused", { n }), n);
    await synced(page);
  }

  device.disconnect();
  await page.evaluate(async () => {
    await mirror.increment("a", "/n", 1);
    await mirror.patch("a", [{ op: "add", path: "/list/-", value: "x" }]);
    await mirror.increment("a", "/n", 10);
    await Promise.all([mirror.put("bad", { n: "one" }), mirror.merge("bad", { n: "two" }), mirror.delete("kept")]);
    await Promise.all(Array.from({ length: 60 }, (_, n) => mirror.put(`k${n}`, { n })));
  });

  await refuseEveryPut(page);
  const other = await device.open(ann, undefined, { query: { prefix: "k" } });

  // The leader must hear of each discard, although no revision counts them.
  const unsent = await other.evaluate(() => mirror.unsent());
  for (const { id } of unsent.filter(({ key, value }) => ["kept", "k0"].includes(key) || value?.n === "second")) {
    await other.evaluate((id) => mirror.discard(id), id);
    await page.evaluate((id) => mirror.until(() => mirror.unsent().every((each) => each.id !== id)), id);
  }
  await other.close();

  const feed = await docs.mirror();
  await device.connect();
  await feed.until(() => feed.get("a")?.n === 11 && feed.size === 61).finally(() => feed.close());
  await page.evaluate(() => mirror.until(() => mirror.error?.kind === "storage"));

  // The reload forgets what was sent. A new increment must not combine with the sent one.
  device.disconnect();
  await device.open(ann, page);
  await setQuota(page, RESERVE_BYTES + 700_000);
  assert.equal(await write(page, "a", { type: "increment", pointer: "/n", by: 100 }), "ok");
  await device.connect();
  const all = await synced(page);
  assert.deepEqual(all.a, { n: 111, list: ["x"] });
  assert.deepEqual([all.kept?.n, all.k0, Object.keys(all).length], [0, undefined, 61]);
  const refused = await page.evaluate(() => mirror.unsent().map(({ value }) => value?.n));
  assert.deepEqual(refused, ["two", "first", "third"]);

  // Without a reload, the leader stores the outcomes as soon as they fit, and sends nothing again.
  device.disconnect();
  await page.evaluate(() => Promise.all([1, 2, 3].map((by) => mirror.increment("kept", "/n", by))));
  await refuseEveryPut(page);
  const later = await docs.mirror();
  await device.connect();
  await later.until(() => later.get("kept")?.n === 6).finally(() => later.close());
  const attempts = device.writes;
  await setQuota(page, 10 * RESERVE_BYTES);
  assert.equal((await synced(page)).kept?.n, 6);
  assert.equal(device.writes, attempts);
});

check("laws 3, 4: offline edits build on each other, and clash only with others", async ({ docs, device }) => {
  await docs.put("a", { title: "old", list: ["x", "y"], theirs: 0 });
  await docs.put("b", { old: true });
  const page = await openOffline(device);
  await docs.put("a", { title: "theirs", list: ["new", "x", "y"], theirs: 1 });
  await page.evaluate(async () => {
    await mirror.patch("a", [{ op: "remove", path: "/list/0" }]);
    await mirror.put("a", { ...mirror.get("a"), title: "draft", mine: 0 });
    for (let mine = 1; mine <= 20; mine++) await mirror.merge("a", { title: "mine", mine });
    await Promise.all([mirror.delete("b"), mirror.put("b", { n: 1 }), mirror.increment("b", "/n", 1)]);
    await Promise.all([mirror.put("c", {}), mirror.delete("c")]);
  });

  await device.open(ann, page);
  assert.deepEqual(await shown(page), { a: { title: "mine", list: ["y"], theirs: 0, mine: 20 }, b: { n: 2 } });
  const attempts = device.writes;
  await device.connect();
  const all = await synced(page);
  assert.deepEqual(all, { a: { title: all.a?.title, list: ["new", "y"], theirs: 1, mine: 20 }, b: { n: 2 } });
  assert.ok(device.writes - attempts < 20, "the merges are combined");

  const pointers = await page.evaluate(async () => {
    const titles = () => mirror.conflicts("a").flatMap(({ values }) => values.map(({ value }) => value));
    await mirror.until(() => titles().sort().join() === "mine,theirs");
    return [mirror.status("a"), ...mirror.conflicts("a").map(({ pointer }) => pointer)];
  });
  assert.deepEqual(pointers, ["conflict", "/title"]);
  await page.evaluate(() => mirror.merge("a", { title: "ours" }));
  await page.evaluate(() => mirror.until(() => mirror.status("a") === "synced"));
});

check("law 3: a write reverts no change that its tab has not shown yet", async ({ docs, device }) => {
  await docs.put("a", { mine: 0, theirs: 0 });
  const leader = await device.open(ann);
  await synced(leader);
  // The next tab hears the leader's status, but nothing of its commits.
  await device.context.addInitScript(`Object.defineProperty(BroadcastChannel.prototype, "onmessage", {
    set(listener) { if (this.name.endsWith("/status")) this.addEventListener("message", listener); },
  })`);
  const deaf = await device.open(ann);

  // The tab first shows an old version of the server, and then its own pending one.
  for (const n of [1, 2]) {
    await docs.merge("a", { theirs: n });
    await leader.evaluate((n) => mirror.until(() => mirror.get("a")?.theirs === n), n);
    await deaf.evaluate((mine) => mirror.put("a", { ...mirror.get("a"), mine }), n);
    await leader.evaluate((n) => mirror.until(() => mirror.get("a")?.mine === n), n);
    assert.deepEqual(await synced(leader), { a: { mine: n, theirs: n } });
  }
  assert.equal(await docs.count({ conflicts: true }), 0);

  device.disconnect();
  await leader.evaluate(() => mirror.merge("a", { mine: 3 }));
  assert.equal(await write(deaf, "a", { type: "put", value: { mine: 4, theirs: 0 } }), "precondition-failed");
});

check("a write can leave the query, and the query can change", async ({ docs, device }) => {
  await docs.put("a", { done: false });
  const page = await device.open(ann, undefined, { query: { where: "done.eq.false" }, trackConflicts: false });
  await synced(page);
  await page.evaluate(() => Promise.all([mirror.merge("a", { done: true }), mirror.put("b", { done: true })]));
  assert.deepEqual(await synced(page), {});
  await page.evaluate(() => mirror.select({ prefix: "b" }).then(() => mirror.until(() => mirror.isLoaded)));
  assert.deepEqual(await shown(page), { b: { done: true } });

  // The application reuses its array of conditions.
  await page.evaluate(async () => {
    const where = ["done.eq.true"];
    await mirror.select({ where });
    await mirror.until(() => mirror.isLoaded);
    where[0] = "done.eq.false";
    await mirror.select({ where });
    await mirror.until(() => mirror.isLoaded);
  });
  assert.deepEqual(await shown(page), {});
});

check("law 5: a refused write stays with its reason, and blocks no other", async ({ docs, device }) => {
  await docs.setSchema({ properties: { n: { type: "integer" } } });
  for (const key of ["edited", "gone"]) await docs.put(key, { n: 1 }, EVERYWHERE);
  const page = await openOffline(device);
  await docs.put("edited", { n: 2 }, EVERYWHERE);
  await docs.delete("gone", EVERYWHERE);
  await page.evaluate(async () => {
    await mirror.put("bad", { n: 1 });
    await mirror.merge("bad", { n: "one" });
    await mirror.increment("bad", "/more", 1);
    await mirror.delete("edited");
    await mirror.delete("gone");
    await mirror.put("good", { n: 3 });
  });
  await device.connect();
  assert.deepEqual(await synced(page), { bad: { n: 1 }, edited: { n: 2 }, good: { n: 3 } });

  await device.open(ann, page);
  const unsent = await page.evaluate(() =>
    mirror.unsent().map((each) => ({ ...each, status: mirror.status(each.key) })),
  );
  assert.deepEqual(
    unsent.map(({ key, status, value, reason }) => [key, status, value, reason?.body?.field ?? reason?.body?.base]),
    [
      ["bad", "refused", { n: "one", more: 1 }, "/n"],
      ["edited", "refused", undefined, "edited"],
    ],
  );
  for (const { id } of unsent) await page.evaluate((id) => mirror.discard(id), id);
  assert.deepEqual(await page.evaluate(() => [mirror.unsent(), mirror.status("bad")]), [[], "synced"]);
});

check("law 5: a portal or an old server refuses nothing, but a lost base does", async ({ addDevice }) => {
  const device = await addDevice(servers.urls.slice(0, 1));
  const page = await device.open(ann);
  await synced(page);
  const answer = (status: number, body: object) => {
    for (const proxy of device.proxies) proxy.fault = { answer: { status, body: JSON.stringify(body) } };
  };

  answer(403, { error: "accept our terms" });
  await page.evaluate(() => Promise.all([mirror.put("a", { n: 1 }), mirror.merge("a", { n: 2 })]));
  await page.evaluate(() => mirror.until(() => mirror.error?.status === 403));
  answer(404, { error: "no such path", hint: "" });
  await page.evaluate(() => mirror.until(() => mirror.error?.status === 404));

  answer(200, { answers: [{ status: 200, result: { etag: "e" } }] });
  await page.evaluate(() => mirror.until(() => mirror.unsent()[0]?.reason?.body?.base === "gone"));
});

check("law 5: a write that is too large for the server is refused alone", async ({ device }) => {
  const page = await device.open(ann);
  await page.evaluate(() =>
    Promise.all([0, 1_100_000, 1, 2_200_000].map((length) => mirror.put(`k${length}`, { text: "x".repeat(length) }))),
  );
  assert.deepEqual(await synced(page), { k0: { text: "" }, k1: { text: "x" } });
  assert.deepEqual(await page.evaluate(() => mirror.unsent().map(({ reason }) => reason?.status)), [413, 413]);
});

check("a long outbox takes few requests, and other servers wait for all of it", async ({ device }) => {
  const page = await openOffline(device);
  await page.evaluate(() => Promise.all(Array.from({ length: 150 }, (_, n) => mirror.put(`k${n}`, { n }))));
  const attempts = device.writes;
  servers.links.delayMs = 100;
  await device.connect();
  await synced(page);
  assert.ok(device.writes - attempts < 20);

  const causalToken = await page.evaluate(() => knot.causalToken());
  assert.ok(causalToken.split(",").length > 150);
  const reader = new Client({ servers: servers.urls.slice(-1), token: ann.token, causalToken });
  assert.equal(await reader.collection(device.collection).count(), 150);
});

check("the outbox passes over a server of an earlier release", async ({ docs, device }) => {
  const page = await device.open(ann);
  await synced(page);
  const body = JSON.stringify({ error: "no such path", hint: "" });
  for (const proxy of device.proxies.slice(0, 1)) proxy.fault = { answer: { status: 404, body } };
  await page.evaluate(() => mirror.put("a", {}));
  assert.deepEqual(await synced(page), { a: {} });
  assert.equal(await docs.count(), 1);
});

check("a merge of plain values combines with patches, and still resolves a conflict", async ({ docs, device }) => {
  for (const title of ["x", "y"]) await docs.put("a", { title, list: [] }, { base: "none", ...EVERYWHERE });
  const page = await openOffline(device);
  await docs.merge("a", { theirs: 1 }, EVERYWHERE);
  const title = (await shown(page)).a?.title;
  await page.evaluate(async (title) => {
    for (const n of [1, 2, 3]) {
      await mirror.patch("a", [{ op: "add", path: "/list/-", value: n }]);
      await mirror.merge("a", { "~/": n, title });
    }
  }, title);
  assert.equal(await page.evaluate(() => mirror.unsent()[0]?.edits.length), 2);

  await device.connect();
  assert.deepEqual(await synced(page), { a: { title, list: [1, 2, 3], "~/": 3, theirs: 1 } });
  assert.equal(await docs.count({ conflicts: true }), 0);
});

check("a write waits for the only server with its base, and blocks no other", async ({ device }) => {
  const page = await device.open(ann);
  await synced(page);
  await Promise.all([servers.kill(1), servers.kill(2)]);
  await clientOf(ann).collection(device.collection).put("a", { n: 1 });
  await page.evaluate(() => mirror.until(() => mirror.size === 1));
  await servers.kill(0);
  await page.evaluate(() => Promise.all([mirror.increment("a", "/n", 1), mirror.put("b", {})]));

  await servers.revive([1, 2]);
  await device.connect();
  await page.evaluate(() => mirror.until(() => mirror.unsent().every(({ key }) => key === "a")));
  await page.evaluate(() =>
    mirror.until(() => mirror.error?.body?.base === "behind" || mirror.status("a") !== "pending"),
  );
  await servers.revive([0, 1, 2]);
  assert.deepEqual(await synced(page), { a: { n: 2 }, b: {} });
});

check("law 9: the 403 of a portal erases nothing", async ({ docs, addDevice }) => {
  await docs.put("a", {});
  const device = await addDevice(servers.urls.slice(0, 1));
  const page = await openOffline(device);
  for (const proxy of device.proxies) proxy.fault = { answer: { status: 403, body: "accept our terms" } };
  await page.evaluate(() => mirror.until(() => mirror.error?.status === 403));
  assert.deepEqual(await shown(page), { a: {} });
});

check("law 6: tabs share the outbox, and one takes over from another", async ({ docs, device }) => {
  await docs.put("a", { n: 0 });
  const tabs = [await openOffline(device), await device.open(ann), await device.open(ann)] as const;
  const count = async (total: number) => {
    for (let times = 0; times < 10; times++) await mirror.increment("a", "/n", 1);
    await mirror.until(() => mirror.get("a")?.n === total);
  };
  await Promise.all(tabs.map((tab) => tab.evaluate(count, 30)));

  await device.connect();
  await Promise.all([tabs[0].close(), tabs[1].evaluate(count, 50), tabs[2].evaluate(count, 50)]);
  for (const tab of tabs.slice(1)) assert.deepEqual(await synced(tab), { a: { n: 50 } });
});

check("law 6: a tab replaces a blocked leader, which later leads again", async ({ docs, device }) => {
  await docs.put("a", { n: 0 }, EVERYWHERE);
  const first = await device.open(ann, undefined, { trackConflicts: false });
  await synced(first);
  const second = await device.open(ann, undefined, { trackConflicts: false });
  await synced(second);
  const [dialog] = await Promise.all([first.waitForEvent("dialog"), first.evaluate("setTimeout(prompt)")]);

  // The blocked tab's feed gets this version and no later one.
  await docs.merge("a", { theirs: 1 }, EVERYWHERE);
  await second.evaluate(() => mirror.increment("a", "/n", 1));
  await reaches(second, "stale");
  for (const proxy of device.proxies) proxy.cutFeeds();
  assert.deepEqual(await synced(second), { a: { n: 1, theirs: 1 } });

  await dialog.dismiss();
  await first.evaluate(() => mirror.put("b", {}));
  assert.deepEqual(await synced(first), { a: { n: 1, theirs: 1 }, b: {} });
  await second.close();
  await first.evaluate(() => mirror.increment("a", "/n", 1));
  assert.deepEqual(await synced(first), { a: { n: 2, theirs: 1 }, b: {} });
});

check("law 6: a tab is not live while another is blocked inside a transaction", async ({ docs, device }) => {
  const leader = await device.open(ann);
  await synced(leader);
  const other = await device.open(ann);
  const opened = other.waitForEvent("dialog");
  await other.evaluate((name) => {
    const request = indexedDB.open(name);
    request.onsuccess = () => {
      request.result.transaction("rows", "readwrite").objectStore("rows").count().onsuccess = () => prompt();
    };
  }, `knot/${ann.userId}`);
  const dialog = await opened;

  await docs.put("a", {});
  assert.equal(await reaches(leader, "stale"), "unavailable");
  await dialog.dismiss();
  await leader.evaluate(() => mirror.until(() => mirror.state === "live" && mirror.size === 1));
});

check("law 7: an expired login pauses the mirror until any tab has a new one", async ({ docs, device }) => {
  await docs.put("a", {});
  const login = await logIn("ann");
  const page = await device.open(login);
  await synced(page);
  await clientOf(login).logout();
  assert.equal(await reaches(page, "paused"), "unauthenticated");
  await page.evaluate(() => mirror.increment("a", "/n", 1));

  await device.open(ann);
  assert.deepEqual(await synced(page), { a: { n: 1 } });
});

check("law 8: users stay apart, and a logout says what is unsent", async ({ docs, device }) => {
  await docs.put("a", { secret: 1 });
  const page = await openOffline(device);
  await page.evaluate(() => mirror.put("b", { secret: 2 }));
  const unsent = await page.evaluate((id) => offline.logout(knot, id), ann.userId);
  assert.deepEqual(
    unsent.map(({ collection, key, value }) => [collection, key, value]),
    [[device.collection, "b", { secret: 2 }]],
  );

  await device.open(bob, page);
  assert.deepEqual(await page.evaluate(() => [mirror.size, mirror.unsent()]), [0, []]);
  const attempts = device.writes;
  await device.connect();
  assert.deepEqual(await synced(page), {});
  await device.open({ userId: ann.userId, token: bob.token }, page);
  assert.deepEqual([await reaches(page, "ended"), device.writes], ["forbidden", attempts]);

  device.disconnect();
  await device.open(ann, page);
  const other = await device.open(ann);
  assert.match(await stored(page), /secret/);
  await assert.rejects(page.evaluate((id) => offline.logout(knot, id, { discardUnsent: true }), ann.userId));
  assert.equal(await write(other, "c", { type: "put", value: { secret: 3 } }), "closed");
  assert.doesNotMatch(await stored(page), /secret/);
});

check("law 9: a revoked share leaves the store, except for a refused write", async ({ docs, device }) => {
  const giver = clientOf(ann);
  const share = await giver.share({ user: "bob", collection: device.collection, prefix: "s", access: "write" });
  const page = await device.open(bob);
  await synced(page);
  for (const text of ["secret 1", "secret 2"]) await docs.put("secret", { text }, { base: "none" });
  await page.evaluate(() => mirror.until(() => mirror.status("secret") === "conflict"));
  await page.evaluate(() => mirror.merge("secret", { seen: true }));
  await synced(page);

  device.disconnect();
  await page.evaluate(() => mirror.put("s2", { mine: true }));
  await giver.revokeShare(share);
  await device.connect();
  assert.deepEqual(await synced(page), {});
  // The feed of conflicts can erase its part in a later commit.
  for (let reads = 0; (await stored(page)).includes("secret"); reads++) assert.ok(reads < 5000, "the secret stays");
  const [refused] = await page.evaluate(() => mirror.unsent());
  assert.deepEqual([refused?.value, refused?.reason?.kind], [{ mine: true }, "forbidden"]);
});

check("law 9: a revoked share leaves a store that refuses every put", async ({ docs, addDevice }) => {
  const device = await addDevice(servers.urls, await launchWithProfile(mkdtempSync("profile-")));
  const giver = clientOf(ann);
  const { collection } = device;
  const share = (prefix: string) => giver.share({ user: "bob", collection, prefix, access: "write" });
  const revoked = await share("s");
  await share("k");
  for (const key of ["secret", "kept"]) await docs.put(key, {}, EVERYWHERE);
  const page = await device.context.newPage();
  await setQuota(page, RESERVE_BYTES + 500_000);
  await device.open(bob, page);
  await page.evaluate(() => mirror.until(() => mirror.size === 2));

  await refuseEveryPut(page);
  await giver.revokeShare(revoked);
  await page.evaluate(() => mirror.until(() => mirror.size === 1 && !mirror.isLoaded));
  assert.doesNotMatch(await stored(page), /secret/);

  await share("s");
  await setQuota(page, 10 * RESERVE_BYTES);
  await page.evaluate(() => mirror.until(() => mirror.size === 2 && mirror.isLoaded));
});

check("law 9: the documents leave the store if the feed is forbidden", async ({ device }) => {
  // If any role could share in the collection, its feed would be empty instead.
  device.collection = "private";
  await admin.collection("private").put("secret", {});
  const role = await createUser("cat", device.collection);
  const page = await openOffline(device, await logIn("cat"));
  await admin.call("PUT", `/api/roles/${role}`, { name: "cat", grants: [] });
  await device.connect();
  assert.equal(await reaches(page, "paused"), "forbidden");
  assert.doesNotMatch(await stored(page), /secret/);
});

for (const seed of SEEDS) {
  // The checker is the server, which gets each edit at once, without a base, for a second document.
  check(`seed ${seed}: the mirror computes and combines edits as the server does`, async ({ docs, device }) => {
    const pick = picker(seed);
    const name = () => pick("a", "a", "b", "0", "__proto__");
    const value = (): unknown =>
      pick<() => unknown>(
        () => pick<unknown>(1, "x", null),
        () => [value(), 2],
        object,
      )();
    const object = () => ({ [name()]: value() });
    const path = () => `/${name()}${pick("", "", "/0", "/1", "/-", "/a", "/~1")}`;
    const op = () => pick(...(["add", "add", "remove", "replace", "move", "copy", "test"] as const));
    const patch = (): Edit => ({
      type: "patch",
      operations: [{ op: op(), path: path(), from: path(), value: value() }],
    });
    const kinds: (() => Edit)[] = [
      () => ({ type: "put", value: { a: [1, object()], b: object() } }),
      () => ({ type: "merge", patch: object() }),
      () => ({ type: "increment", pointer: path(), by: pick(1, -2) }),
      patch,
      patch,
    ];

    for (const key of ["queued", "direct"]) await docs.put(key, {}, EVERYWHERE);
    const page = await openOffline(device);
    const local = async () => JSON.parse(await page.evaluate(() => JSON.stringify(mirror.get("queued")))) as unknown;
    const direct = { servers: servers.urls, token: ann.token };
    await page.evaluate(async (direct) => void (knot = new (await import("knot-client")).Client(direct)), direct);
    for (let step = 0, draw = patch; step < 90; step++) {
      if (step % 3 === 0) draw = pick(...kinds);
      const edit = draw();
      const story = JSON.stringify([await local(), edit]);
      const results = await Promise.all([write(page, "queued", edit), write(page, "direct", edit, device.collection)]);
      assert.equal(results[0] === "ok", results[1] === "ok", `${story}: ${results.join()}`);
      assert.deepEqual(await local(), (await docs.get("direct"))?.value, story);
    }

    await docs.merge("queued", { theirs: 1 }, EVERYWHERE);
    await device.connect();
    await synced(page);
    assert.deepEqual(await page.evaluate(() => mirror.unsent()), []);
    assert.deepEqual(await local(), { ...(await docs.get("direct"))?.value, theirs: 1 });
    assert.deepEqual((await docs.page({ conflicts: true })).data, []);
  });

  // The checker knows only what the users intended: a set of elements, a sum, and the last value of each own field.
  check(`seed ${seed}: under faults and reloads, every edit counts once`, async ({ docs, addDevice }) => {
    const pick = picker(seed);
    const intended = { elements: new Set<number>(), sum: 0, fields: {} as Doc, documents: new Map<string, Doc>() };
    await docs.put("shared", { list: [], sum: 0 }, EVERYWHERE);
    const users: { name: string; device: Device; page: Page }[] = [];
    for (const [first, name] of ["x", "y", "z"].entries()) {
      const device = await addDevice([...servers.urls.slice(first), ...servers.urls.slice(0, first)]);
      users.push({ name, device, page: await device.open(ann) });
    }
    for (const { page } of users) await synced(page);

    servers.links.delayMs = 20;
    const fault = () =>
      pick<Fault>({}, {}, { isDown: true }, { writes: "lose-response" }, { writes: "halve-response" });
    for (let step = 0; step < 120; step++) {
      const { name, device, page } = pick(...users);
      const edit = async (key: string, edit: Edit) => assert.equal(await write(page, key, edit), "ok");
      switch (pick("insert", "insert", "remove", "count", "merge", "put", "own", "network", "network", "rare")) {
        case "insert":
          await edit("shared", {
            type: "patch",
            operations: [{ op: "add", path: pick("/list/0", "/list/-"), value: step }],
          });
          intended.elements.add(step);
          break;
        case "remove":
          intended.elements.delete(await page.evaluate(removeElement, step));
          break;
        case "count":
          await edit("shared", { type: "increment", pointer: "/sum", by: step });
          intended.sum += step;
          break;
        case "merge":
          await edit("shared", { type: "merge", patch: { [name]: step } });
          intended.fields[name] = step;
          break;
        case "put":
          await page.evaluate((own) => mirror.put("shared", { ...mirror.get("shared"), ...own }), { [name]: step });
          intended.fields[name] = step;
          break;
        case "own":
          if (intended.documents.delete(name)) {
            await edit(name, { type: "delete" });
          } else {
            await edit(name, { type: "put", value: { step } });
            intended.documents.set(name, { step });
          }
          break;
        case "network":
          await device.connect(fault(), fault(), fault());
          break;
        default:
          if (pick(true, false)) device.disconnect();
          else await device.open(ann, page);
      }
      const seen = await shown(page);
      assert.deepEqual([seen.shared?.[name], seen[name]], [intended.fields[name], intended.documents.get(name)]);
    }

    for (const { device } of users) await device.connect();
    for (const { page } of users) await synced(page);
    await servers.revive([0, 1, 2]);
    // A feed reports in order, so a mirror that shows this document has all earlier changes.
    await docs.put("end", {});
    const list = (await docs.get("shared"))?.value.list as number[];
    assert.deepEqual(list.toSorted(), [...intended.elements].sort());
    const shared = { ...intended.fields, sum: intended.sum, list };
    for (const { page } of users) {
      await page.evaluate(() => mirror.until(() => mirror.get("end") !== undefined));
      assert.deepEqual(await page.evaluate(() => mirror.unsent()), []);
      assert.deepEqual(await shown(page), { shared, end: {}, ...Object.fromEntries(intended.documents) });
    }
    assert.deepEqual((await docs.page({ conflicts: true })).data, []);
  });
}

/** Runs in the page. Removes an element by its index, and returns it, or -1 if there is none. */
async function removeElement(draw: number): Promise<number> {
  const list = mirror.get("shared")?.list as number[];
  if (list.length > 0) await mirror.patch("shared", [{ op: "remove", path: `/list/${draw % list.length}` }]);
  return list[draw % list.length] ?? -1;
}
