// Shared browser setup, error collection and polling.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const { servers, token, executable, screenshots } = JSON.parse(process.argv[2]);
export const urls = servers;
export const folder = screenshots;
const axe = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const LOCAL_ONLY = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*, EXCLUDE localhost, EXCLUDE *.localhost";
const browser = await chromium.launch({ executablePath: executable, args: ["--no-sandbox", LOCAL_ONLY] });
const complaints = [];

export const TIMEOUT_MS = 30_000;

export function check(holds, what) {
  if (!holds) throw new Error(what);
}

export const say = (text) => console.log(`say ${text}`);

/** Asks the test to do something to a server: `kill`, `restart`, or the `log`'s setup link. */
export async function ask(what, server) {
  console.log(`ask ${what} ${server}`);
  const { value } = await answers.next();
  check(value?.startsWith("done"), `${what} ${server}: ${value}`);
  return value.slice(5);
}

/** Opens an isolated browser context. */
export async function person(options = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  watch(page);
  return page;
}

export function watch(page) {
  page.on("pageerror", (error) => complaints.push(`${page.url()}: ${error}`));
  page.on("console", (message) => {
    if (/Content.Security.Policy|Refused to/i.test(message.text())) complaints.push(`${page.url()}: ${message.text()}`);
  });
  page.on("request", (request) => {
    const server = request.url().replace(/\/\/\d+-[0-9a-f]{32}\.knot\.localhost/, "//127.0.0.1");
    if (!urls.some((url) => server.startsWith(url))) complaints.push(`${page.url()} asks ${request.url()}`);
  });
}

export function api(server, method, path, body, as = token, headers = {}) {
  const sent = body === undefined ? undefined : JSON.stringify(body);
  return fetch(urls[server] + path, { method, body: sent, headers: { authorization: `Bearer ${as}`, ...headers } });
}

/** Polls until the condition holds. */
export async function until(what, condition) {
  const end = Date.now() + TIMEOUT_MS;
  for (;;) {
    const value = await condition().catch(() => undefined);
    if (value) return value;
    check(Date.now() < end, `${what}: not within ${TIMEOUT_MS} ms`);
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

export async function logIn(page, server, name, password, next = "/") {
  await page.goto(`${urls[server]}/login?next=${encodeURIComponent(next)}`);
  await page.getByLabel("Email or username").fill(name);
  await page.getByLabel("Password").fill(password);
  await page.getByRole("button", { name: "Log in" }).click();
}

/** Runs axe-core. */
export async function violations(page, options = {}) {
  // Inject through the debugger to keep the CSP strict.
  if (await page.evaluate(() => !globalThis.axe)) await page.evaluate(axe);
  const run = (options) => globalThis.axe.run(document, { resultTypes: ["violations"], ...options });
  const { violations } = await page.evaluate(run, options);
  return violations.map(({ id, nodes }) => `${id}: ${nodes.map((node) => `${node.html} ${node.any[0]?.message ?? ""}`).join("; ")}`);
}

export async function end() {
  await browser.close();
  // An open stdin would keep the process alive.
  process.stdin.destroy();
  check(complaints.length === 0, `complaints of the browser:\n${complaints.join("\n")}`);
}
