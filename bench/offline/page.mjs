// The steps of the benchmark, as they run in the page. Each checks its result, and returns a time in milliseconds.

import { Client } from "./client/dist/index.js";
import { OfflineMirror } from "./client/dist/offline/index.js";

/** Ten times PouchDB's default, which saves it requests. */
const BATCHES = { batch_size: 1000 };
/** What a browser opens to one server. */
const CONNECTIONS = 6;

class Knot {
  constructor({ knot, name, origin }) {
    this.login = knot.login;
    this.url = `${knot.url}/api/documents/${name}`;
    this.authorization = `Bearer ${knot.login.token}`;
    this.client = new Client({ servers: [knot.url], token: knot.login.token });
    this.remote = this.client.collection(name);
    // The site answers every call with 404.
    this.unreachable = new Client({ servers: [origin] }).collection(name);
  }

  async fill(documents) {
    const headers = { authorization: this.authorization, "content-type": "application/json" };
    const request = { method: "POST", headers, body: JSON.stringify(documents) };
    await (await fetch(`${this.url}?key=id`, request)).text();
  }

  async open(isOnline) {
    this.mirror = await OfflineMirror.open(isOnline ? this.remote : this.unreachable, { login: this.login });
  }

  download() {
    return this.mirror.until(() => this.mirror.state === "live");
  }

  readAll() {
    return [...this.mirror];
  }

  edit(key, field, value, kind) {
    if (kind === "patch") return this.mirror.patch(key, [{ op: "add", path: `/${field}`, value }]);
    if (kind === "increment") return this.mirror.increment(key, `/${field}`, 1);
    return this.mirror.merge(key, { [field]: value, absent: null });
  }

  editOnServer(key, patch) {
    return this.remote.merge(key, patch);
  }

  send() {
    return this.mirror.until(() => this.mirror.unsent().every(({ reason }) => reason));
  }

  settle() {
    return this.mirror.until(() => this.readAll().every(([key]) => this.mirror.status(key) !== "pending"));
  }

  async readServer() {
    return (await Array.fromAsync(this.remote.list({ limit: 1000 }))).map(({ value }) => value);
  }
}

class Pouch {
  constructor({ couchdb, name }) {
    this.name = name;
    this.url = `${couchdb.url}/${name}`;
    this.authorization = couchdb.authorization;
    this.remote = new globalThis.PouchDB(this.url, { headers: { authorization: couchdb.authorization } });
  }

  fill(documents) {
    return this.remote.bulkDocs(documents.map(({ id, ...fields }) => ({ _id: id, ...fields })));
  }

  async open() {
    this.local = new globalThis.PouchDB(this.name);
    await this.local.info();
  }

  download() {
    return this.local.replicate.from(this.remote, BATCHES);
  }

  async readAll() {
    return (await this.local.allDocs({ include_docs: true })).rows;
  }

  async edit(key, field, value) {
    await this.local.put({ ...(await this.local.get(key)), [field]: value });
  }

  async editOnServer(key, patch) {
    await this.remote.put({ ...(await this.remote.get(key)), ...patch });
  }

  send() {
    return this.local.replicate.to(this.remote, BATCHES);
  }

  /** Advances the checkpoint, so that the next measured push looks only at new edits. */
  settle() {
    return this.send();
  }

  async readServer() {
    return (await this.remote.allDocs({ include_docs: true })).rows.map(({ doc }) => doc);
  }
}

const STEPS = {
  async download(system, { documents }) {
    const create = (_, n) => ({
      id: `k${n}`,
      title: `Item ${n} of a long list`,
      done: false,
      tags: ["home", "soon"],
      n,
    });
    await system.fill(Array.from({ length: documents }, create));
    await system.open(true);
    const ms = await time(() => system.download());
    expect((await system.readAll()).length, documents);
    await system.settle();
    return ms;
  },

  open(system, { documents }) {
    return time(async () => {
      await system.open(false);
      expect((await system.readAll()).length, documents);
    });
  },

  async queue(system, { workload, edits }) {
    const keyOf = (n) => `k${{ spread: n - 1, contended: 0, mixed: 1, counted: 2 }[workload]}`;
    const kindOf = (n) => (n % 2 === 0 && { mixed: "patch", counted: "increment" }[workload]) || "merge";
    await system.open(false);
    if (workload !== "spread") await system.editOnServer(keyOf(1), { done: true });
    return time(async () => {
      for (let n = 1; n <= edits; n++) await system.edit(keyOf(n), workload, n, kindOf(n));
    });
  },

  async send(system, { workload, edits }) {
    await system.open(true);
    const ms = await time(() => system.send());
    await system.settle();

    const sum = (await system.readServer()).reduce((total, value) => total + (value[workload] ?? 0), 0);
    expect(sum, workload === "spread" ? (edits * (edits + 1)) / 2 : edits);
    return ms;
  },

  /** The least that one request for each document costs, without any library or store. */
  fetch({ url, authorization }, { edits }) {
    const request = { method: "PUT", headers: { authorization }, body: "{}" };
    let sent = 0;
    const work = async () => {
      while (sent < edits) expect((await fetch(`${url}/plain${sent++}`, request)).status, 201);
    };
    return time(() => Promise.all(Array.from({ length: CONNECTIONS }, work)));
  },
};

const step = await (await fetch("/step", { method: "POST" })).json();
const result = await STEPS[step.action](step.system === "knot" ? new Knot(step) : new Pouch(step), step).then(
  (ms) => ({ ms }),
  (error) => ({ error: String(error) }),
);
await fetch("/result", { method: "POST", body: JSON.stringify(result) });
location.reload();

async function time(work) {
  const start = performance.now();
  await work();
  return performance.now() - start;
}

function expect(actual, expected) {
  if (actual !== expected) throw new Error(`got ${actual}, expected ${expected}`);
}
