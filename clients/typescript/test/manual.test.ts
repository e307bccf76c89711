import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { Client } from "knot-client";
import { PASSWORD } from "./scenarios/rig.js";
import { DEADLINE_MS, ENVIRONMENT, KNOT, Servers, SOURCE } from "./support/cluster.js";
import { snippets } from "./support/markdown.js";

test(
  "the examples of docs/develop/typescript.md and the README compile, and print what their comments say",
  { timeout: DEADLINE_MS },
  async (t) => {
    const all = snippets("develop/typescript.md");
    assert.deepEqual(new Set(all.map(({ language }) => language)), new Set(["sh", "ts"]));
    const code = (wanted: string) => all.flatMap(({ language, code }) => (language === wanted ? code : [])).join("\n");
    const [install, example, ...rest] = snippets("../clients/typescript/README.md");
    assert.deepEqual([install?.code, example?.language, rest], [code("sh"), "ts", []]);
    const programs = Object.entries({ main: code("ts"), readme: example?.code ?? "" });

    const servers = await Servers.start();
    t.after(() => servers.stop());
    const cwd = resolve("manual");
    const settings = { KNOT_SOURCE: SOURCE, KNOT_SERVER: servers.urls.join(), KNOT_TOKEN: servers.token };
    const env = { ...ENVIRONMENT, ...settings, npm_config_offline: "true", NO_COLOR: "1", FORCE_COLOR: undefined };
    const run = (program: string, ...parameters: string[]) =>
      promisify(execFile)(program, parameters, { cwd, env: { ...env, XDG_CONFIG_HOME: cwd }, signal: t.signal });
    const ann = { username: "ann", password: PASSWORD, roles: ["0".repeat(32)] };
    await new Client({ servers: servers.urls, token: servers.token }).call("POST", "/api/users", ann);
    mkdirSync(cwd);
    await run(KNOT, "wait", "--in-sync", "--servers", "3");

    writeFileSync(`${cwd}/package.json`, '{"private": true, "type": "module"}');
    for (const [name, program] of programs) writeFileSync(`${cwd}/${name}.ts`, program);
    await run("bash", "-euc", code("sh"));
    // Without the DOM library, as in a Node project.
    const options = ["--strict", "--module", "nodenext", "--target", "es2022", "--lib", "es2022", "--types", "node"];
    await run("node", resolve("node_modules/typescript/bin/tsc"), ...options, "main.ts", "readme.ts");
    for (const [name, program] of programs) {
      const { stdout, stderr } = await run("node", `${name}.js`);
      const expected = [...program.matchAll(/console\.log\(.*\); \/\/ (.*)/g)].map(([, output]) => output);
      assert.deepEqual([stdout.trimEnd().split("\n"), stderr], [expected, ""]);
    }
  },
);
