#!/usr/bin/env python3
"""Measures the bad cases of edits on one server: documents with a past, and very large changes.

    bench/edits.py --knot target/release/knot

The server listens on loopback, and every document is checked. docs/reference/costs.md explains the rows.
"""

import argparse
import contextlib
import itertools
import json
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import Connection, Server, start_knot, wait_until

# In memory, these exceed the server's cache of 48 MiB, so each edit of a cycle loads its document.
DOCUMENTS = 120
RECORDS = 1_150
CYCLES = 3
# A document keeps its latest 100 versions, and is trimmed once a fifth of its changes can go.
TRIMMED_EDITS = 126
CALM_EDITS = 16
LARGE_VALUES = 98_000
TURNS = 5

Json = dict[str, Any]


def patch(knot: Connection, path: str, operation: Json) -> None:
    knot.send("PATCH", path, json.dumps([operation]).encode(), {"content-type": "application/json-patch+json"})


def count_to(knot: Connection, path: str, numbers: range) -> None:
    for number in numbers:
        patch(knot, path, {"op": "replace", "path": "/version", "value": number})


def loaded_edit_ms(server: Server, collection: str, edits: int, has_move: bool) -> tuple[float, float]:
    """The median time of an edit that loads its document, in the first cycle and in the later ones."""
    knot, paths = server.connect(), [f"/api/documents/{collection}/d{number}" for number in range(DOCUMENTS)]
    items = [
        {"id": id, "name": f"name {id:07}", "tags": ["a", "b"], "price": id / 4, "ok": True} for id in range(RECORDS)
    ]
    for path in paths:
        knot.ask("PUT", path, {"version": -1, "items": items})
        if has_move:
            patch(knot, path, {"op": "move", "from": "/items/0", "path": "/items/1"})
        count_to(knot, path, range(edits))
    if edits >= TRIMMED_EDITS:
        histories = [f"{path}/history?limit=1" for path in paths]
        wait_until("all are trimmed", lambda: all(knot.json("GET", path)["start"] for path in histories), 300)
    times = []
    for cycle, path in itertools.product(range(CYCLES), paths):
        start = time.perf_counter()
        count_to(knot, path, range(edits + cycle, edits + cycle + 1))
        times.append((time.perf_counter() - start) * 1000)
    expected = {"version": edits + CYCLES - 1, "items": [items[1], items[0], *items[2:]] if has_move else items}
    assert all(knot.json("GET", path) == expected for path in paths)
    return statistics.median(times[:DOCUMENTS]), statistics.median(times[DOCUMENTS:])


def longest_wait_ms(server: Server, large: Callable[[int], None]) -> float:
    """The median, over some turns, of the slowest small write during one large request."""
    knot, longest = server.connect(), []
    with ThreadPoolExecutor(1) as pool:
        for turn in range(TURNS):
            request, waits = pool.submit(large, turn), [0.0]
            while not request.done():
                start = time.perf_counter()
                knot.ask("PUT", "/api/documents/small/one", {"at": start})
                waits.append((time.perf_counter() - start) * 1000)
                time.sleep(0.002)
            request.result()
            longest.append(max(waits))
    return statistics.median(longest)


def large_changes(server: Server) -> None:
    knot = server.connect()
    values = [{f"list{turn}": list(range(LARGE_VALUES))} for turn in range(TURNS)]
    bodies = [json.dumps(value).encode() for value in values]

    def create(turn: int) -> None:
        knot.send("PUT", f"/api/documents/large/d{turn}", bodies[turn], {"idempotency-key": f"k{turn}"})

    def rewrite(turn: int) -> None:
        knot.send("PUT", f"/api/documents/large/d{turn}", bodies[turn - 1], {})

    print(f"\n| Beside {LARGE_VALUES:,} values | Slowest small write, ms |\n|---|--:|")
    print(f"| a creation with an idempotency key | {longest_wait_ms(server, create):.1f} |", flush=True)
    print(f"| a complete rewrite | {longest_wait_ms(server, rewrite):.1f} |", flush=True)
    assert all(knot.json("GET", f"/api/documents/large/d{turn}") == values[turn - 1] for turn in range(TURNS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        [server] = start_knot(stack, options.knot, 1, settings="collection_history = { trimmed = '2s' }")
        print("| A document of 100 kB | First edit, ms | Later edits, ms |\n|---|--:|--:|")
        for collection, edits in (("plain", CALM_EDITS), ("moved", CALM_EDITS), ("trimmed", TRIMMED_EDITS)):
            first, later = loaded_edit_ms(server, collection, edits, collection == "moved")
            print(f"| {collection} | {first:.1f} | {later:.1f} |", flush=True)
        large_changes(server)


if __name__ == "__main__":
    main()
