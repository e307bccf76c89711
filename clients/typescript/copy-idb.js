// Copies the library idb into dist, so that a browser can load the client without a bundler or an import map.
// `rootDirs` in tsconfig.json lets the sources import that copy.

import { cpSync, existsSync } from "node:fs";
import { delimiter, join } from "node:path";

// A fresh clone has no node_modules. npx then installs into its cache, and names that folder only in PATH.
const candidates = process.env.PATH.split(delimiter).map((folder) => join(folder, "../idb"));
const idb = candidates.find((folder) => existsSync(join(folder, "package.json")));
if (idb === undefined) throw new Error("idb is not installed; use `npm run build`");

const filter = (path) => !/(\.cjs|umd\.js)$/.test(path);
cpSync(join(idb, "build"), "dist/idb", { recursive: true, filter });
cpSync(join(idb, "LICENSE"), "dist/idb/LICENSE");
