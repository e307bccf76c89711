/** Finds and starts the system's Chromium, as `tests/gate/browser.rs` does. */

import { existsSync } from "node:fs";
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

export function launchOptions(): { executablePath: string; args: string[]; timeout: number } {
  const folders = (process.env.PATH ?? "").split(delimiter);
  const executablePath = BROWSERS.flatMap((name) => folders.map((folder) => join(folder, name))).find(existsSync);
  if (executablePath === undefined) throw new Error(`none of ${BROWSERS.join(", ")} is in PATH`);
  const onlyLoopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
  return { executablePath, args: ["--no-sandbox", onlyLoopback], timeout: DEADLINE_MS };
}
