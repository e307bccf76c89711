import assert from "node:assert/strict";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { describe, it } from "node:test";
import { Client } from "knot-client";
import { play } from "./scenarios/all.js";
import { fails } from "./scenarios/rig.js";
import { declareCases } from "./support/cases.js";
import { declareScenarios } from "./support/suite.js";

interface Manifest {
  types: string;
  peerDependencies: object;
  peerDependenciesMeta: object;
}

// These replace the global `fetch`, so they must not run beside the scenarios.
describe("with what Node's fetch reports", () => {
  const things = () => new Client({ servers: ["https://127.0.0.1:1"] }).collection("things");

  it("a write has had no effect only if the error proves that it was not sent", async (t) => {
    const connect = { code: "ETIMEDOUT", syscall: "connect" };
    const certificates = [
      ...["DEPTH_ZERO_SELF_SIGNED_CERT", "UNABLE_TO_VERIFY_LEAF_SIGNATURE", "CERT_HAS_EXPIRED", "INVALID_PURPOSE"],
      "ERR_TLS_CERT_ALTNAME_INVALID",
    ].map((code) => ({ code }));
    const unsent = [connect, { errors: [connect] }, { code: "EAI_FAIL", syscall: "getaddrinfo" }, Error("bad port")];
    const unknown = [{ ...connect, syscall: "read" }, { code: "ERR_SSL_WRONG_VERSION_NUMBER" }, { errors: [] }, null];
    let cause: unknown;
    t.mock.method(globalThis, "fetch", (_: string, { method }: RequestInit) =>
      method === "GET"
        ? Promise.resolve(new Response("", { status: 404 }))
        : Promise.reject(new TypeError("fetch failed", { cause })),
    );
    const write = () => things().delete("a");
    for (cause of certificates) assert.match((await fails("unavailable", write)).message, /certificate/);
    for (cause of unsent) await fails("unavailable", write);
    for (cause of unknown) await fails("outcome-unknown", write);
  });

  it("an array or invalid UTF-8 is no document", async (t) => {
    let body = "";
    const respond = () => Promise.resolve(new Response(Buffer.from(body, "latin1"), { headers: { etag: '"e"' } }));
    t.mock.method(globalThis, "fetch", respond);
    for (body of ["[]", '{"name": "é"}']) await fails("decode", () => things().get("a"));
  });
});

describe("in Node", { concurrency: true }, () => {
  it("the tarball holds the built client, its types, a README and the licences, and needs no other package", () => {
    const manifest = JSON.parse(readFileSync("node_modules/knot-client/package.json", "utf8")) as Manifest;
    assert.deepEqual(
      Object.keys(manifest).filter((name) => /dependencies/i.test(name)),
      ["peerDependencies", "peerDependenciesMeta", "devDependencies"],
    );
    assert.deepEqual(Object.keys(manifest.peerDependencies), ["react"]);
    assert.deepEqual(manifest.peerDependenciesMeta, { react: { optional: true } });
    const files = readdirSync("node_modules/knot-client").sort();
    assert.deepEqual(files, ["LICENSE-APACHE", "LICENSE-MIT", "README.md", "dist", "package.json"]);
    assert.ok(existsSync(`node_modules/knot-client/${manifest.types}`));
  });

  declareScenarios([], play);
  declareCases();
});
