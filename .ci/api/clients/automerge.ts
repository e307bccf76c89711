// Exchanges files between `knot doc` and the JavaScript library of Automerge, in both directions.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import * as Automerge from "@automerge/automerge";

function doc(words: string[], input?: Uint8Array, status = 0) {
  const result = spawnSync(process.env.KNOT_BIN ?? "knot", ["doc", ...words], { input, maxBuffer: 64 << 20 });
  assert.equal(result.status, status, `${words}: ${result.error ?? result.stderr}`);
  return result;
}

const stored = (name: string) => JSON.parse(doc(["get", name]).stdout.toString());
const asJson = (value: unknown) => JSON.parse(JSON.stringify(value));
const patch = (name: string, operation: object) =>
  doc(["patch", name, "--json-patch"], Buffer.from(JSON.stringify([operation])));

function exportEditAndStore() {
  const name = "files/list";
  doc(["put", name, '{"first": "life"}']);
  doc(["delete", name]);
  doc(["put", name, '{"": "\u{1f600}", "items": [{"id": 1}, null, 0.5], "done": false}']);
  doc(["patch", name, "--increment", '{"pointer": "/visits", "by": 2}']);
  patch(name, { op: "move", from: "/items/0", path: "/items/2" });

  doc(["get", name, "--automerge", "list.automerge"]);
  const opened = Automerge.load<{ visits: Automerge.Counter }>(readFileSync("list.automerge"));
  assert.deepEqual(asJson(opened), stored(name));
  const [first] = JSON.parse(doc(["history", name, "--json"]).stdout.toString()).data;
  assert.deepEqual(asJson(Automerge.view(opened, [first.hash])), { first: "life" });

  const withText = Automerge.load<{ "": string }>(readFileSync("list.automerge"), {
    convertImmutableStringsToText: true,
  });
  assert.equal(withText[""], "\u{1f600}");

  const edited = Automerge.change(opened, (draft) => draft.visits.increment(1));
  doc(["put", name, "--automerge", "-"], Automerge.save(edited));
  assert.deepEqual(stored(name), { ...asJson(opened), visits: 3 });
}

// The element is too large to copy, so only the file's last change shows its move to Automerge.
function exportWithClosingChange() {
  const name = "files/large";
  doc(["put", name, '{"items": [{}, "y", "z"]}']);
  for (const field of ["a", "b"]) {
    patch(name, { op: "add", path: `/items/0/${field}`, value: field.repeat(600_000) });
  }
  patch(name, { op: "move", from: "/items/0", path: "/items/2" });
  patch(name, { op: "add", path: "/items/2/moved", value: true });

  const opened = Automerge.load(doc(["get", name, "--automerge", "-"]).stdout);
  assert.deepEqual(asJson(opened), stored(name));
  assert.equal(Automerge.getHistory(opened).at(-1)?.change.message, "knot export");
}

function storeEveryType() {
  const start = Automerge.from({
    title: "Milk",
    due: new Date("2027-01-03T09:30:00.250Z"),
    icon: new Uint8Array([1, 2, 255]),
    votes: new Automerge.Counter(4),
    plain: [new Automerge.ImmutableString("x"), null, true, -1.5],
    rank: 0,
  });
  const other = Automerge.change(Automerge.clone(start), (draft) => {
    draft.rank = 1;
  });
  const own = Automerge.change(start, (draft) => {
    draft.rank = 2;
    Automerge.mark(draft, ["title"], { start: 0, end: 2 }, "bold", true);
    Automerge.splitBlock(draft, ["title"], 0, { type: "paragraph" });
  });
  const merged = Automerge.merge(own, other);

  const report = doc(["put", "files/types", "--automerge", "-"], Automerge.save(merged)).stderr.toString();
  assert.deepEqual(stored("files/types"), { ...asJson(merged), icon: "AQL/" });
  assert.deepEqual(report.match(/^(converted|dropped|kept) .*/gm), [
    "converted blocks in text to U+FFFC: /title",
    "converted bytes to base64 strings: /icon",
    "converted collaborative text to strings: /title",
    "converted counters to numbers: /votes",
    "converted timestamps to RFC 3339 strings: /due",
    "dropped the formatting of text: /title",
    "kept only the winners of conflicts: /rank",
  ]);
}

// A change of 1 MiB whose operations all set one field with a long name. The library copies the name for each.
function refuseWhatExceedsTheMemory() {
  const leb128 = (n: number): number[] => (n < 128 ? [n] : [(n & 127) | 128, ...leb128(n >> 7)]);
  const run = leb128(3_000);
  const name = Buffer.alloc(1 << 20, "x");
  const columns: [number, number[]][] = [
    [0x15, [...run, ...leb128(name.length), ...name]],
    [0x34, run], // no insertion
    [0x42, [...run, 1]], // set
    [0x56, [...run, 0]], // null
    [0x70, [...run, 0]], // no predecessor
  ];

  // No dependency, the actor 7, sequence number 1, first operation 1, and no time, message or other actor.
  const metadata = [0, 1, 7, 1, 1, 0, 0, 0];
  const layout = columns.flatMap(([id, data]) => [id, ...leb128(data.length)]);
  const body = [...metadata, columns.length, ...layout, ...columns.flatMap(([, data]) => data)];
  const change = Buffer.from([1, ...leb128(body.length), ...body]);
  const checksum = createHash("sha256").update(change).digest().subarray(0, 4);
  const file = Buffer.concat([Buffer.from("856f4a83", "hex"), checksum, change]);

  const refused = doc(["put", "files/hungry", "--automerge", "-"], file, 2);
  assert.match(refused.stderr.toString(), /2 GiB of memory.*SIGABRT/);
}

exportEditAndStore();
exportWithClosingChange();
storeEveryType();
refuseWhatExceedsTheMemory();
console.log("Automerge files work in both directions");
