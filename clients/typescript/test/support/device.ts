/** A browser with offline mirrors, whose link to each server a test can break. */

import type { Client, KnotError, Login } from "knot-client";
import type { Edit, OfflineMirror, OfflineOptions } from "knot-client/offline";
import type { BrowserContext, Page } from "playwright-core";
import type { Doc, Fault } from "../scenarios/rig.js";
import { DEADLINE_MS } from "./cluster.js";
import { isWriting, Proxy } from "./proxy.js";
import { origin } from "./site.js";

/** What {@link Device.open} leaves in the page. */
declare global {
  var knot: Client;
  var mirror: OfflineMirror<Doc>;
  var offline: typeof import("knot-client/offline");
}

export class Device {
  readonly proxies: Proxy[] = [];
  readonly urls: string[] = [];
  readonly uncaught: Error[] = [];

  constructor(
    public context: BrowserContext,
    public collection: string,
  ) {}

  async link(server: string): Promise<void> {
    const proxy = new Proxy([server], () => Promise.resolve());
    this.proxies.push(proxy);
    this.urls.push(await proxy.listen());
  }

  /** Opens the mirror in a new tab, or reloads `tab` and opens it there. */
  async open(login: Login, tab?: Page, options: Partial<OfflineOptions> = {}): Promise<Page> {
    const page = tab ?? (await this.context.newPage()).on("pageerror", (error) => this.uncaught.push(error));
    await page.goto(origin, { timeout: DEADLINE_MS });
    await page.evaluate(
      async ({ servers, collection, options }) => {
        globalThis.offline = await import("knot-client/offline");
        globalThis.knot = new (await import("knot-client")).Client({ servers, token: options.login.token });
        globalThis.mirror = await offline.OfflineMirror.open(knot.collection(collection), options);
      },
      { servers: this.urls, collection: this.collection, options: { ...options, login } },
    );
    return page;
  }

  disconnect(): void {
    for (const proxy of this.proxies) {
      proxy.fault = { isDown: true };
      proxy.cutFeeds();
    }
  }

  /** Gives each link its fault, and repairs the others. */
  async connect(...faults: Fault[]): Promise<void> {
    for (const [index, proxy] of this.proxies.entries()) proxy.fault = faults[index] ?? {};
    for (const page of this.context.pages()) await page.evaluate(() => dispatchEvent(new Event("online")));
  }

  /** How many writes the browser has attempted. */
  get writes(): number {
    return this.proxies.flatMap(({ seen }) => seen).filter(isWriting).length;
  }

  /** Adds up a figure of all links. */
  total(figure: "feedBytes" | "openFeeds"): number {
    return this.proxies.reduce((sum, proxy) => sum + proxy[figure], 0);
  }

  async close(): Promise<void> {
    await this.context.close();
    for (const proxy of this.proxies) proxy.close();
  }
}

/** Waits until the mirror is live and has nothing pending. Returns its documents. */
export function synced(page: Page): Promise<Record<string, Doc>> {
  return page.evaluate(async () => {
    const isSent = () => mirror.unsent().every(({ reason }) => reason);
    const isMerged = () => [...mirror].every(([key]) => mirror.status(key) !== "pending");
    await mirror.until(() => mirror.state === "live" && isSent() && isMerged());
    return Object.fromEntries(mirror);
  });
}

/** Writes to the mirror, or straight to `collection`. Returns `ok`, or the kind of the error. */
export function write(page: Page, key: string, edit: Edit, collection?: string): Promise<string> {
  return page.evaluate(
    async ({ key, json, collection }) => {
      const edit = JSON.parse(json) as Edit;
      const target = collection === undefined ? mirror : knot.collection(collection);
      try {
        if (edit.type === "put") await target.put(key, edit.value as Doc);
        if (edit.type === "merge") await target.merge(key, edit.patch);
        if (edit.type === "patch") await target.patch(key, edit.operations);
        if (edit.type === "increment") await target.increment(key, edit.pointer, edit.by);
        if (edit.type === "delete") await target.delete(key);
        return "ok";
      } catch (error) {
        return (error as KnotError).kind;
      }
    },
    // Playwright would drop a field named `__proto__`.
    { key, json: JSON.stringify(edit), collection },
  );
}
