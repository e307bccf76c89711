/** A browser and a collection for each test of the offline mirror. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import type { Collection } from "knot-client";
import type { BrowserContext, Page } from "playwright-core";
import type { Doc } from "../scenarios/rig.js";
import { launch } from "./chromium.js";
import { DEADLINE_MS } from "./cluster.js";
import { Device, synced } from "./device.js";
import { admin, ann, servers } from "./team.js";

export * from "./team.js";

export const browser = await launch();
after(() => browser.close());

interface Fixture {
  /** The test's collection, for the administrator. */
  docs: Collection<Doc>;
  device: Device;
  addDevice: (urls?: string[], context?: BrowserContext) => Promise<Device>;
}

let collections = 0;

export function check(name: string, body: (fixture: Fixture) => Promise<void>): void {
  test(name, { timeout: DEADLINE_MS }, async (t) => {
    const collection = `c${++collections}`;
    const devices: Device[] = [];
    t.after(() => Promise.all(devices.map((device) => device.close())));
    const addDevice = async (urls = servers.urls, context?: BrowserContext) => {
      const device = new Device(context ?? (await browser.newContext()), collection);
      devices.push(device);
      for (const url of urls) await device.link(url);
      return device;
    };

    servers.links.delayMs = 0;
    await body({ docs: admin.collection(collection), device: await addDevice(), addDevice });
    for (const { uncaught } of devices) assert.deepEqual(uncaught, []);
  });
}

/** Loads the mirror, and then disconnects the device. */
export async function openOffline(device: Device, login = ann): Promise<Page> {
  const page = await device.open(login);
  await synced(page);
  device.disconnect();
  return page;
}

export const shown = (page: Page) => page.evaluate(() => Object.fromEntries(mirror));
export const reaches = (page: Page, state: string) =>
  page.evaluate(
    (state) =>
      mirror
        .until(() => mirror.state === state)
        .catch(() => 0)
        .then(() => mirror.error?.kind),
    state,
  );
