// A to-do list for several users, with no backend but knot. docs/develop/tutorial.md explains it.

import { Client, KnotError } from "./dist/index.js";
import { logout, OfflineMirror } from "./dist/offline/index.js";

/** @typedef {{ title: string, done: boolean }} Todo */

/** Any stranger can share a list, so the page limits what it shows. */
const ITEMS_MAX = 2_000;

/** @type {unknown} */
const servers = await (await fetch("servers.json")).json();
const knot = new Client({
  servers: /** @type {string[]} */ (servers),
  token: sessionStorage.getItem("token") ?? undefined,
  causalToken: sessionStorage.getItem("causal") ?? undefined,
  timeoutMs: 10_000,
});

const page = {
  login: element("login", HTMLFormElement),
  name: element("name", HTMLInputElement),
  password: element("password", HTMLInputElement),
  signUp: element("sign-up", HTMLButtonElement),
  app: element("app", HTMLElement),
  add: element("add", HTMLFormElement),
  title: element("title", HTMLInputElement),
  items: element("items", HTMLUListElement),
  refused: element("refused", HTMLUListElement),
  share: element("share", HTMLFormElement),
  friend: element("friend", HTMLInputElement),
  shares: element("shares", HTMLUListElement),
  crowded: element("crowded", HTMLElement),
  status: element("status", HTMLElement),
  logout: element("logout", HTMLButtonElement),
  problem: element("problem", HTMLElement),
};
/** The rows on the page, by key. A row is kept across renders, so that it keeps the focus. */
const rows = /** @type {Map<string, ReturnType<typeof createRow>>} */ (new Map());
/** The names of the owners of the lists shared with this user, by id. */
const givers = /** @type {Map<string, string>} */ (new Map());
/** @type {OfflineMirror<Todo> | undefined} */
let mirror;

page.login.addEventListener("submit", (event) => {
  event.preventDefault();
  void attempt(async () => {
    const [name, password] = [page.name.value, page.password.value];
    const isNew = event.submitter === page.signUp;
    const { token, userId } = await (isNew ? knot.signUp(name, password) : knot.login(name, password));
    sessionStorage.setItem("token", token);
    sessionStorage.setItem("user", userId);
    page.login.reset();
    await follow();
  });
});

page.add.addEventListener("submit", (event) => {
  event.preventDefault();
  const title = page.title.value;
  page.add.reset();
  void attempt(async () => {
    // The grant allows only keys that begin with the user's id. The time sorts the list.
    const key = `${sessionStorage.getItem("user") ?? ""}:${Date.now()}-${crypto.randomUUID()}`;
    await mirror?.put(key, { title, done: false }).catch((/** @type {unknown} */ error) => {
      page.title.value ||= title;
      throw error;
    });
  });
});

page.share.addEventListener("submit", (event) => {
  event.preventDefault();
  void attempt(async () => {
    await knot.share({ user: page.friend.value, collection: "todos", prefix: "{user_id}:", access: "write" });
    page.share.reset();
    await loadShares();
  });
});

page.logout.addEventListener("click", () => {
  void attempt(async () => {
    const userId = sessionStorage.getItem("user") ?? "";
    const unsent = await logout(knot, userId);
    if (unsent.length > 0 && confirm(`Unsent items: ${unsent.length}. Discard their changes, and log out?`)) {
      await logout(knot, userId, { discardUnsent: true });
    }
  });
});

// After a reload, the page still reads its own writes on any server.
addEventListener("pagehide", () => sessionStorage.setItem("causal", knot.shortCausalToken()));

await attempt(() => (sessionStorage.getItem("token") === null ? undefined : follow()));
// Offline, this fails, and the files of the last visit stay.
await cacheFiles().catch(console.warn);

/** Lets the page load without a connection. */
async function cacheFiles() {
  // The Content-Security-Policy demands that a policy vouches for the worker's URL.
  const rules = { createScriptURL: (/** @type {string} */ name) => (name === "worker" ? "worker.js" : "") };
  /** @typedef {{ createPolicy: (name: string, given: typeof rules) => typeof rules }} Policies */
  const { trustedTypes } = /** @type {{ trustedTypes?: Policies }} */ (globalThis);
  const policy = trustedTypes?.createPolicy("worker", rules) ?? rules;
  await navigator.serviceWorker.register(policy.createScriptURL("worker"));

  const loaded = performance.getEntriesByType("resource").map(({ name }) => name);
  const files = loaded.filter((url) => url.startsWith(`${location.origin}/`) && /\.(js|json|css)$/.test(url));
  const cache = await caches.open("todo");
  await cache.addAll([location.href, ...new Set(files)]);
}

/** Shows the stored items at once. The mirror connects in the background. */
async function follow() {
  const login = { token: sessionStorage.getItem("token") ?? "", userId: sessionStorage.getItem("user") ?? "" };
  /** @type {import("./dist/index.js").Collection<Todo>} */
  const todos = knot.collection("todos");
  const opened = await OfflineMirror.open(todos, { login, replicas: 1, documentsMax: ITEMS_MAX });
  mirror?.close();
  mirror = opened;

  let wasLive = false;
  opened.subscribe(() => {
    if (opened.state === "live" && !wasLive) refreshShares();
    wasLive = opened.state === "live";
    handleError(opened);
    render();
  });

  // Otherwise, a browser that is short of space may evict unsent writes.
  void navigator.storage.persist();
}

/** @param {OfflineMirror<Todo>} opened */
function handleError(opened) {
  const { error, state } = opened;
  if (state === "ended") forgetSession();

  if (error?.kind === "too-large" && opened.query.prefix === undefined) {
    // The user keeps their own items, and can decline a share.
    opened.select({ prefix: `${sessionStorage.getItem("user") ?? ""}:` }).catch(report);
  } else if (error && !["unavailable", "closed", "too-large"].includes(error.kind)) {
    report(error);
  }
}

/** @param {string} id */
async function revokeShare(id) {
  await knot.revokeShare(id).finally(loadShares);
  await mirror?.select({});
}

/** Offline, the page does without the shares. */
function refreshShares() {
  loadShares().then(render, (/** @type {unknown} */ error) => {
    if (!(error instanceof KnotError) || error.kind !== "unavailable") report(error);
  });
}

async function loadShares() {
  const user = sessionStorage.getItem("user");
  const { given, received } = await knot.shares();
  // Someone else may have logged in meanwhile.
  if (user !== sessionStorage.getItem("user")) return;
  for (const { giver } of received) givers.set(giver.id, giver.name);
  page.shares.replaceChildren(
    ...given.map(({ id, user, group }) =>
      createActionRow(`Shared with ${(user ?? group)?.name ?? ""}`, "Take back", () => revokeShare(id)),
    ),
    ...received.map(({ id, giver }) => createActionRow(`Shared by ${giver.name}`, "Decline", () => revokeShare(id))),
  );
}

/**
 * The name of this key's owner. It is empty for the user's own items.
 * @param {string} key
 */
function friendOf(key) {
  const [owner = ""] = key.split(":");
  if (owner !== sessionStorage.getItem("user") && !givers.has(owner)) {
    givers.set(owner, "a friend");
    refreshShares();
  }
  return givers.get(owner) ?? "";
}

function forgetSession() {
  sessionStorage.clear();
  givers.clear();
  page.shares.replaceChildren();
  mirror?.close();
  mirror = undefined;
  render();
}

/**
 * Runs what the user has asked for, and shows its failure.
 * @param {() => Promise<unknown> | undefined} action
 */
async function attempt(action) {
  page.problem.textContent = "";
  try {
    await action();
  } catch (error) {
    report(error);
  }
  render();
}

/** @param {unknown} error */
function report(error) {
  const kind = error instanceof KnotError ? error.kind : undefined;
  // The only server with one of our writes is gone. Continue without that write.
  if (kind === "behind" || kind === "invalid-causal-token") knot.dropCausalToken();
  if (kind === "unauthenticated") forgetSession();
  page.problem.textContent = error instanceof KnotError ? (error.body?.error ?? error.message) : String(error);
}

function render() {
  page.login.hidden = mirror !== undefined;
  page.app.hidden = mirror === undefined;
  page.crowded.hidden = mirror?.query.prefix === undefined;
  page.status.textContent = mirror?.state === "live" ? `Connected to ${mirror.server}` : "Offline";
  if (mirror?.error?.kind === "too-large") page.status.textContent = "Too many items";

  for (const [key, { item }] of rows) {
    if (mirror?.get(key)) continue;
    item.remove();
    rows.delete(key);
  }
  const sorted = [...(mirror ?? [])].sort(([one], [other]) => (one < other ? -1 : 1));
  for (const [index, [key, todo]] of sorted.entries()) {
    const row = rows.get(key) ?? createRow(key);
    rows.set(key, row);
    // Never innerHTML: the title is a user's text.
    row.title.textContent = textOf(todo.title);
    row.done.checked = todo.done;
    row.friend.textContent = friendOf(key);
    row.pending.hidden = mirror?.status(key) !== "pending";
    renderConflict(key, row.conflict);
    const present = page.items.children.item(index);
    if (present !== row.item) page.items.insertBefore(row.item, present);
  }

  page.refused.replaceChildren();
  for (const { id, value, reason } of mirror?.unsent() ?? []) {
    if (!reason) continue;
    const what = value ? `“${textOf(value.title)}”` : "A deletion";
    const text = `${what} was refused: ${reason.body?.error ?? reason.message}`;
    page.refused.append(createActionRow(text, "Discard", () => mirror?.discard(id)));
  }
}

/**
 * Offers each title that concurrent renames have set.
 * @param {string} key
 * @param {HTMLElement} place
 */
function renderConflict(key, place) {
  const conflict = mirror?.conflicts(key).find(({ pointer }) => pointer === "/title");
  const titles = conflict?.values.map(({ value }) => textOf(value)) ?? [];
  const choices = titles.map((title) => createButton(title, () => mirror?.merge(key, { title })));
  place.hidden = !conflict || mirror?.status(key) === "pending";
  place.replaceChildren("Conflict. Keep:", ...choices);
}

/**
 * A stranger's title need not be a string.
 * @param {unknown} title
 */
function textOf(title) {
  return typeof title === "string" ? title : "";
}

/** @param {string} key */
function createRow(key) {
  const item = document.createElement("li");
  const label = item.appendChild(document.createElement("label"));
  const done = label.appendChild(Object.assign(document.createElement("input"), { type: "checkbox" }));
  const title = label.appendChild(document.createElement("span"));
  const friend = item.appendChild(document.createElement("small"));
  const pending = item.appendChild(Object.assign(document.createElement("small"), { textContent: "pending" }));
  item.append(createButton("Rename", () => rename(key)));
  item.append(createButton("Delete", () => mirror?.delete(key)));
  const conflict = item.appendChild(Object.assign(document.createElement("div"), { className: "conflict" }));
  done.addEventListener("change", () => void attempt(() => mirror?.merge(key, { done: done.checked })));
  return { item, done, title, friend, pending, conflict };
}

/** @param {string} key */
async function rename(key) {
  const title = prompt("New title", textOf(mirror?.get(key)?.title));
  if (title) await mirror?.merge(key, { title });
}

/**
 * @param {string} text
 * @param {string} label
 * @param {() => Promise<unknown> | undefined} action
 */
function createActionRow(text, label, action) {
  const item = document.createElement("li");
  item.append(text, createButton(label, action));
  return item;
}

/**
 * @param {string} label
 * @param {() => Promise<unknown> | undefined} action
 */
function createButton(label, action) {
  const button = Object.assign(document.createElement("button"), { textContent: label });
  button.addEventListener("click", () => void attempt(action));
  return button;
}

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 */
function element(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof type)) throw new Error(`the page has no ${type.name} with the id ${id}`);
  return found;
}
