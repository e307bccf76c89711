// Live updates during crashes, restarts and partitions.
import { api, ask, check, say, TIMEOUT_MS, until, urls } from "./steps.mjs";

const MERGE = { "content-type": "application/merge-patch+json" };
const ROUNDS = 20;

/** Cluster Info shows a crash and a restart without a reload. */
export async function killed(page, shoot) {
  await page.goto(`${urls[0]}/`);
  await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Cluster Info" }).click();
  await page.getByText("this server", { exact: true }).waitFor();
  check((await page.locator("tr[data-server]").count()) === 3, "there are three servers");
  await page.evaluate(() => { globalThis.isTheSamePage = true; });
  const is = (name, wanted) =>
    page.waitForFunction(([name, wanted]) => document.querySelector(`tr[data-server="${name}"] .state`)?.textContent === wanted, [name, wanted], { timeout: 2 * TIMEOUT_MS });
  await is("n2", "alive");
  const began = Date.now();
  await ask("kill", 2);
  await is("n2", "failed");
  say(`an open page showed a killed server as failed after ${Date.now() - began} ms`);
  await shoot("cluster-killed");
  await page.setViewportSize({ width: 1280, height: 800 });
  const overflow = await page.getByRole("group", { name: "Servers", exact: true }).evaluate((table) => table.scrollWidth - table.clientWidth);
  check(overflow === 0, `the table of servers is ${overflow} px too wide`);
  check(await page.locator("#banner p").count() === 0, "who sees two of three is not cut off");
  await ask("restart", 2);
  await is("n2", "alive");
  check(await page.evaluate(() => globalThis.isTheSamePage), "the page was loaded again");
  await page.locator('tr[data-server="n2"]').getByRole("link", { name: "n2", exact: true }).click();
  const steps = page.getByRole("region", { name: "Status history" }).locator("tbody tr");
  await steps.filter({ hasText: "failed" }).filter({ hasText: /its host refused n[01]|did not answer n[01]/ }).first().waitFor();
  await steps.filter({ hasText: "restarted" }).first().waitFor();
  await shoot("server-killed");
}

/** An edit appears on another server's open page. */
export async function live(page, shoot) {
  await api(0, "PUT", "/api/documents/plans/trip", { to: "Rome", days: 3 });
  await until("the document is everywhere", async () => (await api(1, "GET", "/api/documents/plans/trip")).status === 200);
  await page.goto(`${urls[1]}/documents/global/plans/trip`);
  await page.getByText('"Rome"').first().waitFor();
  // Live updates must preserve editor input.
  await page.locator("summary", { hasText: "Edit" }).click();
  await page.getByLabel("JSON").fill('{"typed": true}');
  await page.evaluate(() => {
    const seen = {};
    globalThis.seen = seen;
    new MutationObserver(() => {
      const round = /"round": (\d+)/.exec(document.querySelector("pre.json")?.textContent)?.[1];
      if (round) seen[round] ??= Date.now();
    }).observe(document.body, { childList: true, subtree: true, characterData: true });
  });
  const took = [];
  for (let round = 1; round <= ROUNDS; round += 1) {
    const began = Date.now();
    await api(0, "PATCH", "/api/documents/plans/trip", { round }, undefined, MERGE);
    const at = await page.waitForFunction((round) => globalThis.seen[round], round, { polling: 5 });
    took.push((await at.jsonValue()) - began);
  }
  took.sort((one, other) => one - other);
  const [median, longest] = [took[ROUNDS / 2], took[ROUNDS - 1]];
  say(`from the request on one server to the open page of another: ${median} ms (median), ${longest} ms (longest of ${ROUNDS})`);
  check((await page.getByLabel("JSON").inputValue()) === '{"typed": true}', "what was typed is gone");
  await page.getByText("has changed since you started editing").waitFor();
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("merged with the changes since you opened it").waitFor();
  await page.locator("summary", { hasText: "Edit" }).click();
  await page.getByLabel("JSON").fill('{"to": "mine"}');
  await api(0, "PATCH", "/api/documents/plans/trip", { to: "theirs" }, undefined, MERGE);
  await page.getByText("has changed since you started editing").waitFor();
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Conflict", { exact: true }).waitFor();
  await shoot("document-disputed");
  await page.locator("summary", { hasText: "Edit" }).click();
  await page.getByLabel("JSON").fill('{\n  "to": "Rome",\n}');
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByRole("alert").getByText("line 3").waitFor();
  await page.getByLabel("JSON").fill('{"to": "Rome", "days": 4}');
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Document saved").waitFor();
}

/** An isolated server accepts edits and shows a banner until it reconnects. */
export async function apart(page, shoot) {
  await until("the document is everywhere", async () => (await (await api(2, "GET", "/api/documents/plans/trip")).json()).days === 4);
  await page.goto(`${urls[0]}/documents`);
  await page.evaluate(() => { globalThis.isTheSamePage = true; });
  await ask("kill", 1);
  await ask("kill", 2);
  await page.locator("#banner").getByText("none of the 2 other servers").waitFor({ timeout: 2 * TIMEOUT_MS });
  await shoot("cut-off");
  await api(0, "PATCH", "/api/documents/plans/trip", { to: "Pisa" }, undefined, MERGE);
  await ask("kill", 0);
  await page.locator("#lost").waitFor();
  await ask("restart", 1);
  await api(1, "PATCH", "/api/documents/plans/trip", { to: "Bari" }, undefined, MERGE);
  await ask("restart", 0);
  await ask("restart", 2);
  await page.locator("#lost").waitFor({ state: "hidden" });
  await page.locator("#banner p").waitFor({ state: "detached", timeout: 2 * TIMEOUT_MS });
  check(await page.evaluate(() => globalThis.isTheSamePage), "the page was loaded again");
}

async function conflicts(server) {
  return (await (await api(server, "GET", "/api/documents/plans/trip?conflicts=true")).json()).conflicts;
}

/** Resolves a conflict by choosing the current winner. */
export async function conflict(page, shoot) {
  for (const server of [0, 1, 2]) await until("the conflict is everywhere", async () => (await conflicts(server)).length === 1);
  const [{ values }] = await conflicts(0);
  await page.goto(`${urls[0]}/documents/global/plans/trip`);
  await page.getByText("Conflict", { exact: true }).waitFor();
  await shoot("conflict");
  await page.locator(".side-by", { hasText: ", current" }).getByRole("button").click();
  await page.getByText("Document saved").waitFor();
  for (const server of [0, 1, 2]) await until("the conflict is over", async () => (await conflicts(server)).length === 0);
  const { to } = await (await api(2, "GET", "/api/documents/plans/trip")).json();
  check(to === values[0].value, `the value that was picked is ${values[0].value}, not ${to}`);
}

