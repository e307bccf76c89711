/** The offline store of a release opens with today's client. `fixtures/write.test.ts` describes its writes. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { Client } from "knot-client";
import { type Doc, PASSWORD } from "./scenarios/rig.js";
import { launch } from "./support/chromium.js";
import { DEADLINE_MS } from "./support/cluster.js";
import { type Database, importDatabases } from "./support/databases.js";
import { Device, synced } from "./support/device.js";
import { origin, site } from "./support/site.js";
import { Standalone } from "./support/standalone.js";

const RELEASES = ["279d96f0"];

const browser = await launch();
after(async () => {
  site.close().closeAllConnections();
  await browser.close();
});

for (const release of RELEASES) {
  test(`the writes that ${release} left unsent arrive once`, { timeout: DEADLINE_MS }, async (t) => {
    const server = await Standalone.start(`test/fixtures/${release}/server.tar.gz`);
    const device = new Device(await browser.newContext(), "notes");
    t.after(() => Promise.all([device.close(), server.kill()]));
    await device.link(server.url);
    device.disconnect();

    const page = await device.context.newPage();
    page.on("pageerror", (error) => device.uncaught.push(error));
    await page.goto(origin);
    await importDatabases(page, JSON.parse(readFileSync(`test/fixtures/${release}/store.json`, "utf8")) as Database[]);

    // The release's session has expired, so Ann logs in again.
    await device.open(await new Client({ servers: [server.url] }).login("ann", PASSWORD), page);
    assert.deepEqual(await page.evaluate(() => Object.fromEntries(mirror)), {
      new: { written: "offline" },
      shared: { title: "Trip", items: ["tea"], visits: 10 + 1 },
      unanswered: { visits: 1 + 5 + 20 },
      untouched: { visits: 1 },
    });
    const unsent = () =>
      page.evaluate(() => mirror.unsent().map(({ key, edits, reason }) => [key, edits.length, reason?.status]));
    assert.deepEqual((await unsent()).sort(), [
      ["new", 1, undefined],
      ["obsolete", 1, undefined],
      ["refused", 1, 422],
      ["shared", 3, undefined],
      ["unanswered", 2, undefined],
    ]);

    const notes = new Client({ servers: [server.url], token: server.token }).collection<Doc>("notes");
    const onServer = async () => {
      const copy = await notes.mirror();
      const documents = Object.fromEntries(copy);
      copy.close();
      return documents;
    };
    assert.deepEqual(await onServer(), {
      obsolete: { visits: 1 },
      shared: { title: "Plan", items: ["eggs", "milk", "tea"], visits: 10 + 100 },
      unanswered: { visits: 1 + 5 },
      untouched: { visits: 1 },
    });

    // The removal refers to its stored base, and the first increment of `unanswered` has its stored key.
    await device.connect();
    const merged = {
      new: { written: "offline" },
      shared: { title: "Trip", items: ["eggs", "tea"], visits: 10 + 100 + 1 },
      unanswered: { visits: 1 + 5 + 20 },
      untouched: { visits: 1 },
    };
    assert.deepEqual(await synced(page), merged);
    assert.deepEqual(await onServer(), merged);
    assert.deepEqual(await unsent(), [["refused", 1, 422]]);
    assert.deepEqual(device.uncaught, []);
  });
}
