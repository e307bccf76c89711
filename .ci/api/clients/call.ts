// Calls a server with openapi-fetch and the types that openapi-typescript has generated.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { paths } from "./knot.js";

const DOCUMENT = "/api/documents/{collection}/{key}";
const path = { collection: "clients", key: "typescript/ann" };
const knot = createClient<paths>({
  baseUrl: process.env.KNOT_SERVER,
  headers: { Authorization: `Bearer ${process.env.KNOT_TOKEN}` },
});

const created = await knot.PUT(DOCUMENT, {
  params: { path, header: { "If-None-Match": "*" } },
  body: { city: "Perth" },
});
assert.ok(created.data?.created, JSON.stringify(created.error));
const first: string = `"${created.data.etag}"`;
const cached = await knot.GET(DOCUMENT, { params: { path, header: { "If-None-Match": first } } });
assert.equal(cached.response.status, 304);

const patched = await knot.PATCH(DOCUMENT, {
  params: { path, header: { "If-Match": first } },
  headers: { "Content-Type": "application/json-patch+json" },
  body: [{ op: "replace", path: "/city", value: "Leeds" }],
});
assert.ok(patched.data?.changed, JSON.stringify(patched.error));
const listed = await knot.GET("/api/documents/{collection}", {
  params: { path: { collection: path.collection }, query: { prefix: path.key, values: true } },
});
assert.deepEqual(listed.data?.data[0]?.value, { city: "Leeds" });

const stale = await knot.DELETE(DOCUMENT, { params: { path, header: { "If-Match": first } } });
assert.equal(stale.response.status, 412);
assert.equal(stale.error?.etag, patched.data.etag);
console.log("the TypeScript client works");
