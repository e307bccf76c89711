// Takes both systems through the same steps in Chromium, and prints the medians. bench/offline.py starts it.
//
// The page asks for each step, posts its result, and reloads. A debugger such as Playwright would slow every request.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const PAGE = `<!doctype html><script src="/node_modules/pouchdb/dist/pouchdb.min.js"></script>
  <script type="module" src="/page.mjs"></script>`;
const STEP_TIMEOUT_MS = 600_000;

const setup = JSON.parse(process.argv[2]);
const documents = setup.documents.toLocaleString("en");
const edits = setup.edits.toLocaleString("en");
const WORKLOADS = {
  spread: `${edits} edits of as many documents`,
  contended: `${edits} edits of one changed document`,
  mixed: `${edits} edits of one changed document, of alternating kinds`,
  counted: `${edits} edits of one changed document, half of them increments`,
};

const site = createServer((request, response) => {
  const { pathname } = new URL(request.url, setup.origin);
  if (pathname === "/") return response.setHeader("content-type", "text/html").end(PAGE);
  if (pathname === "/step" || pathname === "/result") return site.emit(pathname, request, response);
  readFile(`.${pathname}`).then(
    (script) => response.setHeader("content-type", "text/javascript").end(script),
    () => response.writeHead(404).end(),
  );
});
await once(site.listen(new URL(setup.origin).port, "127.0.0.1"), "listening");

const runs = { knot: [], pouch: [] };
for (let repetition = 0; repetition < setup.repetitions; repetition++) {
  for (const system of Object.keys(runs)) runs[system].push(await measure(system, `${system}${repetition}`));
}
site.close();

console.log("| Time in ms | knot | PouchDB and CouchDB |\n|---|--:|--:|");
for (const row of Object.keys(runs.knot[0])) {
  console.log(`| ${row} | ${median(runs.knot, row)} | ${median(runs.pouch, row)} |`);
}

/** One repetition, with a new profile and a new collection of this name. */
async function measure(system, name) {
  const step = (action, workload) => runStep({ ...setup, system, name, action, workload });
  const times = {};

  await inBrowser(name, async () => {
    times[`Download ${documents} documents`] = await step("download");
  });
  await inBrowser(name, async () => {
    times[`Open ${documents} stored documents`] = await step("open");
    for (const [workload, title] of Object.entries(WORKLOADS)) {
      times[`Queue ${title}`] = await step("queue", workload);
      times[`Send ${title}`] = await step("send", workload);
    }
    times[`${edits} PUTs with plain \`fetch\``] = await step("fetch");
  });
  return times;
}

async function runStep(step) {
  const signal = AbortSignal.timeout(STEP_TIMEOUT_MS);
  const [, asking] = await once(site, "/step", { signal });
  asking.end(JSON.stringify(step));

  const [request, response] = await once(site, "/result", { signal });
  const { ms, error } = await json(request);
  response.end();
  if (error) throw new Error(`${step.system} has failed to ${step.action}: ${error}`);
  return ms;
}

async function inBrowser(profile, use) {
  const onlyLoopback = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"];
  const options = ["--headless", "--no-sandbox", "--disable-background-networking", `--user-data-dir=${profile}`];
  const browser = spawn(setup.chromium, [...onlyLoopback, ...options, setup.origin], { stdio: "ignore" });
  const exited = once(browser, "exit");
  try {
    await use();
  } finally {
    browser.kill("SIGINT");
    await exited;
  }
}

function median(results, row) {
  const sorted = results.map((times) => times[row]).sort((one, other) => one - other);
  return Math.round(sorted[Math.ceil(sorted.length / 2) - 1]).toLocaleString("en");
}
