/**
 * Tabs that freeze, reload and go offline: in Chromium, and in the Firefox that `KNOT_TEST_FIREFOX` names.
 *
 * These tests use Puppeteer. Playwright keeps every page in the foreground, where Chromium does not freeze it, and it
 * cannot drive a stock Firefox.
 */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { after, describe, test, type TestContext } from "node:test";
import { Client, type Login } from "knot-client";
import puppeteer, { type Browser, type BrowserContext, type LaunchOptions, type Page } from "puppeteer-core";
import { type Doc, EVERYWHERE } from "./scenarios/rig.js";
import { launchOptions } from "./support/chromium.js";
import { DEADLINE_MS } from "./support/cluster.js";
import { readStored } from "./support/databases.js";
import { openMirror, untilSynced } from "./support/device.js";
import { Network } from "./support/network.js";
import { origin } from "./support/site.js";
import { admin, ann, logIn, picker, SEEDS, servers } from "./support/team.js";

declare global {
  /** The writes that the page has not awaited. */
  var writes: Promise<void>[] | undefined;
  var freezes: number | undefined;
}

/** Freezes a page, and returns the function that resumes it. */
type Freeze = (page: Page) => Promise<() => Promise<unknown>>;

interface Kind {
  name: string;
  options: LaunchOptions;
  freeze: Freeze;
}

const KINDS: Kind[] = [{ name: "chromium", options: launchOptions(), freeze: freezeLikeAHiddenTab }];
if (process.env.KNOT_TEST_FIREFOX) {
  const options = { browser: "firefox", executablePath: process.env.KNOT_TEST_FIREFOX, timeout: DEADLINE_MS } as const;
  KINDS.push({ name: "firefox", options, freeze: blockInARequest });
}

async function freezeLikeAHiddenTab(page: Page): ReturnType<Freeze> {
  const tools = await page.createCDPSession();
  await tools.send("Page.setWebLifecycleState", { state: "frozen" });
  return () => tools.send("Page.setWebLifecycleState", { state: "active" });
}

/** Firefox has no command that freezes a page. A synchronous request stops its timers and events until the response. */
async function blockInARequest(page: Page): ReturnType<Freeze> {
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const requested = once(server, "request") as Promise<[unknown, ServerResponse]>;
  const block = (url: string) => {
    setTimeout(() => {
      const request = new XMLHttpRequest();
      request.open("GET", url, false);
      document.dispatchEvent(new Event("freeze"));
      request.send();
      document.dispatchEvent(new Event("resume"));
    });
  };
  await page.evaluate(block, `http://127.0.0.1:${(server.address() as AddressInfo).port}`);

  const [, response] = await requested;
  return () => {
    response.writeHead(200, { "access-control-allow-origin": "*", connection: "close" }).end();
    return once(server.close(), "close");
  };
}

/** One profile of a browser, with its own store and links. */
class Profile extends Network {
  constructor(
    readonly context: BrowserContext,
    readonly collection: string,
    readonly freeze: Freeze,
  ) {
    super();
  }

  async openTab(login: Login): Promise<Tab> {
    const tab = new Tab(this, await this.context.newPage());
    await tab.load(login);
    await tab.page.evaluate(untilSynced);
    return tab;
  }
}

class Tab {
  /** Set while the tab is frozen. */
  #resume: (() => Promise<unknown>) | undefined;
  #freezes = 0;

  constructor(
    readonly profile: Profile,
    readonly page: Page,
  ) {}

  async load(login: Login): Promise<void> {
    const { urls, collection } = this.profile;
    await this.page.goto(origin, { timeout: DEADLINE_MS });
    await this.page.evaluate(openMirror, { servers: urls, collection, options: { login } });
    await this.page.evaluate(() => {
      document.addEventListener("freeze", () => (globalThis.freezes = (globalThis.freezes ?? 0) + 1));
    });
    this.#freezes = 0;
  }

  async freeze(): Promise<void> {
    this.#resume = await this.profile.freeze(this.page);
    this.#freezes++;
  }

  async resume(): Promise<void> {
    await this.#resume?.();
    this.#resume = undefined;
    assert.equal(await this.page.evaluate(() => globalThis.freezes ?? 0), this.#freezes, "the tab has been frozen");
  }

  /** Fails if any write of the page has. */
  async awaitWrites(): Promise<void> {
    await this.resume();
    await this.page.evaluate(() => Promise.all(globalThis.writes ?? []));
  }
}

for (const { name, options, freeze } of KINDS) {
  describe(name, () => {
    let launched: Promise<Browser> | undefined;
    after(async () => (await launched)?.close());

    const addProfile = async (t: TestContext, collection: string, urls = servers.urls) => {
      const browser = await (launched ??= puppeteer.launch({ ...options, protocolTimeout: DEADLINE_MS }));
      const profile = new Profile(await browser.createBrowserContext(), collection, freeze);
      t.after(() => profile.context.close().finally(() => profile.closeLinks()));
      for (const url of urls) await profile.link(url);
      return profile;
    };

    test(
      "a frozen tab delays neither a write, nor a logout, nor the next login",
      { timeout: DEADLINE_MS },
      async (t) => {
        await checkFrozenLeader(await addProfile(t, `c-${name}`));
      },
    );

    test("frozen tabs keep no connections", { timeout: DEADLINE_MS }, async (t) => {
      await checkFrozenConnections(await addProfile(t, `c-${name}-connections`, servers.urls.slice(0, 1)));
    });

    test("a write counts once, wherever its page unloads", { timeout: DEADLINE_MS }, async (t) => {
      await checkUnloading(await addProfile(t, `c-${name}-unloading`));
    });

    for (const seed of SEEDS) {
      test(
        `seed ${seed}: writes that nobody awaits change what their page showed`,
        { timeout: DEADLINE_MS },
        async (t) => {
          const collection = `c-${name}-${seed}`;
          const profiles = [
            await addProfile(t, collection),
            await addProfile(t, collection, servers.urls.toReversed()),
          ];
          await checkUnawaitedWrites(seed, collection, profiles);
        },
      );
    }
  });
}

async function checkFrozenLeader(profile: Profile): Promise<void> {
  await admin.collection(profile.collection).put("a", { secret: 1 }, EVERYWHERE);
  const login = await logIn("ann");
  const leader = await profile.openTab(login);
  const active = await profile.openTab(login);
  await leader.freeze();

  const { page } = active;
  await page.evaluate(() => mirror.merge("a", { n: 1 }));
  assert.deepEqual(await page.evaluate(untilSynced), { a: { secret: 1, n: 1 } });
  const causalToken = await page.evaluate(async (id) => {
    await offline.logout(knot, id);
    return knot.causalToken();
  }, ann.userId);
  await assert.rejects(new Client({ servers: servers.urls, token: login.token, causalToken }).shares());
  assert.doesNotMatch(await page.evaluate(readStored), /secret/);

  // The frozen tab does not join the store of the next login.
  await active.load(ann);
  await page.evaluate(untilSynced);
  await leader.resume();
  await assert.rejects(
    leader.page.evaluate(() => mirror.put("b", {})),
    /logged out/,
  );
}

async function checkFrozenConnections(profile: Profile): Promise<void> {
  const leader = await profile.openTab(ann);
  const { page } = await profile.openTab(ann);
  await leader.freeze();

  await page.evaluate(() => mirror.put("a", {}));
  await page.evaluate(untilSynced);
  assert.equal(profile.proxies[0]?.openFeeds, 1);
  await leader.resume();
}

async function checkUnloading(profile: Profile): Promise<void> {
  await admin.collection(profile.collection).put("a", { n: 0, list: [] }, EVERYWHERE);
  const tab = await profile.openTab(ann);
  const delaysMs = [-1, 0, 1, 2, 4, 8];
  for (const [round, delayMs] of delaysMs.entries()) {
    const reloaded = tab.page.waitForNavigation();
    await tab.page.evaluate(writeAndReload, round, delayMs);
    await reloaded;
    await tab.load(ann);
    assert.equal(await tab.page.evaluate(() => mirror.get("a")?.n), 2 * (round + 1));
  }

  // Another tab commits what this one writes while it leaves.
  const { page } = await profile.openTab(ann);
  await tab.page.evaluate(() => addEventListener("pagehide", () => void mirror.merge("a", { left: true })));
  await tab.page.goto(`${origin}/?elsewhere`);
  await page.evaluate(() => mirror.until(() => mirror.get("a")?.left === true));
  const expected = { n: 2 * delaysMs.length, list: [...delaysMs.keys()], left: true };
  assert.deepEqual(await page.evaluate(untilSynced), { a: expected });

  // A logout without an open mirror finds such a write too.
  await page.evaluate(() => addEventListener("pagehide", () => void mirror.put("b", {})));
  await page.reload();
  const unsent = await page.evaluate(async ({ userId }) => {
    const [{ Client }, { logout }] = await Promise.all([import("knot-client"), import("knot-client/offline")]);
    return logout(new Client({ servers: [location.origin] }), userId);
  }, ann);
  assert.deepEqual([unsent.map(({ key }) => key), await page.evaluate(() => localStorage.length)], [["b"], 0]);
}

/** Runs in the page. With a delay, the page unloads at another point of the commit. */
function writeAndReload(round: number, delayMs: number): void {
  void mirror.increment("a", "/n", 1);
  void mirror.patch("a", [{ op: "add", path: "/list/-", value: round }]);
  addEventListener("pagehide", () => void mirror.increment("a", "/n", 1));
  if (delayMs < 0) location.reload();
  else setTimeout(() => location.reload(), delayMs);
}

/**
 * The checker knows only what each page showed and what its user meant. Each tab owns a field, and removes an element by
 * the index at which its page showed it. The elements are strings, because the mirror may refuse the removal of a number
 * that looks incremented.
 */
async function checkUnawaitedWrites(seed: string, collection: string, profiles: Profile[]): Promise<void> {
  const pick = picker(seed);
  const docs = admin.collection<Doc>(collection);
  await docs.put("a", { list: [], sum: 0 }, EVERYWHERE);
  const tabs: Tab[] = [];
  for (const profile of [...profiles, ...profiles]) tabs.push(await profile.openTab(ann));

  const meant = { elements: new Set<string>(), sum: 0, fields: {} as Doc };
  for (let step = 1; step <= 80; step++) {
    const tab = pick(...tabs);
    const name = `tab${tabs.indexOf(tab)}`;
    await tab.resume();

    const kinds = Array.from({ length: pick(1, 2, 4) }, () => pick("insert", "insert", "remove", "count", "put"));
    const removed = await tab.page.evaluate(burst, { name, step, kinds });
    for (const [offset, kind] of kinds.entries()) {
      if (kind === "insert") meant.elements.add(`${step}.${offset}`);
      if (kind === "count") meant.sum += step;
      if (kind === "put") meant.fields[name] = step;
    }
    for (const element of removed) meant.elements.delete(element);

    const event = pick("freeze", "reload", "offline", "online", "online", "none", "none", "none", "none", "none");
    if (event === "freeze") await tab.freeze();
    if (event === "offline") tab.profile.disconnect();
    if (event === "online") tab.profile.setFaults();
    if (event === "reload") {
      await tab.load(ann);
    }
  }

  for (const profile of profiles) profile.setFaults();
  for (const tab of tabs) await tab.awaitWrites();
  for (const { page } of tabs) await page.evaluate(untilSynced);
  await servers.revive([0, 1, 2]);
  const { list, ...rest } = (await docs.get("a"))?.value ?? {};
  assert.deepEqual((list as string[]).toSorted(), [...meant.elements].sort());
  assert.deepEqual(rest, { ...meant.fields, sum: meant.sum });
  for (const { page } of tabs) assert.deepEqual(await page.evaluate(() => mirror.unsent()), []);
}

/** Runs in the page. Makes several writes in one turn of the event loop, and returns the elements that they remove. */
function burst({ name, step, kinds }: { name: string; step: number; kinds: string[] }): string[] {
  const writes = (globalThis.writes ??= []);
  const removed = [];
  for (const [offset, kind] of kinds.entries()) {
    const list = mirror.get("a")?.list as string[];
    const index = step % Math.max(list.length, 1);
    if (kind === "insert")
      writes.push(mirror.patch("a", [{ op: "add", path: `/list/${index}`, value: `${step}.${offset}` }]));
    if (kind === "count") writes.push(mirror.increment("a", "/sum", step));
    if (kind === "put") writes.push(mirror.put("a", { ...mirror.get("a"), [name]: step }));
    if (kind === "remove" && list.length > 0) {
      removed.push(...list.slice(index, index + 1));
      writes.push(mirror.patch("a", [{ op: "remove", path: `/list/${index}` }]));
    }
  }
  return removed;
}
