/** Code as applications write it: it awaits few writes, and keeps forms open. `tabs.test.ts` adds frozen tabs. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, type KnotError } from "knot-client";
import { type Draft, type Edit, editLines, type Lines, textOf, type Version } from "knot-client/offline";
import type { Page } from "playwright-core";
import { type Doc, EVERYWHERE } from "./scenarios/rig.js";
import { synced, write } from "./support/device.js";
import { ann, check, openOffline, picker, SEEDS, servers, shown } from "./support/offline.js";

declare global {
  var draft: Draft<Doc>;
  var version: Version<Doc>;
  /** The connections that the page has opened to IndexedDB. */
  var connections: IDBDatabase[];
}

/** Waits until the page shows this value of a field of the document `a`. */
function shows(page: Page, name: string, value: unknown): Promise<void> {
  const wanted = { name, json: JSON.stringify(value) };
  return page.evaluate(
    ({ name, json }) => mirror.until(() => JSON.stringify(mirror.get("a")?.[name]) === json),
    wanted,
  );
}

check("a write shows before its call returns, and the next builds on it", async ({ docs, device }) => {
  await docs.put("a", { title: "old", done: false, list: ["a", "b", "c", "d"] });
  const page = await device.open(ann);
  await synced(page);
  const seen = await page.evaluate(() => {
    let calls = 0;
    mirror.subscribe(() => calls++);
    const remove = (item: string) => {
      const path = `/list/${(mirror.get("a")?.list as string[]).indexOf(item)}`;
      void mirror.patch("a", [{ op: "remove", path }]);
    };
    void mirror.put("a", { ...mirror.get("a"), title: "new" });
    const first = [mirror.get("a")?.title, mirror.status("a"), calls];
    void mirror.put("a", { ...mirror.get("a"), done: true });
    remove("a");
    remove("c");
    // Closing takes no write back.
    mirror.close();
    return first;
  });

  assert.deepEqual(seen, ["new", "pending", 1]);
  const expected = { a: { title: "new", done: true, list: ["b", "d"] } };
  const other = await device.open(ann);
  await shows(other, "list", expected.a.list);
  assert.deepEqual(await synced(other), expected);
});

check("a mirror that opens, and a logout, see the writes that are still on their way", async ({ device }) => {
  const page = await openOffline(device);
  const seen = await page.evaluate(
    async ({ collection, login }) => {
      void mirror.put("a", { n: 1 });
      await Promise.resolve();
      void mirror.put("a", { n: 2 });
      mirror.close();
      const next = await offline.OfflineMirror.open(knot.collection(collection), { login });
      const shown = next.get("a");

      void next.put("b", {});
      return [shown, (await offline.logout(knot, login.userId)).map(({ key }) => key)];
    },
    { collection: device.collection, login: ann },
  );
  assert.deepEqual(seen, [{ n: 2 }, ["a", "b"]]);
});

check("a dialog just after a write blocks no other tab", async ({ device }) => {
  const asking = await openOffline(device);
  const other = await device.open(ann);
  const opened = asking.waitForEvent("dialog");
  const answered = asking.evaluate(() => {
    void mirror.put("a", {});
    alert("Saved");
  });

  const dialog = await opened;
  await other.evaluate(() => mirror.put("b", {}));
  await Promise.all([dialog.accept(), answered]);
  await device.connect();
  assert.deepEqual(await synced(asking), { a: {}, b: {} });
});

check("a field keeps its caret beside the same characters", async ({ device }) => {
  const page = await device.open(ann);
  const cases = [
    ["a\nb|c\nd", "new\na\nb|c\nd!"],
    ["a\nb\nc|d", "c|d"],
    ["one |two", "my one |two"],
    ["one| two", "one| two three"],
    ["x\none t|wo\ny", "x!\nx\n1 t|wo\ny\nz"],
    ["a\ngo|ne\nb", "a\n|b"],
    ["a\ngo|ne", "a|"],
  ];
  const results = await page.evaluate((cases) => {
    const field = document.body.appendChild(document.createElement("textarea"));
    return cases.map(([before = "", after = ""]) => {
      field.value = before.replace("|", "");
      field.setSelectionRange(before.indexOf("|"), before.indexOf("|"));
      offline.showText(field, after.replace("|", ""));
      return [before, `${field.value.slice(0, field.selectionStart)}|${field.value.slice(field.selectionEnd)}`];
    });
  }, cases);
  assert.deepEqual(results, cases);

  const caret = await page.evaluate(() => {
    const field = document.body.appendChild(document.createElement("textarea"));
    const show = (...ids: string[]) =>
      offline.showText(
        field,
        ids.map((id) => ({ id, text: "-" })),
      );
    show("a", "b");
    field.setSelectionRange(1, 1);
    show("new", "a", "b");
    return field.selectionEnd;
  });
  assert.equal(caret, 3);
});

check("a composition outlasts the changes of others, and keeps them", async ({ docs, device }) => {
  const page = await device.open(ann);
  const tools = await page.context().newCDPSession(page);
  const compose = (text: string) =>
    tools.send("Input.imeSetComposition", { text, selectionStart: text.length, selectionEnd: text.length });
  await page.evaluate(() => {
    const field = document.body.appendChild(document.createElement("textarea"));
    const lines = () => mirror.get("a")?.text as Lines | undefined;
    field.oninput = () => mirror.merge("a", { text: offline.editLines(lines(), field.value, field.selectionEnd) });
    mirror.subscribe(() => offline.showText(field, lines()));
  });

  // What Bob makes of the text while Ann composes at its end, what she commits, and the result after one more key.
  const cases = [
    ["zero\none!\ntwoni", "你好", "zero\none!\ntwo你好."],
    ["one\n2: twoni", "你好", "one\n2: two你好."],
    ["one\ntwoni\nthree", "", "one\ntwo.\nthree"],
  ] as const;
  for (const [theirs, committed, expected] of cases) {
    const start = editLines([], "one\ntwo");
    await docs.put("a", { text: start }, EVERYWHERE);
    await page.waitForFunction(() => document.querySelector("textarea")?.value === "one\ntwo");
    await page.locator("textarea").press("Control+End");
    await compose("ni");

    const text = editLines((await synced(page)).a?.text as Lines, theirs);
    await servers.revive([0, 1, 2]);
    await docs.merge("a", { text }, EVERYWHERE);
    await page.evaluate(
      (theirs) => mirror.until(() => offline.textOf(mirror.get("a")?.text as Lines) === theirs),
      theirs,
    );
    await compose("nihao");
    await (committed ? tools.send("Input.insertText", { text: committed }) : compose(""));
    await page.keyboard.type(".");

    const stored = textOf((await synced(page)).a?.text as Lines);
    assert.deepEqual([await page.locator("textarea").inputValue(), stored], [expected, expected]);
    await servers.revive([0, 1, 2]);
  }
  assert.equal(await docs.count({ conflicts: true }), 0);
});

test("the caret tells which of several equal lines an edit has changed", () => {
  // The old text, the new one with its caret, and the old index of each line, or + for a new line.
  const cases = [
    ["a\n\nb", "a\n|\n\nb", "0+12"],
    ["a\n", "a\n|\n", "0+1"],
    ["a\n\nb", "a\n\n\n|b", "01+2"],
    ["\na", "\n|\na", "0+1"],
    ["a", "\n|a", "+0"],
    ["x\nx\nx", "|x\nx", "12"],
    ["x\nx\nx", "x\n|x", "02"],
    ["x\nx\nx", "x\nx|", "01"],
    ["x\nx", "x\n|x\nx", "+01"],
    ["x\nx", "x\nx|\nx", "0+1"],
    ["xa\nx", "x|\nx", "01"],
    ["a\n\n\nb", "a|\n\nb", "023"],
    // After an undo or a drop, the caret need not be at the end of the edit.
    ["a\nb\nc", "|a\nb!\nc", "012"],
  ];
  const results = cases.map(([before = "", after = ""]) => {
    const lines = before.split("\n").map((text, index) => ({ id: `${index}`, text }));
    const edited = editLines(lines, after.replace("|", ""), after.indexOf("|"));
    assert.equal(textOf(edited), after.replace("|", ""));
    return [before, after, edited.map(({ id }) => (id.length === 1 ? id : "+")).join("")];
  });
  assert.deepEqual(results, cases);
});

check("a write that cannot be stored is taken back, with those built on it", async ({ docs, device }) => {
  await docs.put("a", { n: 0 });
  const page = await openOffline(device);
  const story = await page.evaluate(async () => {
    IDBObjectStore.prototype.put = () => {
      throw new DOMException("the disk is broken", "DataError");
    };
    const writes = [mirror.merge("a", { n: 1 }), mirror.increment("a", "/n", 1)];
    const before = mirror.get("a")?.n;
    const kinds = await Promise.all(writes.map((write) => write.catch((error: unknown) => (error as KnotError).kind)));
    return [before, ...kinds, mirror.get("a")?.n, mirror.status("a")];
  });
  assert.deepEqual(story, [2, "storage", "storage", 0, "synced"]);
});

check("a write with a version keeps later changes, and a clash becomes a conflict", async ({ docs, device }) => {
  await docs.put("a", { title: "old", owner: "nobody" });
  const page = await device.open(ann);
  await synced(page);
  await page.evaluate(() => void (globalThis.version = mirror.version("a")));
  await docs.merge("a", { owner: "bob" });
  await shows(page, "owner", "bob");

  const save = (fields: Doc) =>
    page.evaluate((fields) => mirror.put("a", { ...version.value, ...fields }, { base: version }), fields);
  await save({ title: "mine" });
  assert.deepEqual(await shown(page), { a: { title: "mine", owner: "bob" } });
  await synced(page);

  await save({ owner: "ann" });
  await page.evaluate(() => mirror.until(() => mirror.status("a") === "conflict"));
  const owners = await page.evaluate(() => mirror.conflicts("a").flatMap(({ values }) => values.map((it) => it.value)));
  assert.deepEqual([owners.sort(), (await synced(page)).a?.title], [["ann", "bob"], "mine"]);
  await assert.rejects(
    page.evaluate(() => mirror.delete("b", { base: version })),
    /version of this document/,
  );
});

check("a removal spares the element that has taken the place of its own", async ({ docs, device }) => {
  await docs.put("a", { list: ["a", "x", "b", "y"] });
  const page = await openOffline(device);
  const lists = await page.evaluate(async () => {
    const base = mirror.version("a");
    const swap = (index: number, value: string) => {
      const path = `/list/${index}`;
      return [{ op: "remove", path } as const, { op: "add", path, value } as const];
    };
    await mirror.patch("a", [...swap(1, "new"), { op: "add", path: "/list/0", value: "first" }]);
    await mirror.patch("a", [{ op: "remove", path: "/list/1" }], { base });
    await mirror.patch("a", swap(3, "mine"), { base });
    return mirror.get("a")?.list;
  });
  assert.deepEqual(lists, ["first", "a", "new", "b", "mine"]);

  // The edit that has moved still removes and inserts, so it does not clash with a replacement.
  await docs.patch("a", [{ op: "replace", path: "/list/3", value: "theirs" }], EVERYWHERE);
  await device.connect();
  const list = (await synced(page)).a?.list as string[];
  assert.deepEqual(list.toSorted(), ["a", "b", "first", "mine", "new", "theirs"]);
});

check("a draft shows the changes of others, and saves only its own", async ({ docs, device }) => {
  await docs.put("a", { title: "old", owner: "nobody", text: ["one", "two", "three"] });
  const page = await device.open(ann);
  await synced(page);
  await page.evaluate(() => {
    globalThis.draft = mirror.draft("a");
    draft.merge({ title: "mine", text: ["one", "two", "three!", "four"] });
  });
  const state = () => page.evaluate(() => ({ ...draft.value, isDirty: draft.isDirty, hasClash: draft.hasClash }));

  await docs.merge("a", { owner: "bob", text: ["zero", "one", "2", "three"] });
  await shows(page, "owner", "bob");
  const text = ["zero", "one", "2", "three!", "four"];
  assert.deepEqual(await state(), { title: "mine", owner: "bob", text, isDirty: true, hasClash: false });

  // After a clash, the draft still takes in other fields, and further edits.
  await docs.merge("a", { title: "theirs", owner: "cat" });
  await shows(page, "owner", "cat");
  assert.deepEqual(await state(), { title: "mine", owner: "cat", text, isDirty: true, hasClash: true });
  await page.evaluate(async () => {
    draft.set({ ...draft.value, done: true });
    await draft.save();
    await mirror.until(() => mirror.status("a") === "conflict");
  });

  const { a } = await synced(page);
  assert.deepEqual(await state(), { title: a?.title, owner: "cat", text, done: true, isDirty: false, hasClash: false });
  assert.deepEqual(await page.evaluate(() => mirror.conflicts("a").map(({ pointer }) => pointer)), ["/title"]);
});

check("the removal of an element that is gone clashes only if others may have edited it", async ({ docs, device }) => {
  await docs.put("a", { tags: ["x", "y"], counts: [1, 2] });
  const page = await device.open(ann);
  await synced(page);
  const base = await page.evaluateHandle(() => mirror.version("a"));
  await docs.patch("a", [
    { op: "remove", path: "/tags/0" },
    { op: "add", path: "/tags/0", value: "z" },
  ]);
  await docs.increment("a", "/counts/0", 4);
  await shows(page, "counts", [5, 2]);

  // The pending write leaves no room for a branch on the old version.
  device.disconnect();
  const outcomes = await page.evaluate(async (base) => {
    await mirror.merge("a", { n: 1 });
    const remove = (path: string) =>
      mirror.patch("a", [{ op: "remove", path }], { base }).then(
        () => "ok",
        (error: unknown) => (error as KnotError).kind,
      );
    return [await remove("/tags/0"), await remove("/counts/0")];
  }, base);
  assert.deepEqual(outcomes, ["ok", "precondition-failed"]);
  await device.connect();
  assert.deepEqual(await synced(page), { a: { tags: ["z", "y"], counts: [5, 2], n: 1 } });
});

check("a clash in one array of a draft overwrites nothing else", async ({ docs, device }) => {
  const [x, y, z] = [{ id: "x" }, { id: "y" }, { id: "z" }];
  await docs.put("a", { owner: "nobody", items: [x, y, z] });
  const page = await device.open(ann);
  await synced(page);
  const items = [y, z, x];
  await page.evaluate((items) => {
    globalThis.draft = mirror.draft("a");
    draft.merge({ items });
  }, items);
  await docs.merge("a", { owner: "bob", items: [{ ...x, done: true }, y, z] });
  await shows(page, "owner", "bob");

  // The pending write makes the first save fail.
  device.disconnect();
  const story = await page.evaluate(async () => {
    await mirror.merge("a", { n: 1 });
    const shown = [draft.value, draft.hasClash];
    const kind = await draft.save().catch((error: unknown) => (error as KnotError).kind);
    await draft.save();
    return [...shown, kind];
  });
  const a = { owner: "bob", items, n: 1 };
  assert.deepEqual(story, [a, true, "precondition-failed"]);
  await device.connect();
  assert.deepEqual(await synced(page), { a });
});

check("two users who type in different lines see each other, and keep both", async ({ docs, addDevice }) => {
  await docs.put("a", { text: ["", "-", ""] }, EVERYWHERE);
  const pages = [await (await addDevice()).open(ann), await (await addDevice()).open(ann)];
  for (const page of pages) await synced(page);

  // Each types until the other's line has grown three times before its eyes, and never pauses for a response.
  const type = async (line: number) => {
    const lengths = new Set<number>();
    let keys = 0;
    for (; lengths.size < 4 && mirror.get("a")?.isOver === undefined; keys++) {
      const lines = [...(mirror.get("a")?.text as string[])];
      lengths.add(lines[2 - line]?.length ?? 0);
      lines[line] = `${lines[line] ?? ""}${line}`;
      await mirror.merge("a", { text: lines });
    }
    await mirror.merge("a", { isOver: true });
    return `${line}`.repeat(keys);
  };
  const [first, last] = await Promise.all(pages.map((page, index) => page.evaluate(type, 2 * index)));
  for (const page of pages) await shows(page, "text", [first, "-", last]);
  assert.equal(await docs.count({ conflicts: true }), 0);
});

check("edits of neighbouring lines keep their order, and only those of one line clash", async ({ docs, device }) => {
  // The text, what Ann types offline, what Bob types meanwhile, and the result.
  const cases: [string, string[], string[], string][] = [
    ["0\nA\nB", ["0\nA\nBx", "0\nA\nBxx\nB2"], ["0\nA\nA2\nB"], "0\nA\nA2\nBxx\nB2"],
    ["0\nA\nB\nC", ["0\nAx\nB\nC", "0\nAxx\nA2\nB\nC"], ["0\nA\nC", "0\nA\nC!"], "0\nAxx\nA2\nC!"],
    ["A\nlong line", ["A\nlong\n line"], ["A!\nA2\nlong line"], "A!\nA2\nlong\n line"],
    ["A\nB\nC", ["AB\nC"], ["A\nB\nC!"], "AB\nC!"],
    ["A\nline", ["A\nnew\nline!"], ["A\nline?"], "a conflict"],
  ];
  const type = (start: Lines | undefined, texts: string[]) =>
    texts.reduce((lines, text) => editLines(lines, text), start ?? []);
  const starts = cases.map(([text]) => editLines(undefined, text));
  for (const [index, text] of starts.entries()) await docs.put(`k${index}`, { text }, EVERYWHERE);

  const page = await openOffline(device);
  for (const [index, [, anns, bobs]] of cases.entries()) {
    await write(page, `k${index}`, { type: "merge", patch: { text: type(starts[index], anns) } });
    await docs.merge(`k${index}`, { text: type(starts[index], bobs) }, EVERYWHERE);
  }
  await device.connect();
  const merged = await synced(page);

  await page.evaluate((key) => mirror.until(() => mirror.status(key) === "conflict"), `k${cases.length - 1}`);
  for (const [index, [, , , expected]] of cases.entries()) {
    const hasConflict = await page.evaluate((key) => mirror.status(key) === "conflict", `k${index}`);
    assert.equal(hasConflict ? "a conflict" : textOf(merged[`k${index}`]?.text as Lines), expected);
  }
});

check("a typist whose edits do not combine sees the changes of others", async ({ docs, device }) => {
  await docs.put("a", { keys: 0 }, EVERYWHERE);
  const page = await device.open(ann);
  await synced(page);

  // Each request waits until two more edits are queued.
  let keys = 0;
  const type = () =>
    page.evaluate((n) => Promise.all([mirror.merge("a", { n }), mirror.increment("a", "/keys", 1)]), ++keys);
  let isTyping = true;
  await page.route("**/api/batch/*", async (route) => {
    if (isTyping) await type();
    await route.continue();
  });
  await type();
  await docs.merge("a", { theirs: 1 });
  await shows(page, "theirs", 1);

  isTyping = false;
  assert.deepEqual(await synced(page), { a: { keys, n: keys, theirs: 1 } });
});

check("a valid result is not refused for a step on the way", async ({ docs, device }) => {
  await docs.setSchema({ properties: { title: { type: "string", minLength: 1 } } });
  for (const key of ["a", "mixed", "online"]) await docs.put(key, { title: "Old" }, EVERYWHERE);
  const page = await openOffline(device);
  await page.evaluate(async () => {
    for (const title of ["", "N", "New"]) await mirror.merge("a", { title });
    await mirror.put("mixed", { title: "" });
    await mirror.increment("mixed", "/n", 1);
    await mirror.patch("mixed", [{ op: "replace", path: "/title", value: "New" }]);
  });
  await docs.increment("mixed", "/n", 10, EVERYWHERE);
  await device.connect();
  await synced(page);

  const refusal = page.waitForResponse((response) => response.request().method() === "POST");
  await page.evaluate(() => mirror.merge("online", { title: "" }));
  await refusal;
  await page.evaluate(() => mirror.merge("online", { title: `${String(mirror.get("online")?.title)}New` }));
  const title = "New";
  assert.deepEqual(await synced(page), { a: { title }, mixed: { title, n: 11 }, online: { title } });
  assert.deepEqual(await page.evaluate(() => mirror.unsent()), []);
});

check("a correction overtakes the edits before it, and increments stay increments", async ({ docs, device }) => {
  await docs.setSchema({ properties: { title: { minLength: 1 }, stock: { minimum: 0 } } });
  const start = { title: "Old", likes: 0, stock: 0, items: [{ id: "x", n: 0 }] };
  const merge = (patch: Doc): Edit => ({ type: "merge", patch });
  const put = (fields: Doc): Edit => ({ type: "put", value: { ...start, ...fields } });
  const add = (pointer: string, by = 1): Edit => ({ type: "increment", pointer, by });
  const [clear, like, retype] = [merge({ title: "" }), add("/likes"), merge({ title: "New" })];
  const insert: Edit = { type: "patch", operations: [{ op: "add", path: "/items/0", value: { id: "w" } }] };

  // What the user does offline, and the fields that change. Meanwhile, another user adds 10 likes.
  const cases: [Edit[], Doc][] = [
    [[clear, like, put({ title: "", likes: 1, done: true }), like, retype], { title: "New", likes: 12, done: true }],
    [
      [clear, add("/items/0/n"), insert, like, retype],
      { title: "New", likes: 11, items: [{ id: "w" }, { id: "x", n: 1 }] },
    ],
    [[clear, add("/stock"), like, merge({ title: "New", stock: 7 })], { title: "New", likes: 11, stock: 7 }],
    [
      [add("/stock", -1), like, put({ likes: 1, stock: -1, done: true }), add("/stock", 3)],
      { likes: 11, stock: 2, done: true },
    ],
    [[add("/stock", -1), like, retype, like, merge({ stock: 5 })], { title: "New", likes: 12, stock: 5 }],
    [[merge({ stock: -1 }), like, add("/stock", 3)], { likes: 11, stock: 2 }],
  ];
  for (const key of [...cases.keys(), "deleted", "online"]) await docs.put(`${key}`, start, EVERYWHERE);
  await servers.revive([0, 1, 2]);
  const page = await openOffline(device);
  for (const [index, [edits]] of cases.entries()) {
    for (const edit of edits) assert.equal(await write(page, `${index}`, edit), "ok");
    await docs.increment(`${index}`, "/likes", 10, EVERYWHERE);
  }
  for (const key of ["deleted", "created"]) {
    for (const edit of [put({ title: "" }), like, { type: "delete" } as const]) await write(page, key, edit);
  }
  await device.connect();
  await synced(page);

  // An increment does not end the wait for the correction.
  const refusal = page.waitForResponse((response) => response.request().method() === "POST");
  await write(page, "online", clear);
  await refusal;
  for (const edit of [like, add("/stock"), retype]) await write(page, "online", edit);

  const expected = Object.fromEntries(cases.map(([, fields], index) => [index, { ...start, ...fields }]));
  assert.deepEqual(await synced(page), { ...expected, online: { ...start, title: "New", likes: 1, stock: 1 } });
  assert.deepEqual(await page.evaluate(() => mirror.unsent()), []);
  assert.equal(await docs.count({ conflicts: true }), 0);
});

check("a delete needs no new connection", async ({ docs, device }) => {
  await docs.put("a", {});
  const page = await device.open(ann, undefined, { trackConflicts: false });
  await synced(page);
  const feeds = () => device.proxies.flatMap(({ seen }) => seen).filter(({ url }) => url === "/api/feeds").length;
  const before = feeds();
  await page.evaluate(() => mirror.delete("a").then(() => mirror.until(() => mirror.status("a") === "synced")));
  assert.equal(feeds(), before);
});

check("a lost connection to the store is opened again", async ({ docs, device }) => {
  await docs.put("a", { n: 0 });
  await device.context.addInitScript(`globalThis.connections = [];
    const transaction = IDBDatabase.prototype.transaction;
    IDBDatabase.prototype.transaction = function (...given) {
      connections.push(this);
      return transaction.apply(this, given);
    };`);
  const page = await device.open(ann);
  await synced(page);

  // Safari reports some losses with an event, and others only when the next transaction fails.
  for (const hasEvent of [true, false]) {
    await page.evaluate((hasEvent) => {
      connections.at(-1)?.close();
      if (hasEvent) connections.at(-1)?.dispatchEvent(new Event("close"));
      return mirror.increment("a", "/n", 1);
    }, hasEvent);
  }
  assert.deepEqual(await synced(page), { a: { n: 2 } });
});

for (const seed of SEEDS) {
  // The checker is the server, which merges the same edit with the same base for a second document.
  check(`seed ${seed}: an edit of an old version gives what the server's merge gives`, async ({ docs, device }) => {
    const pick = picker(seed);
    const direct = new Client({ servers: servers.urls, token: ann.token }).collection<Doc>(device.collection);
    const page = await device.open(ann);
    const start = {
      title: "t",
      n: 0,
      lines: ["a", "b", "c", "d"],
      items: [1, 2, 3].map((id) => ({ id, done: false, n: 0 })),
      rows: [1, 2, 3].map((x) => ({ x, done: false })),
    };
    const draw = (mark: string): Edit => {
      const index = pick(0, 1, 2);
      const array = pick("lines", "items", "rows");
      const value = { lines: mark, items: { id: mark }, rows: { x: mark, done: false } }[array];
      const patch = (op: string, path: string, rest: object = {}) => ({
        type: "patch",
        operations: [{ op, path, ...rest }],
      });
      return pick<unknown>(
        { type: "merge", patch: { [pick("title", mark)]: mark } },
        { type: "merge", patch: { lines: start.lines.with(index, mark) } },
        { type: "put", value: { ...start, lines: start.lines.toSpliced(index, 1) } },
        { type: "increment", pointer: pick("/n", `/items/${index}/n`), by: 1 },
        patch("add", `/${array}/${index}`, { value }),
        patch("remove", `/${array}/${index}`),
        patch("replace", `/${array}/${index}`, { value }),
        patch("replace", `/${pick("items", "rows")}/${index}/done`, { value: true }),
        patch("move", `/${array}/${index}`, { from: `/${array}/${pick(0, 1, 2)}` }),
      ) as Edit;
    };
    const send = (key: string, edit: Edit, base?: string) => {
      if (edit.type === "put") return direct.put(key, edit.value as Doc, { base });
      if (edit.type === "merge") return direct.merge(key, edit.patch, { base });
      if (edit.type === "patch") return direct.patch(key, edit.operations, { base });
      return edit.type === "increment" ? direct.increment(key, edit.pointer, edit.by, { base }) : direct.delete(key);
    };

    const play = async (round: number, theirs: Edit, mine: Edit) => {
      const [key, twin] = [`mirror${round}`, `server${round}`];
      const [{ etag }] = await Promise.all([direct.put(twin, start), direct.put(key, start)]);
      const base = await page.evaluateHandle(
        (key) => mirror.until(() => !!mirror.get(key)).then(() => mirror.version(key)),
        key,
      );
      const [{ changed }] = await Promise.all([send(key, theirs), send(twin, theirs)]);
      await send(twin, mine, etag);
      await page.evaluate(
        async ({ base, edit, changed }) => {
          const { key } = base;
          await mirror.until(() => !changed || mirror.get(key) !== base.value);
          if (edit.type === "put") await mirror.put(key, edit.value as Doc, { base });
          if (edit.type === "merge") await mirror.merge(key, edit.patch, { base });
          if (edit.type === "patch") await mirror.patch(key, edit.operations, { base });
          if (edit.type === "increment") await mirror.increment(key, edit.pointer, edit.by, { base });
        },
        { base, edit: mine, changed },
      );
      return JSON.stringify({ theirs, mine });
    };
    const stories = await Promise.all(
      Array.from({ length: 100 }, (_, round) => play(round, draw("theirs"), draw("mine"))),
    );
    await synced(page);
    await servers.revive([0, 1, 2]);

    // The winner of a conflict is arbitrary, and so is the order of two insertions at one place.
    const conflicted = new Set((await docs.page({ conflicts: true, limit: 1000 })).data.map(({ key }) => key));
    const all = await synced(page);
    const outcome = (key: string) => {
      if (conflicted.has(key)) return "a conflict";
      const sorted = (value: unknown) => (Array.isArray(value) ? value.map((it) => JSON.stringify(it)).sort() : value);
      return Object.entries(all[key] ?? {}).map(([name, value]) => [name, sorted(value)]);
    };
    for (const [round, story] of stories.entries()) {
      assert.deepEqual(outcome(`mirror${round}`), outcome(`server${round}`), story);
    }
  });
}
