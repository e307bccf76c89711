/** Builds examples/notes with Vite, and uses it with real key and mouse events. */

import assert from "node:assert/strict";
import { cpSync, mkdirSync, readFileSync } from "node:fs";
import type { AddressInfo } from "node:net";
import { join, resolve } from "node:path";
import { test } from "node:test";
import { Client } from "knot-client";
import type { Page } from "playwright-core";
import { build, preview } from "vite";
import { PASSWORD } from "./scenarios/rig.js";
import { launch } from "./support/chromium.js";
import { DEADLINE_MS, Servers, SOURCE } from "./support/cluster.js";
import { stored } from "./support/databases.js";
import { snippets } from "./support/markdown.js";

const EXAMPLE = join(SOURCE, "examples/notes");

function hasValue(page: Page, selector: string, value: string): Promise<unknown> {
  const holds = ([selector, value]: string[]) =>
    document.querySelector<HTMLInputElement>(selector ?? "")?.value === value;
  return page.waitForFunction(holds, [selector, value]);
}

test("the manual quotes the example", () => {
  const lines = readFileSync(join(EXAMPLE, "main.tsx"), "utf8").split("\n");
  const quoted = snippets("develop/react.md").flatMap(({ language, code }) =>
    language === "tsx" ? code.split("\n") : [],
  );
  assert.ok(quoted.length > 0);
  for (const line of quoted)
    assert.ok(
      lines.some((own) => own.trim() === line.trim()),
      line,
    );
});

test("two users edit a note, and one reloads it offline", { timeout: DEADLINE_MS }, async (t) => {
  const root = resolve("notes");
  cpSync(EXAMPLE, root, { recursive: true });
  // The servers must know the site's origin, and the build must know their URLs.
  mkdirSync(join(root, "dist"));
  const site = await preview({ root, logLevel: "warn", preview: { host: "127.0.0.1", port: 0 } });
  const origin = `http://127.0.0.1:${(site.httpServer.address() as AddressInfo).port}`;
  const [browser, servers] = await Promise.all([launch(), Servers.start({ origins: [origin] })]);
  t.after(() => Promise.all([browser.close(), servers.stop(), site.close()]));

  process.env.VITE_KNOT_SERVER = servers.urls[0];
  await build({ root, logLevel: "warn" });
  const admin = new Client({ servers: servers.urls, token: servers.token });
  const role = { name: "writers", grants: [{ collection: "notes", access: "write" }] };
  const { role_id } = await admin.call<{ role_id: string }>("POST", "/api/roles", role);

  const uncaught: Error[] = [];
  const logIn = async (username: string) => {
    await admin.call("POST", "/api/users", { username, password: PASSWORD, roles: [role_id] });
    const page = (await (await browser.newContext()).newPage()).on("pageerror", (error) => uncaught.push(error));
    await page.goto(origin);
    await page.getByLabel("Name").fill(username);
    await page.getByLabel("Password").fill(PASSWORD);
    await page.getByText("Log in").click();
    await page.getByText("live, 0 unsent").waitFor();
    return page;
  };
  const [ann, bob] = [await logIn("ann"), await logIn("bob")];

  // The field keeps its caret, so text can go into the middle.
  await ann.getByText("Add").click();
  await ann.getByLabel("Text").pressSequentially("one\n()");
  await ann.keyboard.press("ArrowLeft");
  await ann.keyboard.type("two");
  await hasValue(bob, "textarea", "one\n(two)");

  // It also stays in its place when Bob changes another line.
  await bob.getByLabel("Text").press("Control+Home");
  await bob.keyboard.type("x");
  await hasValue(ann, "textarea", "xone\n(two)");
  await ann.keyboard.type("y");
  await hasValue(bob, "textarea", "xone\n(twoy)");
  for (const page of [ann, bob]) await page.keyboard.press("Backspace");
  for (const page of [ann, bob]) await hasValue(page, "textarea", "one\n(two)");

  // Ann's form stays open while Bob types.
  await ann.getByLabel("Title").fill("Plan");
  await bob.getByLabel("Text").press("Control+End");
  await bob.keyboard.type("!");
  await hasValue(ann, "textarea", "one\n(two)!");
  await ann.getByText("Save").click();
  await hasValue(bob, "input", "Plan");

  await ann.evaluate(() => navigator.serviceWorker.ready);
  await ann.context().setOffline(true);
  await ann.getByLabel("Text").press("Control+Home");
  await ann.keyboard.type("1: ");
  await bob.getByLabel("Text").press("Control+End");
  await bob.keyboard.type("?");
  for (let reads = 0; !(await stored(ann)).includes("1: one"); reads++) assert.ok(reads < 5000, "the keys are stored");
  await ann.reload();
  await hasValue(ann, "textarea", "1: one\n(two)!");

  await ann.context().setOffline(false);
  for (const page of [ann, bob]) await hasValue(page, "textarea", "1: one\n(two)!?");

  // Ann edits the last line offline, Bob presses some keys in it, and Ann resolves the conflict.
  const clash = async (keys: string[], choice: string, result: string) => {
    for (const page of [ann, bob]) await page.getByText("live, 0 unsent").waitFor();
    await ann.context().setOffline(true);
    for (const page of [ann, bob]) await page.getByLabel("Text").press("Control+End");
    await ann.keyboard.type("A");
    for (const key of keys) await bob.keyboard.press(key);
    await bob.getByText("live, 0 unsent").waitFor();
    await ann.context().setOffline(false);

    await bob.getByRole("button", { name: choice }).waitFor();
    await ann.getByRole("button", { name: choice }).click();
    for (const page of [ann, bob]) {
      await page.getByRole("alert").waitFor({ state: "detached" });
      await hasValue(page, "textarea", result);
    }
  };
  const removeLine = ["Shift+Home", "Backspace", "Backspace"];
  await clash(["B"], "(two)!?A", "1: one\n(two)!?A");
  await clash(removeLine, "(two)!?AA", "1: one\n(two)!?AA");
  await clash(removeLine, "nothing", "1: one");

  await ann.getByText("live, 0 unsent").waitFor();
  await ann.getByText("Log out").click();
  await ann.waitForFunction(() => localStorage.length === 0);
  await ann.reload();
  await ann.getByText("Log in").waitFor();
  assert.deepEqual(uncaught, []);
});
