import { Client, field, quote, type Selection } from "knot-client";
import { collect, createUser, equal, EVERYWHERE, fails, fill, PASSWORD, readUntil, type Scenarios } from "./rig.js";

const AWKWARD = [
  ...["", " ", "true", "null", "12e3", "a,b", "(x)", "{y}", '"', '"),done.eq.(true', "*", "a*", "\\", "\\*"],
  ...["a+b c", "%41", "&limit=1", "#?", "\n", "é😀", "in", "a.b"],
];

export const documents: Scenarios = {
  "a document is written, read, edited and deleted": async ({ docs, urls }) => {
    const users = docs(...urls);
    equal(await users.get("ann"), undefined);
    const { etag, ...created } = await users.put("ann", { name: "Ann", city: "Perth", tags: [] }, EVERYWHERE);
    equal(created, { created: true, changed: true, heldBy: 2, replicated: true });
    equal((await users.get("ann"))?.etag, etag);
    await users.merge("ann", { name: "Anne", city: null });
    await users.patch("ann", [{ op: "add", path: "/tags/-", value: "x" }]);
    await users.increment("ann", "/visits", 2);
    equal((await users.get("ann"))?.value, { name: "Anne", tags: ["x"], visits: 2 });
    await fails("conflict", () => users.patch("ann", [{ op: "test", path: "/name", value: "Bob" }]));
    await users.delete("ann");
    equal(await users.get("ann"), undefined);
    await fails("deleted", () => users.delete("ann"));
    await fails("not-found", () => users.delete("bob"));
    equal((await users.put("bob", {}, { replicas: 3, replicasTimeoutMs: 1 })).replicated, false);
  },

  "a conditional write needs the current etag": async ({ docs, urls }) => {
    const users = docs(...urls);
    await fails("precondition-failed", () => users.put("ann", {}, { ifMatch: "*" }));
    const first = await users.put("ann", { n: 1 }, { ifAbsent: true });
    await fails("precondition-failed", () => users.put("ann", {}, { ifAbsent: true }));
    const second = await users.merge("ann", { n: 2 }, { ifMatch: first.etag });
    equal(
      (await fails("precondition-failed", () => users.delete("ann", { ifMatch: first.etag }))).body?.etag,
      second.etag,
    );
    await fails("invalid", () => users.delete("ann", { ifMatch: "" }));
    await users.delete("ann", { ifMatch: `W/"${second.etag}"` });
  },

  "any legal key names its own document": async ({ docs, urls }) => {
    const things = docs(...urls);
    const keys = ["a/b", "a/history", "../x", "%2e%2e", "a?b#c", "a b+c", "é😀", "__proto__", "a\\b"].sort();
    for (const key of keys) await things.put(key, { key });
    for (const key of keys) equal((await things.get(key))?.value, { key });
    equal((await collect(things.list({ keys }))).map(({ key }) => key).sort(), keys);
  },

  "bad input fails before any request": async ({ control, client, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    const things = docs(proxy);
    for (const key of ["", ".", "..", "\ud800"]) await fails("invalid", () => things.delete(key));
    await fails("invalid", () => things.put("a", {}, { idempotencyKey: "a\nb" }));
    await fails("invalid", () => things.mirror({}, { documentsMax: 0 }));
    await fails("invalid", () => client([proxy]).collection(".."));
    await fails("invalid", () => client([proxy]).call("GET", "api/ping"));
    for (const value of [NaN, undefined, {}, ["a"]]) await fails("invalid", () => quote(value as never));
    for (const servers of [[], ["localhost:1"], [`${proxy}/api`], [proxy.replace("//", "//ann:secret@")]]) {
      equal((await fails("invalid", () => client(servers))).message.includes("secret"), false);
    }
    await fails("invalid", () => client([proxy], { token: "a b" }));
    await fails("invalid-causal-token", () => client([proxy], { causalToken: "a b" }));
    equal(await control.seen(proxy), []);
  },

  "a list selects, sorts, projects, counts and pages": async ({ docs, urls }) => {
    const todos = docs(...urls);
    await Promise.all([1, 2, 3, 4, 5, 6, 7].map((n) => todos.put(`t${n}`, { n, done: n > 5, tags: [n % 2] })));
    const query = { where: field("done").eq(false), order: "n.desc", fields: "n", limit: 2 };
    const { data, count, next } = await todos.page({ ...query, count: true });
    equal([data.map(({ value }) => value), count], [[{ n: 5 }, { n: 4 }], 5]);
    equal(
      (await collect(todos.list({ ...query, after: next ?? "" }))).map(({ key }) => key),
      ["t3", "t2", "t1"],
    );
    const n = field("n");
    const counts: [Selection, number][] = [
      [{}, 7],
      [{ prefix: "t1" }, 1],
      [{ keys: ["t1", "t2", "absent"] }, 2],
      [{ keys: [] }, 0],
      [{ where: [n.gt(1), n.lte(4), n.neq(3)] }, 2],
      [{ where: [n.gte(2), n.not.lt(6)] }, 2],
      [{ where: n.eq("1") }, 0],
      [{ where: n.in([]) }, 0],
      [{ where: [field("tags").cs([1]), field("tags", 0).eq(1)] }, 4],
      [{ where: [field("due").is("missing"), field("due").is(null), field("done").is(true)] }, 2],
    ];
    for (const [selection, expected] of counts) equal([selection, await todos.count(selection)], [selection, expected]);
    equal((await fails("invalid", () => todos.page({ where: "n.eqq.1" }))).message.includes("character 3"), true);
  },

  "a user's text stays text in a condition": async ({ docs, urls }) => {
    const notes = docs(...urls);
    await Promise.all(AWKWARD.map((text, index) => notes.put(String(index), { text, by: { [text]: 1 } })));
    const found = async (where: string) => (await collect(notes.list({ where }))).map(({ value }) => value.text).sort();
    for (const text of AWKWARD) {
      equal(await found(field("text").eq(text)), [text]);
      equal(await found(field("text").in([text, "other"])), [text]);
      equal(await found(field("by", text).eq(1)), [text]);
      equal(await found(field("text").includes(text)), AWKWARD.filter((other) => other.includes(text)).sort());
      equal(await found(field("text").startsWith(text)), AWKWARD.filter((other) => other.startsWith(text)).sort());
    }
  },

  "a zone's documents come from a server of that zone": async ({ docs, urls, signal }) => {
    const global = docs(...urls);
    await global.put("a", { where: "everywhere" }, EVERYWHERE);
    await global.inZone("us").put("a", { where: "us" });
    equal(
      [
        ...(await docs(...urls)
          .inZone("us")
          .mirror({}, { signal })),
      ],
      [["a", { where: "us" }]],
    );
    equal([...(await docs(urls[2]).mirror({}, { signal }))], [["a", { where: "everywhere" }]]);
    await fails("wrong-zone", () => docs(urls[0]).inZone("us").get("a"));
    await fails("wrong-zone", () => docs(urls[0]).inZone("us").mirror());
  },

  "a schema and a quota name what they refuse": async (rig) => {
    const { knot, admin, role } = await createUser(rig, rig.urls);
    const [all, own] = [admin.collection(rig.name), knot.collection(rig.name)];
    const grants = [{ collection: rig.name, access: "write", max_documents: 1 }];
    await admin.call("PUT", `/api/roles/${role}`, { permissions: [], grants });
    await all.put("a", {});
    await all.setSchema({ required: ["n"] });
    equal(await all.schema(), { required: ["n"] });
    const keys = (await collect(all.invalid())).map(({ key }) => key);
    equal(keys, ["a"]);
    knot.importCausalToken(admin.causalToken());
    await knot.login(rig.name, PASSWORD);
    equal((await fails("unprocessable", () => own.put("b", {}))).body?.field, "/n");
    equal((await fails("conflict", () => own.put("b", { n: 1 }))).body?.quota, "documents");
    const quotas = await knot.quotas();
    // The user's logins count as history, and a server may not have heard of the last one yet.
    const historyBytes = quotas[0]?.historyBytes;
    equal(typeof historyBytes, "number");
    const limits = { maxDocuments: 1, maxHistoryBytes: 10_000_000 };
    equal(quotas, [{ collection: rig.name, prefix: "", documents: 1, bytes: 3, historyBytes, ...limits }]);
    await all.setSchema(null);
    equal(await all.schema(), undefined);
  },

  "a login works on every server until the logout": async (rig) => {
    const { knot } = await createUser(rig, [await rig.control.proxy(...rig.urls)]);
    await fails("unauthenticated", () => knot.collection(rig.name).get("a"));
    equal((await fails("unauthenticated", () => knot.login(rig.name, "wrong password"))).body?.auth, "wrong_password");
    const { token, userId } = await knot.login(rig.name, PASSWORD);
    for (const key of ["a", "b", "c"]) await knot.collection(rig.name).put(key, {});
    equal((await knot.call<{ user: { user_id: string } }>("GET", "/api/users/whoami")).user.user_id, userId);
    await fails("forbidden", () => knot.call("GET", "/api/audit-logs"));
    await knot.logout();
    const later = new Client({ servers: [rig.urls[2]], token, causalToken: knot.causalToken() });
    await fails("unauthenticated", () => later.collection(rig.name).get("a"));
    await later.logout();
  },

  "more calls than the limit wait for their turn": async ({ docs, urls }) => {
    const things = docs(urls[0]);
    const cancel = new AbortController();
    const written = fill(things, 140);
    const waiting = things.put("cancelled", {}, { signal: cancel.signal }).catch((reason: unknown) => reason);
    cancel.abort("enough");
    equal(await waiting, "enough");
    const keys = await written;
    equal(
      (await collect(things.list())).map(({ key }) => key),
      keys,
    );
  },

  "a response that is not knot's is an error, and no missing document": async ({ control, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    const things = docs(proxy);
    await control.fault(proxy, { answer: { status: 404, body: "<h1>Not Found</h1>" } });
    await fails("not-found", () => things.get("a"));
    await control.fault(proxy, { answer: { status: 200, type: "text/html", body: "<h1>Welcome</h1>" } });
    await fails("decode", () => things.get("a"));
    await fails("decode", () => things.mirror());
    await fails("outcome-unknown", () => things.put("a", {}));
    await control.fault(proxy, { answer: { status: 200, body: '{"data": [], "next": "a"}' } });
    await fails("decode", () => collect(things.list()));
    await control.fault(proxy, { answer: { status: 200, body: '{"data": [], "next": null, "damaged": ["a"]}' } });
    await fails("damaged", () => collect(things.list()));
  },

  "an import takes only text, and fails if the server stops early": async ({ control, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    await fails("invalid", () => docs(proxy).importText([{ key: "a" }] as never));
    const summary = { done: false, created: 1, failed: 0, warnings: [], error: "the server is stopping" };
    await control.fault(proxy, { answer: { status: 200, body: JSON.stringify(summary) } });
    await fails("outcome-unknown", () => docs(proxy).importText("key\na\nb\n"));
  },

  "a document with a ttl expires": async ({ docs, urls, signal }) => {
    const services = docs(...urls);
    const feed = await services.changes({ since: "now" }, { signal });
    await services.put("kept", {}, { ttl: "1h" });
    await services.put("put", {}, { ttl: "1s" });
    await services.merge("merged", {}, { ttl: "1s" });
    const events = await readUntil(feed, "delete put");
    if (!events.includes("delete merged")) await readUntil(feed, "delete merged");
    equal(
      (await collect(services.list())).map(({ key }) => key),
      ["kept"],
    );
    await fails("invalid", () => services.put("a", {}, { ttl: "soon" }));
    const window = { initialTtl: "1h", recreate: true };
    equal((await services.increment("put", "/n", 2, window)).total, 2);
    equal((await services.increment("put", "/n", 3, window)).total, 5);
    equal(await services.count({ conflicts: true }), 0);
  },
};
