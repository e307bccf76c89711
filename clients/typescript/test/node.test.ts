import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { describe, it } from "node:test";
import { play } from "./scenarios/all.js";
import { declareScenarios } from "./support/suite.js";

describe("in Node", { concurrency: true }, () => {
  it("the tarball holds only the built client, and has no dependencies", () => {
    const manifest = JSON.parse(readFileSync("node_modules/knot-client/package.json", "utf8")) as object;
    assert.deepEqual(
      Object.keys(manifest).filter((name) => /dependencies/i.test(name)),
      ["devDependencies"],
    );
    assert.deepEqual(readdirSync("node_modules/knot-client").sort(), ["dist", "package.json"]);
  });

  declareScenarios([], play);
});
