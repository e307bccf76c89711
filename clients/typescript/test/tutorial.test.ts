import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { cpSync, mkdirSync, readFileSync, symlinkSync } from "node:fs";
import { basename, join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { Client } from "knot-client";
import type { Browser, Page } from "playwright-core";
import { launch } from "./support/chromium.js";
import { DEADLINE_MS, ENVIRONMENT, freePort, KNOT, SOURCE } from "./support/cluster.js";
import { snippets } from "./support/markdown.js";

const MARKUP = '<img src=x onerror="document.title=1"> & <b>eggs</b>';
const PASSWORDS = { ann: "correct horse battery", bob: "staple paper clip" };

/** One shell, which runs the tutorial's commands in order. Only the page's port differs from the text. */
class Terminal {
  readonly remaining = snippets("develop/tutorial.md").filter(({ language }) => language === "sh");
  readonly #shell;
  readonly #lines;

  constructor(
    cwd: string,
    readonly port: number,
  ) {
    const env = { ...ENVIRONMENT, XDG_CONFIG_HOME: cwd, npm_config_prefer_offline: "true", NO_COLOR: "1" };
    // In a process group of its own, so that the test can end all that the shell has started.
    this.#shell = spawn("bash", ["-euo", "pipefail"], { cwd, env, detached: true, stdio: ["pipe", "pipe", "ignore"] });
    this.#lines = createInterface({ input: this.#shell.stdout })[Symbol.asyncIterator]();
    this.#shell.stdin.write("exec 2>&1\n");
    // The shell's background jobs would keep its output open after a failure.
    this.#shell.on("exit", () => this.close());
    process.on("exit", () => this.close());
  }

  /** Runs the next block, which must be in this section, and returns its output. */
  async run(section: string): Promise<string> {
    const block = this.remaining.shift();
    assert.equal(block?.section, section);
    return this.type(block.code.replaceAll("8000", String(this.port)));
  }

  async type(commands: string): Promise<string> {
    this.#shell.stdin.write(`{\n${commands}\n} </dev/null\necho; echo END OF BLOCK\n`);
    for (let output = ""; ;) {
      const line = await this.#lines.next();
      if (line.done) throw new Error(`these commands failed:\n${commands}\n${output}`);
      if (line.value === "END OF BLOCK") return output;
      output += `${line.value}\n`;
    }
  }

  close(): void {
    try {
      if (this.#shell.pid !== undefined) process.kill(-this.#shell.pid, "SIGKILL");
    } catch {
      // The group has ended already.
    }
  }
}

/** What a fresh clone has after `cargo build`. */
function clone(): string {
  const root = resolve("clone");
  const filter = (path: string) => !["node_modules", "dist"].includes(basename(path));
  for (const part of ["clients", "examples"]) cpSync(join(SOURCE, part), join(root, part), { recursive: true, filter });
  mkdirSync(join(root, "target/debug"), { recursive: true });
  symlinkSync(KNOT, join(root, "target/debug/knot"));
  return root;
}

async function visit(browser: Browser, url: string, problems: Error[]): Promise<Page> {
  const page = await browser.newPage();
  page.setDefaultTimeout(DEADLINE_MS / 2);
  page.on("pageerror", (error) => problems.push(error));
  await page.goto(url);
  return page;
}

async function logIn(page: Page, name: string, password: string, button = "Log in"): Promise<void> {
  await page.getByLabel("Name").fill(name);
  await page.getByLabel("Password").fill(password);
  await page.getByRole("button", { name: button }).click();
}

async function share(page: Page, friend: string): Promise<void> {
  await page.getByLabel("Share my list with").fill(friend);
  await page.getByRole("button", { name: "Share", exact: true }).click();
}

async function add(page: Page, title: string): Promise<void> {
  await page.getByLabel("New item").fill(title);
  await page.keyboard.press("Enter");
  await page.getByLabel(title).waitFor();
}

/** Waits until the page shows exactly these items. A ticked one ends with a check mark. */
async function shows(page: Page, ...items: string[]): Promise<void> {
  await page.waitForFunction(
    (expected) => {
      const labels = [...document.querySelectorAll("li label")];
      return (
        labels.map((label) => label.textContent + (label.querySelector(":checked") ? " ✓" : "")).join("\n") === expected
      );
    },
    items.join("\n"),
    { polling: 50 },
  );
}

async function rename(page: Page, title: string, to: string): Promise<void> {
  page.once("dialog", (dialog) => void dialog.accept(to));
  await page.getByRole("listitem").filter({ hasText: title }).getByRole("button", { name: "Rename" }).click();
  await page.getByLabel(to).waitFor();
}

async function screenshot(page: Page, name: string): Promise<void> {
  const folder = process.env.KNOT_SCREENSHOTS;
  if (folder !== undefined) await page.screenshot({ path: join(folder, `todo-${name}.png`) });
}

/** Two users edit one list offline, reload, and return through different servers while the first one is dead. */
async function workOffline(terminal: Terminal, servers: string[], cat: Page, dan: Page): Promise<void> {
  const pending = (page: Page) => page.getByText("pending").filter({ visible: true });
  await Promise.all([logIn(cat, "cat", PASSWORDS.ann, "Sign up"), logIn(dan, "dan", PASSWORDS.bob, "Sign up")]);
  await dan.getByText("Connected to").waitFor();
  for (const title of ["Bread", "Tea", "Soap"]) await add(cat, title);
  await share(cat, "dan");
  await shows(dan, "Bread", "Tea", "Soap");
  await pending(cat).first().waitFor({ state: "detached" });
  await terminal.type("knot wait --in-sync --servers 3");

  for (const page of [cat, dan]) {
    await page.evaluate(async () => {
      await navigator.serviceWorker.ready;
      while (!(await caches.match(location.href))) await new Promise(requestAnimationFrame);
    });
    await page.context().setOffline(true);
  }
  // The emulation may spare the service worker, so the web server really stops. "Clean up" needs some process to kill.
  await terminal.type("kill $site; sleep 600 & site=$!");

  await rename(cat, "Bread", "Rye bread");
  await rename(cat, "Tea", "Mint tea");
  await rename(cat, "Mint tea", "Green tea");
  await add(cat, "Jam");
  await cat.getByLabel("Jam").click();
  await dan.getByLabel("Bread").click();
  await rename(dan, "Tea", "Black tea");
  await dan.getByRole("listitem").filter({ hasText: "Soap" }).getByRole("button", { name: "Delete" }).click();
  await shows(dan, "Bread ✓", "Black tea");

  const question = new Promise((resolve) => {
    cat.once("dialog", (dialog) => void dialog.dismiss().then(() => resolve(dialog.message())));
  });
  await cat.getByRole("button", { name: "Log out" }).click();
  assert.match(String(await question), /Unsent items: 3/);

  await Promise.all([cat.reload(), dan.reload()]);
  await Promise.all([shows(cat, "Rye bread", "Green tea", "Soap", "Jam ✓"), shows(dan, "Bread ✓", "Black tea")]);
  assert.deepEqual([await pending(cat).count(), await pending(dan).count()], [3, 2]);
  await screenshot(cat, "offline");

  await dan.route(`${String(servers[1])}/**`, (route) => route.abort());
  await terminal.type("kill -9 $(cat knot-demo/knot1/data/knot.lock)");
  await Promise.all([cat, dan].map((page) => page.context().setOffline(false)));
  for (const [index, page] of [cat, dan].entries()) {
    await page.getByText(`Connected to ${String(servers[index + 1])}`).waitFor();
    await pending(page).first().waitFor({ state: "detached" });
    await page.locator(".conflict:visible", { hasText: "Green tea" }).waitFor();
    const choices = await page.locator(".conflict:visible button").allInnerTexts();
    assert.deepEqual(choices.toSorted(), ["Black tea", "Green tea"]);
    await shows(page, "Rye bread ✓", String(choices[0]), "Jam ✓");
    assert.deepEqual(await page.locator("#problem, #refused").allTextContents(), ["", ""]);
  }
  await screenshot(dan, "conflict");

  // Keeping the winner changes no value, and must still resolve the conflict.
  await dan.locator(".conflict:visible button").first().click();
  await cat.locator(".conflict:visible").waitFor({ state: "detached" });
  await terminal.type("knot server --config knot-demo/knot1/knot.toml > knot-demo/knot1/log 2>&1 &");
  await terminal.type("knot wait --in-sync --servers 3");
}

test("the excerpts of docs/develop/tutorial.md are lines of the page", () => {
  const trim = (code: string) => code.replace(/^ +/gm, "");
  const app = trim(readFileSync(join(SOURCE, "examples/todo/app.js"), "utf8"));
  for (const { language, code } of snippets("develop/tutorial.md"))
    assert.ok(language === "sh" || app.includes(trim(code)), code);
});

test(
  "the tutorial leads to a page on which visitors sign up and share, and that survives a killed server and works offline",
  { timeout: 2 * DEADLINE_MS },
  async (t) => {
    const root = clone();
    const terminal = new Terminal(root, await freePort());
    t.after(() => terminal.close());
    await terminal.run("Start three servers");
    await terminal.run("Start three servers");
    await terminal.run("Create the role");
    await terminal.run("Serve the page");
    const servers = JSON.parse(readFileSync(join(root, "knot-demo/site/servers.json"), "utf8")) as string[];
    const url = `http://127.0.0.1:${terminal.port}/`;
    // A reader takes longer to open the page than the web server takes to start.
    await terminal.type(`curl -sSf -o /dev/null --noproxy '*' --retry 90 --retry-delay 1 --retry-connrefused ${url}`);

    const browser = await launch();
    t.after(() => browser.close());
    const problems: Error[] = [];
    const tab = () => visit(browser, url, problems);
    const [ann, annToo, bob] = await Promise.all([tab(), tab(), tab()]);
    await logIn(bob, "bob", "not the password");
    await bob.getByRole("alert").getByText("wrong name or password").waitFor();
    await Promise.all([logIn(ann, "ann", PASSWORDS.ann, "Sign up"), logIn(bob, "bob", PASSWORDS.bob, "Sign up")]);
    await add(ann, "Buy milk");
    await logIn(annToo, "ann", PASSWORDS.ann);
    await add(ann, MARKUP);
    await add(bob, "Pay rent");
    await Promise.all([shows(annToo, "Buy milk", MARKUP), shows(bob, "Pay rent")]);
    assert.equal(await annToo.locator("li img, li b").count(), 0);
    const keys = (listed: string) => listed.match(/\b[0-9a-f]{32}:\S+/g) ?? [];
    const before = keys(await terminal.run("Serve the page"));
    assert.equal(before.length, 3);

    // The servers keep the users apart, not the page.
    const asBob = new Client({ servers });
    const { userId } = await asBob.login("bob", PASSWORDS.bob);
    const foreign = before.find((key) => !key.startsWith(userId)) ?? "";
    await assert.rejects(asBob.collection("todos").get(foreign), { kind: "forbidden" });
    await assert.rejects(asBob.collection("todos").delete(foreign), { kind: "forbidden" });

    // Items sort by their owner's id.
    const isAnnFirst = foreign < userId;
    const both = (anns: string[], bobs: string[]) => (isAnnFirst ? [...anns, ...bobs] : [...bobs, ...anns]);
    await share(ann, "bob");
    await shows(bob, ...both(["Buy milk", MARKUP], ["Pay rent"]));
    await bob.getByText("Shared by ann").waitFor();

    // A page shows an item before a second server has confirmed it.
    await terminal.type("knot wait --in-sync --servers 3");
    await terminal.run("Kill a server");
    await ann.getByRole("listitem").filter({ hasText: "eggs" }).getByRole("button", { name: "Delete" }).click();
    await bob.getByLabel("Buy milk").click();
    await add(bob, "Call Ann");
    await shows(bob, ...both(["Buy milk ✓"], ["Pay rent", "Call Ann"]));
    await shows(ann, "Buy milk ✓");
    await ann.getByRole("button", { name: "Take back" }).click();
    await Promise.all([shows(ann, "Buy milk ✓"), shows(annToo, "Buy milk ✓"), shows(bob, "Pay rent", "Call Ann")]);
    await ann.reload();
    await shows(ann, "Buy milk ✓");
    for (const page of [ann, annToo, bob]) {
      await page.getByText("Connected to").waitFor();
      assert.ok(servers.slice(1).includes((await page.getByRole("status").innerText()).replace("Connected to ", "")));
      assert.equal(await page.locator("#problem").textContent(), "");
    }
    await share(bob, "ann");
    await shows(ann, ...both(["Buy milk ✓"], ["Pay rent", "Call Ann"]));
    await ann.getByRole("button", { name: "Decline" }).click();
    await shows(ann, "Buy milk ✓");
    const after = keys(await terminal.run("Kill a server"));
    assert.deepEqual([after.length, after.filter((key) => before.includes(key)).length], [3, 2]);

    // A large share leaves its receiver their own items, also after a reload.
    await share(bob, "ann");
    await shows(ann, ...both(["Buy milk ✓"], ["Pay rent", "Call Ann"]));
    const flood = `${String(await bob.evaluate(() => sessionStorage.getItem("user")))}:flood`;
    const records = `jq -nc 'range(2001) | {key: "${flood}\\(.)", value: {title: {toString: 1}}}'`;
    await terminal.type(`${records} > flood.jsonl; knot doc import flood.jsonl --collection todos`);
    await ann.getByText("too long to show").waitFor();
    await ann.reload();
    await shows(ann, "Buy milk ✓");
    await ann.getByRole("button", { name: "Decline" }).click();
    await ann.getByText("too long to show").waitFor({ state: "hidden" });
    await bob.close();
    await terminal.type(`knot doc delete todos --prefix ${flood} --yes`);

    // The next user of a tab sees nothing of the last, and a blocked user's list disappears.
    await ann.getByRole("button", { name: "Log out" }).click();
    await logIn(ann, "bob", PASSWORDS.bob);
    await shows(ann, "Pay rent", "Call Ann");
    await terminal.type("knot user update ann --active false");
    await annToo.getByRole("button", { name: "Log in" }).waitFor();
    await shows(annToo);

    await Promise.all([ann.close(), annToo.close()]);
    await workOffline(terminal, servers, await tab(), await tab());

    await terminal.run("Clean up");
    assert.deepEqual([terminal.remaining, problems], [[], []]);
  },
);
