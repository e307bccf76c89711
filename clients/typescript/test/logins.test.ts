/** Single sign-on and second factors, in Chromium. Each request to `front` goes to the server that the test chooses. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import { resolve } from "node:path";
import { after, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import jsqr from "jsqr";
import { Client, type KnotError, type SignOn } from "knot-client";
import type { Page } from "playwright-core";
import { launch } from "./support/chromium.js";
import { DEADLINE_MS, ENVIRONMENT, freePort, KNOT, Servers } from "./support/cluster.js";
import { IdentityProvider } from "./support/provider.js";
import { Proxy } from "./support/proxy.js";
import { origin, site } from "./support/site.js";

interface User {
  user_id: string;
  username: string;
  email: string;
  roles: string[];
  groups: string[];
}

const PASSWORD = "correct horse battery";
const APPLICATION = `${origin}/app`;
const balancer = new Proxy([], () => Promise.resolve());
const front = await balancer.listen();
const provider = new IdentityProvider([`${front}/login/sso/callback`]);
await provider.listen();
const variables = {
  KNOT_OIDC_ISSUER: provider.issuer,
  KNOT_OIDC_CLIENT_ID: "knot",
  KNOT_OIDC_CLIENT_SECRET: IdentityProvider.SECRET,
  KNOT_OIDC_URL: front,
  KNOT_OIDC_ROLES: "staff=Staff,ops=Ops,audit=Audit",
  KNOT_OIDC_GROUPS: "staff=web",
  KNOT_OIDC_APPLICATIONS: APPLICATION,
  KNOT_ACCOUNTS_SELF_DELETION: "true",
};
const servers = await Servers.start({ origins: [origin], variables });
const [au, gb, us] = servers.urls as [string, string, string];
const [browser, admin] = [await launch(), new Client({ servers: [au], token: servers.token })];
const createRole = async (role: object) => (await admin.call<{ role_id: string }>("POST", "/api/roles", role)).role_id;
const staff = await createRole({ name: "Staff", permissions: [1001, 1002, 1003] });
const audit = await createRole({ name: "Audit", permissions: [9] });
const ops = await createRole({ name: "Ops", second_factor: true });
await admin.call("POST", "/api/groups", { name: "web" });
await admin.call("POST", "/api/users", { username: "ann", email: "ann@example.org", password: PASSWORD });
balancer.upstreams = [au];
await servers.revive([0, 1, 2]);

after(async () => {
  for (const part of [balancer, provider]) part.close();
  site.close().closeAllConnections();
  await Promise.all([browser.close(), servers.stop()]);
});

async function until<T>(what: string, probe: () => T | undefined | Promise<T | undefined>): Promise<T> {
  for (const end = Date.now() + DEADLINE_MS / 3; Date.now() < end; ) {
    const found = await probe();
    if (found) return found;
    await setTimeout(50);
  }
  throw new Error(`timed out: ${what}`);
}

async function visit(url: string): Promise<Page> {
  const page = await browser.newPage();
  page.setDefaultTimeout(DEADLINE_MS / 3);
  await page.goto(url);
  return page;
}

const click = (page: Page, name: string) => page.locator("a, button").getByText(name, { exact: true }).click();
const whoami = async (client: Client) => (await client.call<{ user: User }>("GET", "/api/users/whoami")).user;
const refusedFor = (auth: string) => (error: KnotError) => error.body?.auth === auth;

async function logInAtProvider(page: Page, subject: string): Promise<void> {
  await page.locator("[name=login]").fill(subject);
  await page.locator("[name=password]").fill("any");
  await click(page, "Sign-in");
  await click(page, "Continue");
  await page.waitForURL((url) => url.origin !== provider.issuer);
}

/** Returns a login that only `finishSignOn` is missing from. */
async function confirm(server: string, subject: string, claims: Record<string, unknown>): Promise<[SignOn, string]> {
  provider.users.set(subject, { preferred_username: subject, ...claims });
  const begun = await new Client({ servers: [server] }).beginSignOn(APPLICATION);
  const page = await visit(begun.url);
  await logInAtProvider(page, subject);
  await page.close();
  return [begun, page.url()];
}

async function signOn(server: string, subject: string, claims: Record<string, unknown>): Promise<Client> {
  const client = new Client({ servers: [server] });
  await client.finishSignOn(...(await confirm(server, subject, claims)));
  return client;
}

/** Starts `knot` in `home`. */
function command(home: string, line: string, more = {}) {
  const env = { ...ENVIRONMENT, HOME: home, XDG_CONFIG_HOME: home, ...more };
  const child = spawn(KNOT, line.split(" "), { cwd: home, env });
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text: Buffer) => (output += text.toString()));
  after(() => child.kill("SIGKILL"));
  return {
    input: child.stdin,
    ended: once(child, "close").then(() => output),
    printed: (pattern: RegExp) => until(`${line} prints ${pattern.source}`, () => pattern.exec(output)?.[0]),
  };
}

/** RFC 6238, for the period that is `ahead` of the present one. */
function totp(key: string, ahead = 0): string {
  const bits = key.replace(/./g, (c) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567".indexOf(c).toString(2).padStart(5, "0"));
  const bytes = (value: bigint, count: number) => Buffer.from(value.toString(16).padStart(2 * count, "0"), "hex");
  const step = bytes(BigInt(Math.floor(Date.now() / 30_000) + ahead), 8);
  const tag = createHmac("sha1", bytes(BigInt(`0b${bits}`), 20))
    .update(step)
    .digest();
  return String((tag.readUInt32BE(tag.readUInt8(19) & 15) & 0x7fffffff) % 1e6).padStart(6, "0");
}

/** Reads the QR code as a camera would. */
async function scan(page: Page): Promise<URL> {
  const pixels = await page.locator("[role=img] path:last-child").evaluate((path) => {
    const canvas = new OffscreenCanvas(300, 300).getContext("2d");
    canvas?.fill(new Path2D(path.getAttribute("d") ?? ""));
    return (
      canvas
        ?.getImageData(0, 0, 300, 300)
        .data.filter((_, at) => at % 4 === 3)
        .join() ?? ""
    );
  });
  const image = Uint8ClampedArray.from(pixels.split(",").flatMap((ink) => Array<number>(4).fill(255 - Number(ink))));
  return new URL(jsqr.default(image, 300, 300)?.data ?? "");
}

test("a login on the pages begins on one server and ends on another, and takes over no account", async () => {
  provider.users.set("1", {
    preferred_username: "ann",
    email: "ann@example.org",
    email_verified: true,
    groups: "staff",
  });
  balancer.upstreams = [us];
  const page = await visit(`${us}/profile`);
  await click(page, "Continue with single sign-on");
  await page.locator("[name=login]").waitFor();
  await servers.kill(2);
  balancer.upstreams = [au, gb];
  await logInAtProvider(page, "1");
  assert.equal(page.url(), `${front}/profile`);
  assert.match(await page.locator("main").innerText(), /^ann-[0-9a-f]{6}\s+Your roles: Staff\./);
  assert.equal(await page.getByLabel("Email").inputValue(), "");
  const callback = balancer.seen.find(({ url }) => url.startsWith("/login/sso/callback"));
  assert.equal((await page.goto(front + String(callback?.url)))?.status(), 401);
  await page.close();
  balancer.upstreams = [au];
  await servers.revive([0, 1, 2]);
});

test("an application on another origin logs in, and a code goes nowhere else and works once", async () => {
  provider.restartWithNewKey();
  const [begun, url] = await confirm(us, "bob", { groups: ["staff"], email: "bob@example.org" });
  const [page, client] = [await visit(url), new Client({ servers: [au] })];
  const finish = async ({ server, begun }: { server: string; begun: SignOn }) => {
    const knot = await import("knot-client");
    return new knot.Client({ servers: [server] }).finishSignOn(begun, location.href);
  };
  const { token } = await page.evaluate(finish, { server: au, begun });
  const { username, email, roles, groups } = await whoami(new Client({ servers: [au], token }));
  assert.deepEqual([username, email, roles, groups.length], ["bob", "", [staff], 1]);
  await assert.rejects(client.finishSignOn(begun, url), refusedFor("wrong_code"));
  const [other, stolen] = await confirm(au, "bob", { groups: ["staff"] });
  await assert.rejects(client.finishSignOn({ ...other, secret: begun.secret }, stolen), refusedFor("wrong_code"));
  for (const target of [`${APPLICATION}/x`, origin, "http://127.0.0.1:1@localhost/"]) {
    await assert.rejects(client.beginSignOn(target), { status: 400 });
    const state = `x.${Buffer.from(target).toString("base64url")}`;
    assert.equal((await fetch(`${au}/login/sso/callback?code=c&state=${state}`, { redirect: "manual" })).status, 400);
  }
});

test("each login sets the roles that claims give, and keeps the others", async () => {
  await assert.rejects(signOn(au, "cat", { groups: ["guests"] }), /no role or group/);
  const cat = await signOn(au, "cat", { groups: ["staff"], email: "cat@example.org", email_verified: true });
  const { user_id, email } = await whoami(cat);
  assert.equal(email, "cat@example.org");
  await admin.call("PUT", `/api/users/${user_id}`, { add_roles: [audit] });
  await assert.rejects(cat.call("PUT", `/api/users/${user_id}`, { password: PASSWORD }), { status: 400 });
  const { token } = await cat.call<{ token: string }>("POST", "/api/tokens", { name: "script" });
  await assert.rejects(signOn(au, "cat", { groups: ["audit", "ops"] }), /second factor/);
  const { roles, groups } = await whoami(cat);
  assert.deepEqual([roles, groups], [[audit], []]);
  await signOn(au, "cat", { groups: ["staff", "audit"] });
  await assert.rejects(signOn(au, "cat", {}), { status: 403 });
  assert.deepEqual((await admin.call<User>("GET", `/api/users/${user_id}`)).roles, [audit]);
  for (const client of [cat, new Client({ servers: [au], token })])
    await assert.rejects(whoami(client), { status: 401 });
  await admin.call("PUT", `/api/users/${user_id}`, { active: false });
  await assert.rejects(signOn(au, "cat", { groups: ["staff"] }), /blocked/);
});

test("a role makes its user scan a QR code, and the next login asks for a code", async () => {
  await admin.call("POST", "/api/users", { username: "eve", password: PASSWORD, roles: [ops] });
  const page = await visit(`${au}/login`);
  const logIn = async () => {
    await page.getByLabel("Email or username").fill("eve");
    await page.getByLabel("Password").fill(PASSWORD);
    await click(page, "Log in");
  };
  await logIn();
  const key = String((await scan(page)).searchParams.get("secret"));
  await page.getByLabel("Password").fill(PASSWORD);
  await page.getByLabel("Code for the new key").fill(totp(key));
  await click(page, "Turn on");
  const recovery = await page.locator("#codes li").last().innerText();
  await click(page, "Continue");
  await click(page, "Log out");
  await logIn();
  await page.getByLabel("Code").fill(totp(key, 1));
  await click(page, "Log in");
  await page.getByTitle("Your profile").waitFor();
  await page.close();

  const enable = command(mkdtempSync(resolve("home-")), `factor enable eve --server ${au}`);
  enable.input.write(`${PASSWORD}\n`);
  enable.input.end(`${totp(await enable.printed(/[A-Z2-7]{32}/))}\n${recovery}\n`);
  assert.match(await enable.ended, /([A-Z2-7-]{19}\n){10}/);
});

test("the client sets up, uses and removes a second factor", async () => {
  const client = new Client({ servers: [au] });
  const { key } = await client.offerFactor("ann");
  const { recoveryCodes } = await client.enrolFactor({ name: "ann", password: PASSWORD, key, code: totp(key) });
  await assert.rejects(client.login("ann", PASSWORD), refusedFor("code_required"));
  await client.login("ann", PASSWORD, { code: totp(key, 1) });
  await client.removeFactor(PASSWORD, String(recoveryCodes[0]));
  await client.login("ann", PASSWORD);
});

/** Creates a user with a password, and an unrelated subject of the same name. Returns the user's id. */
async function createUnlinked(username: string): Promise<string> {
  provider.users.set(username, { preferred_username: "other", groups: ["staff"] });
  return (await admin.call<{ user_id: string }>("POST", "/api/users", { username, password: PASSWORD })).user_id;
}

test("a user links their account on the pages, and another with the command", async () => {
  await createUnlinked("gus");
  const page = await visit(`${front}/login/sso/link`);
  await page.getByLabel("Email or username").fill("gus");
  await page.getByLabel("Password").fill(PASSWORD);
  await click(page, "Continue");
  await click(page, "Continue to single sign-on");
  await logInAtProvider(page, "gus");
  assert.match(await page.locator("main").innerText(), /^gus\s+Your roles: Staff\./);
  await page.close();

  const id = await createUnlinked("hal");
  const login = command(mkdtempSync(resolve("home-")), `login hal --link --password-stdin --json --server ${au}`);
  login.input.write(`${PASSWORD}\n`);
  const tab = await visit(await login.printed(/^http.*\n/m));
  await logInAtProvider(tab, "hal");
  await click(tab, "Log in the command");
  assert.ok((await login.ended).includes(id));
  await tab.close();
});

test("the client ends other logins, links its account and deletes it", async () => {
  const id = await createUnlinked("ida");
  const [client, other] = [new Client({ servers: [au] }), new Client({ servers: [au] })];
  await Promise.all([client.login("ida", PASSWORD), other.login("ida", PASSWORD)]);
  await client.logoutOthers();
  await assert.rejects(whoami(other), { status: 401 });

  const begun = await client.beginSignOn(APPLICATION, { link: { name: "ida", password: PASSWORD } });
  const page = await visit(begun.url);
  await logInAtProvider(page, "ida");
  await page.close();
  assert.equal((await client.finishSignOn(begun, page.url())).userId, id);

  await client.deleteAccount({});
  await assert.rejects(admin.call("GET", `/api/users/${id}`), { status: 404 });
});

test("the client invites a visitor, and revokes an invitation", async () => {
  const [kept, revoked] = [await admin.invite({ note: "fay", roles: [audit], expiresInS: 600 }), await admin.invite()];
  await admin.revokeInvitation(revoked.id);
  const open = (await admin.invitations()).map(({ id, note }) => [id, note]);
  assert.deepEqual(open, [[kept.id, "fay"]]);
  const fay = new Client({ servers: [au] });
  await fay.signUp("fay", PASSWORD, { invitation: kept.code });
  assert.deepEqual((await whoami(fay)).roles, [audit]);
});

test("commands and leaves log in without passwords, and stop when the provider no longer confirms them", async () => {
  const [home, local] = [mkdtempSync(resolve("home-")), { KNOT_LISTEN: `127.0.0.1:${await freePort()}` }];
  provider.users.set("dan", { preferred_username: "dan", groups: ["staff"] });
  const login = command(home, `login --sso --server ${au}`);
  const page = await visit(await login.printed(/^http.*\n/m));
  await logInAtProvider(page, "dan");
  await click(page, "Log in the command");
  assert.match(await login.ended, /run as dan/);
  await page.getByText("You can close this page").waitFor();
  const connect = command(home, `leaf connect ${au} --sso --collection notes`);
  await page.goto(await connect.printed(/^http.*\n/m));
  connect.input.write(`${await page.locator("#code").innerText()}\n`);
  assert.match(await connect.ended, /accepts this leaf for dan/);
  await admin.collection("notes").put("a", { kept: true });
  command(home, "server", { ...local, KNOT_SPACES_RUNTIME: "none" });
  const prints = (line: string, text: string) =>
    until(`${line} prints ${text}`, async () => (await command(home, line, local).ended).includes(text));
  await prints("doc get notes/a", "kept");
  await page.goto(await command(home, "leaf login", local).ended);
  await click(page, "Log in");
  assert.match(await page.getByTitle("Your profile").innerText(), /dan/);
  await page.close();

  await servers.kill(1);
  servers.variables = { ...variables, KNOT_ACCOUNTS_PASSWORDS: "false", KNOT_OIDC_TOKEN_LIFETIME: "1s" };
  await servers.revive([0, 1, 2]);
  await assert.rejects(new Client({ servers: [gb] }).login("ann", PASSWORD), /takes no passwords/);
  assert.doesNotMatch(await (await fetch(`${gb}/login`)).text(), /type="password"/);
  await signOn(gb, "dan", { groups: ["staff"] });
  await prints(`token list --server ${au}`, "authentication required");
  await prints("leaf status", "single sign-on");
  await prints("doc get notes/a", "kept");
  await signOn(au, "dan", { groups: ["staff"] });
  await prints("leaf status --json", '"state":"online"');
});
