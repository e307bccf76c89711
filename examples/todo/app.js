// A to-do list for several users, with no backend but knot. docs/develop/tutorial.md explains it.

import { Client, KnotError } from "./dist/index.js";

/** @typedef {{ title: string, done: boolean }} Todo */
/** @typedef {import("./dist/index.js").Mirror<Todo>} TodoMirror */

/** A write waits for a second server, so that it survives the loss of the first. */
const SAFELY = { replicas: 1 };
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
/** @type {import("./dist/index.js").Collection<Todo>} */
const todos = knot.collection("todos");

const page = {
  login: element("login", HTMLFormElement),
  name: element("name", HTMLInputElement),
  password: element("password", HTMLInputElement),
  signUp: element("sign-up", HTMLButtonElement),
  app: element("app", HTMLElement),
  add: element("add", HTMLFormElement),
  title: element("title", HTMLInputElement),
  items: element("items", HTMLUListElement),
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
/** The names of the users who share their lists with this one, by id. */
const givers = /** @type {Map<string, string>} */ (new Map());
/** @type {TodoMirror | undefined} */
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
    await todos.put(key, { title, done: false }, SAFELY).catch((/** @type {unknown} */ error) => {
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
  forgetSession();
  void attempt(() => knot.logout());
});

// After a reload, the page still reads its own writes on any server.
addEventListener("pagehide", () => sessionStorage.setItem("causal", knot.shortCausalToken()));

await attempt(() => (sessionStorage.getItem("token") === null ? undefined : follow()));

/** Follows all items. If the shared ones are too many, it follows only the user's own, who can then decline a share. */
async function follow() {
  const opened = await todos.mirror({}, { documentsMax: ITEMS_MAX }).catch((/** @type {unknown} */ error) => {
    if (!isTooLarge(error)) throw error;
  });
  page.crowded.hidden = opened !== undefined;
  show(opened ?? (await todos.mirror({ prefix: `${sessionStorage.getItem("user") ?? ""}:` })));
  await loadShares();
}

/** @param {TodoMirror} opened */
function show(opened) {
  mirror?.close();
  mirror = opened;
  mirror.subscribe(() => (isTooLarge(opened.error) ? void attempt(follow) : render()));
}

/** @param {unknown} error */
function isTooLarge(error) {
  return error instanceof KnotError && error.kind === "too-large";
}

/** @param {string} id */
async function revokeShare(id) {
  await knot.revokeShare(id).finally(loadShares);
  if (!page.crowded.hidden) await follow();
}

async function loadShares() {
  const user = sessionStorage.getItem("user");
  const { given, received } = await knot.shares();
  // Someone else may have logged in meanwhile.
  if (user !== sessionStorage.getItem("user")) return;
  for (const { giver } of received) givers.set(giver.id, giver.name);
  page.shares.replaceChildren(
    ...given.map(({ id, user, group }) => createShareRow(id, `Shared with ${(user ?? group)?.name ?? ""}`, "Take back")),
    ...received.map(({ id, giver }) => createShareRow(id, `Shared by ${giver.name}`, "Decline")),
  );
}

/**
 * The name of the friend who owns this key. It is empty for the user's own items.
 * @param {string} key
 */
function friendOf(key) {
  const [owner = ""] = key.split(":");
  if (owner !== sessionStorage.getItem("user") && !givers.has(owner)) {
    givers.set(owner, "a friend");
    void loadShares().then(render, report);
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
  const error = mirror?.error;
  // A smaller mirror is about to replace this one.
  if (isTooLarge(error)) return;
  if (mirror?.state === "ended") forgetSession();
  if (error instanceof KnotError && error.kind !== "unavailable") report(error);
  page.login.hidden = mirror !== undefined;
  page.app.hidden = mirror === undefined;
  page.status.textContent = mirror?.state === "live" ? `Connected to ${mirror.server}` : "Reconnecting…";

  for (const [key, { item }] of rows) {
    if (mirror?.get(key)) continue;
    item.remove();
    rows.delete(key);
  }
  const sorted = [...(mirror ?? [])].sort(([one], [other]) => (one < other ? -1 : 1));
  for (const [index, [key, todo]] of sorted.entries()) {
    const row = rows.get(key) ?? createRow(key);
    rows.set(key, row);
    // Never innerHTML: the title is a user's text. A stranger's title need not even be a string.
    row.title.textContent = typeof todo.title === "string" ? todo.title : "";
    row.done.checked = todo.done;
    row.friend.textContent = friendOf(key);
    const present = page.items.children.item(index);
    if (present !== row.item) page.items.insertBefore(row.item, present);
  }
}

/** @param {string} key */
function createRow(key) {
  const item = document.createElement("li");
  const label = item.appendChild(document.createElement("label"));
  const done = label.appendChild(Object.assign(document.createElement("input"), { type: "checkbox" }));
  const title = label.appendChild(document.createElement("span"));
  const friend = item.appendChild(document.createElement("small"));
  const remove = item.appendChild(Object.assign(document.createElement("button"), { textContent: "Delete" }));
  done.addEventListener("change", () => void attempt(() => todos.merge(key, { done: done.checked }, SAFELY)));
  remove.addEventListener("click", () => void attempt(() => todos.delete(key, SAFELY)));
  return { item, done, title, friend };
}

/**
 * @param {string} id
 * @param {string} text
 * @param {string} action
 */
function createShareRow(id, text, action) {
  const item = Object.assign(document.createElement("li"), { textContent: text });
  const revoke = item.appendChild(Object.assign(document.createElement("button"), { textContent: action }));
  revoke.addEventListener("click", () => void attempt(() => revokeShare(id)));
  return item;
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
