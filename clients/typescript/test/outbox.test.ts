/** What the outbox sends: how it combines writes, and how it waits for replicas. */

import assert from "node:assert/strict";
import { Client, type Collection } from "knot-client";
import type { Edit } from "knot-client/offline";
import type { Page } from "playwright-core";
import { type Doc, EVERYWHERE, PASSWORD } from "./scenarios/rig.js";
import { synced, write } from "./support/device.js";
import { ann, check, clientOf, openOffline, picker, SEEDS, servers } from "./support/offline.js";
import { Standalone } from "./support/standalone.js";

type Picker = ReturnType<typeof picker>;

const editCounts = (page: Page) => page.evaluate(() => mirror.unsent().map(({ edits }) => edits.length));

/** Waits until the server's document `a` has this value in a field. */
async function arrives(docs: Collection<Doc>, name: string, value: unknown): Promise<void> {
  const feed = await docs.mirror();
  await feed.until(() => feed.get("a")?.[name] === value).finally(() => feed.close());
}

check("a lone server gets every edit, whatever `replicas` is", async ({ addDevice }) => {
  const server = await Standalone.start();
  try {
    const admin = new Client({ servers: [server.url], token: server.token });
    const role = { name: "writer", grants: [{ collection: "c*", access: "write" }] };
    const { role_id } = await admin.call<{ role_id: string }>("POST", "/api/roles", role);
    await admin.call("POST", "/api/users", { username: "ann", password: PASSWORD, roles: [role_id] });
    const login = await new Client({ servers: [server.url] }).login("ann", PASSWORD);

    const device = await addDevice([server.url]);
    const docs = admin.collection<Doc>(device.collection);
    await docs.put("a", { n: 0 });
    const page = await device.open(login, undefined, { replicas: 1 });
    await synced(page);
    await page.evaluate(() => Promise.all([mirror.increment("a", "/n", 1), mirror.merge("a", { mine: 1 })]));
    await docs.merge("a", { theirs: 1 });

    await page.evaluate(() => mirror.until(() => mirror.get("a")?.theirs === 1));
    assert.deepEqual(await synced(page), { a: { n: 1, mine: 1, theirs: 1 } });
    assert.equal(await page.evaluate(() => mirror.error), undefined);
    // Only the first request has waited for a replica.
    const queries = device.proxies[0]?.seen.filter(({ url }) => url.includes("batch")).map(({ url }) => url.slice(-3));
    assert.deepEqual(queries, ["w=1", "w=0"]);
  } finally {
    await server.kill();
  }
});

check("while the peers are down, later edits leave, and all stay in the outbox", async ({ docs, addDevice }) => {
  await docs.setSchema({ properties: { title: { type: "string", minLength: 1 } } });
  await docs.put("a", { n: 0, title: "Old" }, EVERYWHERE);
  await servers.revive([0, 1, 2]);
  const device = await addDevice(servers.urls.slice(0, 1));
  const page = await device.open(ann, undefined, { replicas: 1 });
  await synced(page);

  await Promise.all([servers.kill(1), servers.kill(2)]);
  const first = new Client({ servers: servers.urls.slice(0, 1), token: ann.token }).collection<Doc>(device.collection);
  for (const n of [1, 2, 3]) {
    await page.evaluate(() => mirror.increment("a", "/n", 1));
    await arrives(first, "n", n);
  }
  const refusal = page.waitForResponse(async (response) => {
    return response.url().includes("batch") && (await response.text()).includes('"status":422');
  });
  await page.evaluate(() => mirror.merge("a", { title: "" }));
  await refusal;
  await page.evaluate(() => mirror.merge("a", { title: "New" }));
  await arrives(first, "title", "New");

  await page.evaluate(() => mirror.until(() => mirror.error?.message.includes("other servers") === true));
  assert.deepEqual(await editCounts(page), [4]);

  await servers.revive([1, 2]);
  assert.deepEqual(await synced(page), { a: { n: 3, title: "New" } });
  await page.evaluate(() => mirror.until(() => mirror.error === undefined));
});

check("the edits that only a lost server has taken reach another, and count once", async ({ docs, device }) => {
  await docs.put("a", { n: 0, list: [] }, EVERYWHERE);
  await servers.revive([0, 1, 2]);
  const page = await device.open(ann, undefined, { replicas: 1 });
  await synced(page);

  await Promise.all([servers.kill(1), servers.kill(2)]);
  await page.evaluate(async () => {
    await mirror.increment("a", "/n", 1);
    await mirror.patch("a", [{ op: "add", path: "/list/-", value: "x" }]);
    await mirror.increment("a", "/n", 10);
  });
  await arrives(clientOf(ann).collection(device.collection), "n", 11);

  await servers.kill(0);
  await servers.revive([1, 2]);
  assert.deepEqual(await synced(page), { a: { n: 11, list: ["x"] } });

  await servers.revive([0, 1, 2]);
  assert.deepEqual((await docs.get("a"))?.value, { n: 11, list: ["x"] });
});

check("merges combine with patches and with puts", async ({ docs, device }) => {
  for (const key of ["a", "b"]) await docs.put(key, { list: [], user: { name: "Ann" }, old: 1 }, EVERYWHERE);
  const page = await openOffline(device);
  await page.evaluate(async () => {
    for (const n of [1, 2, 3]) {
      await mirror.patch("a", [{ op: "add", path: "/list/-", value: n }]);
      await mirror.merge("a", { old: null, user: { age: n } });
      await mirror.put("b", { ...mirror.get("b"), n });
      await mirror.merge("b", { user: { age: n } });
    }
  });
  assert.deepEqual(await editCounts(page), [2, 2]);

  for (const key of ["a", "b"]) await docs.merge(key, { user: { name: "Anne" } }, EVERYWHERE);
  await device.connect();
  const user = { name: "Anne", age: 3 };
  assert.deepEqual(await synced(page), { a: { list: [1, 2, 3], user }, b: { list: [], user, old: 1, n: 3 } });
});

/** Appends `rounds` numbers to the list of `a`, and increments its counter after each, so that no edits combine. */
async function appendAndCount(page: Page, rounds: number): Promise<number[]> {
  const numbers = Array.from({ length: rounds }, (_, n) => n);
  await page.evaluate(async (numbers) => {
    const writes = numbers.flatMap((value) => [
      mirror.patch("a", [{ op: "add", path: "/list/-", value }]),
      mirror.increment("a", "/n", 1),
    ]);
    await Promise.all(writes);
  }, numbers);
  assert.deepEqual(await editCounts(page), [2 * rounds]);
  return numbers;
}

check("edits that do not combine share requests, and count once after a lost response", async ({ docs, device }) => {
  await docs.put("a", { n: 0, list: [] }, EVERYWHERE);
  const page = await openOffline(device);
  const list = await appendAndCount(page, 60);
  await docs.merge("a", { theirs: 1 }, EVERYWHERE);

  let isLost = false;
  await page.route("**/api/batch/*", async (route) => {
    if (isLost || !route.request().postData()?.includes("previous")) return route.continue();
    isLost = true;
    await route.fetch();
    await route.abort();
  });
  const attempts = device.writes;
  await device.connect();
  assert.deepEqual(await synced(page), { a: { n: 60, list, theirs: 1 } });
  assert.ok(isLost);
  assert.ok(device.writes - attempts < 20);
});

check("an edit that is refused amid others takes only the later ones with it", async ({ docs, device }) => {
  await docs.setSchema({ properties: { n: { maximum: 3 } } });
  await docs.put("a", { n: 0, list: [] }, EVERYWHERE);
  await servers.revive([0, 1, 2]);
  const page = await openOffline(device);
  await appendAndCount(page, 6);

  await device.connect();
  assert.deepEqual(await synced(page), { a: { n: 3, list: [0, 1, 2, 3] } });
  // The three refused increments have been joined.
  assert.deepEqual(await editCounts(page), [3]);
});

check("a server that lacks the base `previous` gets one edit at a time", async ({ docs, addDevice }) => {
  await docs.put("a", { n: 0, list: [] }, EVERYWHERE);
  const device = await addDevice(servers.urls.slice(0, 1));
  const page = await openOffline(device);
  const list = await appendAndCount(page, 3);

  // Release 0.1.3 takes that word for an invalid etag.
  const sizes: number[] = [];
  await page.route("**/api/batch/*", async (route) => {
    const postData = route.request().postData()?.replaceAll('"previous"', '"invalid"') ?? "";
    sizes.push((JSON.parse(postData) as { writes: unknown[] }).writes.length);
    await route.continue({ postData });
  });
  await device.connect();
  assert.deepEqual(await synced(page), { a: { n: 3, list } });
  assert.deepEqual(sizes.slice(-5), [5, 1, 1, 1, 1]);
});

for (const seed of SEEDS) {
  // The checker is the server, which gets each edit by itself, with its base, for a second document.
  check(`seed ${seed}: combined edits merge as the single ones do`, async ({ docs, device }) => {
    const direct = new Client({ servers: servers.urls.slice(0, 1), token: ann.token });
    const remote = direct.collection<Doc>(device.collection);
    const start = { text: "t", gone: { x: 0 }, user: { name: "n", home: { city: "c" } }, list: ["a", "b"] };
    const keys = Array.from({ length: 40 }, (_, round) => [`mirror${round}`, `server${round}`] as const);

    // Each document starts with two conflicts: one of two values, and one in a removed field.
    const create = async (key: string) => {
      const { etag: base } = await remote.put(key, start);
      await remote.merge(key, { text: "one", gone: null }, { base });
      return (await remote.merge(key, { text: "two", gone: { x: 1 } }, { base })).etag;
    };
    const bases = await Promise.all(
      keys.map(async ([key, twin]) => (await Promise.all([create(key), create(twin)]))[1]),
    );
    await servers.revive([0, 1, 2]);
    const page = await openOffline(device);

    const drawPatch = (pick: Picker, mark: string, shown: Doc) =>
      pick<Doc>(
        { text: pick(mark, shown.text), [mark]: null },
        { gone: pick<unknown>(null, mark, { x: mark, y: null }) },
        { user: pick<unknown>({ name: mark }, { home: null }, { home: { city: mark } }, { name: { first: mark } }) },
        { [mark]: pick<unknown>([mark], {}, { x: [mark] }) },
        { list: [...(shown.list as string[]), mark] },
      );
    const draw = (pick: Picker, mark: string, shown: Doc): Edit =>
      pick<Edit>(
        { type: "merge", patch: drawPatch(pick, mark, shown) },
        { type: "merge", patch: drawPatch(pick, mark, shown) },
        { type: "patch", operations: [{ op: "add", path: pick("/list/0", `/${mark}`), value: mark }] },
        { type: "put", value: { ...shown, [mark]: mark } },
      );
    const send = (key: string, edit: Edit, base: string | undefined) => {
      if (edit.type === "put") return remote.put(key, edit.value as Doc, { base });
      if (edit.type === "merge") return remote.merge(key, edit.patch, { base });
      return edit.type === "patch" ? remote.patch(key, edit.operations, { base }) : assert.fail();
    };

    const play = async ([key, twin]: readonly [string, string], round: number) => {
      const pick = picker(`${seed}/${round}`);
      // The winner of the first conflict is arbitrary, so each document names its own.
      const winner = await page.evaluate((key) => mirror.get(key)?.text, key);
      const twinWinner = (await remote.get(twin))?.value.text;
      const theirs = drawPatch(pick, "theirs", start);
      for (const each of [key, twin]) await remote.merge(each, theirs);

      const story: unknown[] = [theirs];
      let base = bases[round];
      for (const mark of ["m1", "m2", "m3", "m4"]) {
        const edit = draw(pick, mark, await page.evaluate((key) => mirror.get(key) ?? {}, key));
        story.push(edit);
        assert.equal(await write(page, key, edit), "ok");
        const json = JSON.stringify(edit).replace(JSON.stringify(winner), JSON.stringify(twinWinner));
        base = (await send(twin, JSON.parse(json) as Edit, base)).base;
      }
      return JSON.stringify(story);
    };
    const stories = await Promise.all(keys.map(play));
    await servers.revive([0, 1, 2]);
    await device.connect();
    await synced(page);
    await servers.revive([0, 1, 2]);

    // A conflict stands for its field, and the order of two insertions at one place is arbitrary too.
    const conflicted = (await docs.page({ conflicts: true, limit: 1000 })).data;
    const outcome = async (key: string) => {
      const value: Doc = { ...(await docs.get(key))?.value };
      value.list = (value.list as string[]).toSorted();
      if (value.text === "one") value.text = "two";
      const pointers = conflicted.find((entry) => entry.key === key)?.conflicts?.map(({ pointer }) => pointer) ?? [];
      for (const pointer of pointers) value[String(pointer.split("/")[1])] = "a conflict";
      return { value, pointers: pointers.toSorted() };
    };
    for (const [round, [key, twin]] of keys.entries()) {
      assert.deepEqual(await outcome(key), await outcome(twin), stories[round]);
    }
  });
}
