#!/usr/bin/env python3
"""Edits and deletes in a large store until it has compacted several times, then leaves it idle.

    bench/store.py --knot target/release/knot

docs/reference/costs.md has the results. The default size needs 25 GB in the temporary folder. The server listens
on loopback, and every document is checked at the end.
"""

import argparse
import base64
import contextlib
import json
import random
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from harness import Server, start_knot

BATCH_BYTES = 8_000_000
TEXT = base64.b64encode(random.Random(0).randbytes(3_000_000)).decode()
# In 5 s. Each stability round writes a little.
IDLE_WRITES_BYTES_MAX = 1_000_000


@dataclass
class Collection:
    name: str
    size: int
    # By key: where the document's text begins in TEXT, and how often it was edited.
    documents: dict[str, tuple[int, int]] = field(default_factory=dict)
    created: int = 0

    def value(self, key: str) -> dict[str, object]:
        start, edits = self.documents[key]
        return {"text": TEXT[start : start + self.size], "edits": edits}

    def create(self, server: Server, count: int) -> None:
        keys = [f"d{self.created + number}" for number in range(count)]
        self.created += count
        self.documents.update((key, (random.randrange(len(TEXT) - self.size), 0)) for key in keys)
        self.send(server, ({"key": key, "value": self.value(key)} for key in keys))

    def churn(self, server: Server) -> None:
        """Replaces a fifth of the documents, and edits a fiftieth."""
        deleted = random.sample(list(self.documents), len(self.documents) // 5)
        self.send(server, ({"key": key, "deleted": True} for key in deleted))
        for key in deleted:
            del self.documents[key]
        self.create(server, len(deleted))
        edited = random.sample(list(self.documents), len(self.documents) // 50)
        self.documents.update((key, (self.documents[key][0], self.documents[key][1] + 1)) for key in edited)
        self.send(server, ({"key": key, "value": self.value(key)} for key in edited))

    def send(self, server: Server, entries: Iterable[dict[str, object]]) -> None:
        batch = bytearray()
        for entry in entries:
            batch += json.dumps(entry).encode() + b"\n"
            if len(batch) > BATCH_BYTES:
                self.post(server, batch)
                batch.clear()
        if batch:
            self.post(server, batch)

    def post(self, server: Server, lines: bytearray) -> None:
        headers = {"authorization": server.authorization, "content-type": "application/x-ndjson"}
        with contextlib.closing(server.connect().http) as connection:
            connection.request("POST", f"/api/documents/{self.name}?errors_only=true", lines, headers)
            answer = connection.getresponse().read()
        summary = json.loads(answer.splitlines()[-1])
        if not summary.get("done") or summary["failed"]:
            raise RuntimeError(f"bulk write: {answer[:300]!r}")

    def check(self, server: Server) -> None:
        connection, after, count = server.connect(), "", 0
        while after is not None:
            page = connection.json(
                "GET", f"/api/documents/{self.name}?values=true&limit=1000{after and '&after='}{after}"
            )
            for row in page["data"]:
                if row["value"] != self.value(row["key"]):
                    raise RuntimeError(f"{self.name}/{row['key']} differs")
            after, count = page["next"], count + len(page["data"])
        if count != len(self.documents):
            raise RuntimeError(f"{self.name} has {count} of {len(self.documents)} documents")


def written_bytes(server: Server) -> int:
    lines = Path(f"/proc/{server.process.pid}/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("write_bytes"))


def report(server: Server, start: float, step: str) -> int:
    """Returns the number of compactions."""
    store = server.connect().json("GET", "/api/store")
    sizes = [store["live_bytes"] / 1e9, server.disk_mb() / 1e3, written_bytes(server) / 1e9]
    figures = " | ".join(f"{size:.2f}" for size in sizes)
    print(f"| {step} | {time.monotonic() - start:.0f} | {figures} | {store['segments']} | {store['compactions']} |")
    return int(store["compactions"])


def wait_for_silence(server: Server, seconds: int) -> int:
    """Returns what the server has written in its first idle period of this length."""
    deadline, since, mark = time.monotonic() + 6 * seconds, time.monotonic(), written_bytes(server)
    while time.monotonic() < since + seconds:
        if time.monotonic() > deadline:
            raise TimeoutError("the server does not stop writing")
        before = written_bytes(server)
        time.sleep(5)
        if written_bytes(server) - before > IDLE_WRITES_BYTES_MAX:
            since, mark = time.monotonic(), written_bytes(server)
    return written_bytes(server) - mark


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--small", type=int, default=1_000_000, help="documents of 500 bytes")
    parser.add_argument("--large", type=int, default=45_000, help="documents of 100 kB")
    parser.add_argument("--compactions", type=int, default=3)
    parser.add_argument("--idle-seconds", type=int, default=1_800)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        [server] = start_knot(stack, options.knot, 1, settings="history = '10s'")
        small, large, start = Collection("small", 500), Collection("large", 100_000), time.monotonic()
        print(
            "| After | Seconds | Live, GB | Disk, GB | Written, GB | Segments | Compactions |\n|---" + "|--:" * 6 + "|"
        )
        small.create(server, options.small)
        large.create(server, options.large)
        step, rounds = "the import", 0
        while report(server, start, step) < options.compactions:
            small.churn(server)
            large.churn(server)
            rounds += 1
            step = f"round {rounds}"
        idle_bytes = wait_for_silence(server, options.idle_seconds)
        report(server, start, "idling")
        small.check(server)
        large.check(server)
        print(
            f"\nThe server wrote {idle_bytes / 1e3:.0f} kB in the last {options.idle_seconds} s. All documents are right."
        )


if __name__ == "__main__":
    main()
