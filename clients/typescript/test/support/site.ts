/** A web server on another origin than knot's. It serves an empty page that can import the client. */

import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";

const PAGE = `<!doctype html><title>scenarios</title>
  <script type="importmap">{"imports": {
    "knot-client": "/node_modules/knot-client/dist/index.js",
    "knot-client/offline": "/node_modules/knot-client/dist/offline/index.js"
  }}</script>`;

export const site = createServer((request, response) => {
  const path = new URL(request.url ?? "", "http://site").pathname;
  if (!path.endsWith(".js")) return void response.end(PAGE);
  readFile(`.${path}`).then(
    (script) => response.setHeader("content-type", "text/javascript").end(script),
    () => response.writeHead(404).end(),
  );
});
await once(site.listen(0, "127.0.0.1"), "listening");
export const origin = `http://127.0.0.1:${(site.address() as AddressInfo).port}`;
