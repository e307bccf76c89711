/** Finds and starts the system's Chromium, as `tests/gate/browser.rs` does. */

import { existsSync, readFileSync } from "node:fs";
import { delimiter, join } from "node:path";
import { type Browser, type BrowserContext, chromium } from "playwright-core";
import { DEADLINE_MS } from "./cluster.js";

/** In order of preference. */
const BROWSERS = [
  process.env.KNOT_TEST_CHROMIUM ?? "chromium",
  "chromium-browser",
  "google-chrome",
  "google-chrome-stable",
];

export function launch(): Promise<Browser> {
  return chromium.launch(launchOptions());
}

/** Unlike the contexts of {@link launch}, this one keeps IndexedDB on disk. */
export function launchWithProfile(folder: string): Promise<BrowserContext> {
  return chromium.launchPersistentContext(folder, launchOptions());
}

/** The group that holds all processes of the browser. Its leader may be the script that has started them. */
export async function processGroup(context: BrowserContext): Promise<number> {
  const tools = await context.browser()?.newBrowserCDPSession();
  const processes = await tools?.send("SystemInfo.getProcessInfo");
  const main = processes?.processInfo.find(({ type }) => type === "browser");
  if (main === undefined) throw new Error("the browser does not name its process");

  const group = /^NSpgid:\s+(\d+)/m.exec(readFileSync(`/proc/${main.id}/status`, "utf8"))?.[1];
  if (group === undefined) throw new Error(`process ${main.id} has no group`);
  return Number(group);
}

export function launchOptions(): { executablePath: string; args: string[]; timeout: number } {
  const folders = (process.env.PATH ?? "").split(delimiter);
  const executablePath = BROWSERS.flatMap((name) => folders.map((folder) => join(folder, name))).find(existsSync);
  if (executablePath === undefined) throw new Error(`none of ${BROWSERS.join(", ")} is in PATH`);
  const onlyLoopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
  return { executablePath, args: ["--no-sandbox", onlyLoopback], timeout: DEADLINE_MS };
}
