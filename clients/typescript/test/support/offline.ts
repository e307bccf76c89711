/** Three servers, two users and a browser for the tests of the offline mirror. `KNOT_TEST_SEEDS=7,8` chooses seeds. */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, test } from "node:test";
import { Client, type Collection, type Login } from "knot-client";
import type { BrowserContext, Page } from "playwright-core";
import { type Doc, PASSWORD } from "../scenarios/rig.js";
import { launch } from "./chromium.js";
import { DEADLINE_MS, Servers } from "./cluster.js";
import { Device, synced } from "./device.js";
import { origin, site } from "./site.js";

export const SEEDS = (
  process.env.KNOT_TEST_SEEDS ?? (process.env.KNOT_TEST_CASES === "all" ? "1,2,3,4,5,6" : "1")
).split(",");

export const [browser, servers] = await Promise.all([launch(), Servers.start({ origins: [origin], withLinks: true })]);
export const admin = new Client({ servers: servers.urls, token: servers.token });
after(async () => {
  site.close().closeAllConnections();
  await Promise.all([browser.close(), servers.stop()]);
});

/** Without a grant, the user has only what others share. Returns the id of the user's role. */
export async function createUser(name: string, ...collections: string[]): Promise<string> {
  const grants = collections.map((collection) => ({ collection, access: "write", share: true }));
  const { role_id } = await admin.call<{ role_id: string }>("POST", "/api/roles", { name, grants });
  await admin.call("POST", "/api/users", { username: name, password: PASSWORD, roles: [role_id] });
  return role_id;
}

/** Returns once every server knows the session. */
export async function logIn(name: string): Promise<Login> {
  const client = new Client({ servers: servers.urls, causalToken: admin.shortCausalToken() });
  const login = await client.login(name, PASSWORD);
  for (const url of servers.urls) {
    await new Client({ servers: [url], token: login.token, causalToken: client.causalToken() }).shares();
  }
  return login;
}

await Promise.all([createUser("ann", "c*", "todos"), createUser("bob")]);
export const [ann, bob] = await Promise.all([logIn("ann"), logIn("bob")]);
export const clientOf = ({ token }: Login) => new Client({ servers: servers.urls, token });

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

/** Returns a function that picks one of its arguments, as the seed determines. */
export function picker(seed: string): <T>(...choices: T[]) => T {
  let draws = 0;
  return <T>(...choices: T[]) =>
    choices[createHash("sha256").update(`${seed}/${draws++}`).digest().readUInt32BE() % choices.length] as T;
}
