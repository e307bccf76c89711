/** A browser with offline mirrors, whose link to each server a test can break. */

import type { Client, KnotError, Login } from "knot-client";
import type { Edit, OfflineMirror, OfflineOptions } from "knot-client/offline";
import type { BrowserContext, Page } from "playwright-core";
import type { Doc, Fault } from "../scenarios/rig.js";
import { DEADLINE_MS } from "./cluster.js";
import { Network } from "./network.js";
import { origin } from "./site.js";

/** What {@link openMirror} leaves in the page. */
declare global {
  var knot: Client;
  var mirror: OfflineMirror<Doc>;
  var offline: typeof import("knot-client/offline");
}

export class Device extends Network {
  readonly uncaught: Error[] = [];

  constructor(
    public context: BrowserContext,
    public collection: string,
  ) {
    super();
  }

  /** Opens the mirror in a new tab, or reloads `tab` and opens it there. */
  async open(login: Login, tab?: Page, options: Partial<OfflineOptions> = {}): Promise<Page> {
    const page = tab ?? (await this.context.newPage()).on("pageerror", (error) => this.uncaught.push(error));
    await page.goto(origin, { timeout: DEADLINE_MS });
    await page.evaluate(openMirror, {
      servers: this.urls,
      collection: this.collection,
      options: { ...options, login },
    });
    return page;
  }

  /** Sets the faults of the links, and tells the pages that the browser is online. */
  async connect(...faults: Fault[]): Promise<void> {
    this.setFaults(...faults);
    for (const page of this.context.pages()) await page.evaluate(() => dispatchEvent(new Event("online")));
  }

  async close(): Promise<void> {
    await this.context.close();
    this.closeLinks();
  }
}

/** Runs in the page. */
export async function openMirror(given: {
  servers: string[];
  collection: string;
  options: OfflineOptions;
}): Promise<void> {
  const { servers, collection, options } = given;
  globalThis.offline = await import("knot-client/offline");
  globalThis.knot = new (await import("knot-client")).Client({ servers, token: options.login.token });
  globalThis.mirror = await offline.OfflineMirror.open(knot.collection(collection), options);
}

/** Runs in the page. Waits until the mirror is live and has nothing pending, and returns its documents. */
export async function untilSynced(): Promise<Record<string, Doc>> {
  const isSent = () => mirror.unsent().every(({ reason }) => reason);
  const isMerged = () => [...mirror].every(([key]) => mirror.status(key) !== "pending");
  await mirror.until(() => mirror.state === "live" && isSent() && isMerged());
  return Object.fromEntries(mirror);
}

export function synced(page: Page): Promise<Record<string, Doc>> {
  return page.evaluate(untilSynced);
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
