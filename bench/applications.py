#!/usr/bin/env python3
"""Measures queries beside CouchDB, and documents that expire. docs/benchmarks.md explains the rows.

    bench/applications.py queries --knot target/release/knot --couchdb PREFIX/lib/couchdb
    bench/applications.py expiry --knot target/release/knot

All servers listen on loopback, and every answer is checked.
"""

import argparse
import base64
import contextlib
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness import Server, free_port, running, start_knot, wait_until

MATCHES = 100
BATCH = 5_000
RENEWERS = 16


def start_couchdb(stack: contextlib.ExitStack, home: Path) -> Server:
    folder, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
    (folder / "local.ini").write_text(
        f"[couchdb]\nsingle_node = true\ndatabase_dir = {folder}\nview_index_dir = {folder}\n[log]\nlevel = error\n"
        f"[chttpd]\nport = {port}\nbind_address = 127.0.0.1\n[admins]\nadmin = bench\n"
    )
    # Without a node name, Erlang starts no port mapper.
    (folder / "vm.args").write_text("+K true\n+Bd -noinput\n")
    env = os.environ | {
        "COUCHDB_INI_FILES": f"{home}/etc/default.ini {folder}/local.ini",
        "COUCHDB_ARGS_FILE": f"{folder}/vm.args",
    }
    process = stack.enter_context(running([f"{home}/bin/couchdb"], folder, env))
    server = Server(process, port, "Basic " + base64.b64encode(b"admin:bench").decode(), folder)
    wait_until("CouchDB is ready", lambda: server.connect().ask("GET", "/_up"), 60)
    return server


def batches(count: int, key: str) -> Iterator[list[dict[str, object]]]:
    """The documents of one city are spread evenly."""
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        yield [{key: f"u{n:08}", "city": f"c{n % (count // MATCHES)}", "n": n, "note": "x" * 100} for n in numbers]


def median_ms(query: Callable[[], list[int]], count: int, repetitions: int) -> float:
    times = []
    for _ in range(repetitions):
        start = time.perf_counter()
        found = query()
        times.append((time.perf_counter() - start) * 1000)
        if found != list(range(7, count, count // MATCHES)):
            raise RuntimeError(f"a wrong result: {found}")
    return statistics.median(times)


def query_knot(server: Server, count: int) -> dict[str, float]:
    knot, path = server.connect(), f"/api/documents/users{count}"
    for batch in batches(count, "key"):
        knot.ask("POST", f"{path}?errors_only=true", batch)

    def pages(query: str) -> Iterator[Any]:
        after = ""
        while after is not None:
            page = knot.ask("GET", f"{path}?limit=1000&after={after}{query}")
            # Only the end is parsed, so that the client's time does not count against a whole list.
            after = json.loads(b"{" + page[page.rindex(b'"next":') :])["next"]
            yield page

    def find() -> list[int]:
        return [row["value"]["n"] for page in pages("&where=city.eq.c7") for row in json.loads(page)["data"]]

    rows = {"scan, ms": median_ms(find, count, 3)}
    start = time.perf_counter()
    if sum(page.count(b'"etag"') for page in pages("")) != count:
        raise RuntimeError("the list is incomplete")
    rows["list of all documents, ms"] = (time.perf_counter() - start) * 1000
    settings, before = f"/api/collections/users{count}", server.resident_mb()
    knot.ask("PUT", settings, {"indexes": ["city"]})
    rows["building the index, s"] = wait_until(
        "the index is built", lambda: knot.json("GET", settings)["index_status"][0]["state"] == "ready"
    )
    rows["memory of the index, MB"] = server.resident_mb() - before
    return rows | {"with the index, ms": median_ms(find, count, 101)}


def query_couchdb(server: Server, count: int) -> dict[str, float]:
    couch, path = server.connect(), f"/users{count}"
    couch.ask("PUT", path)
    for batch in batches(count, "_id"):
        couch.ask("POST", f"{path}/_bulk_docs", {"docs": batch})

    def find() -> list[int]:
        found = couch.json("POST", f"{path}/_find", {"selector": {"city": "c7"}, "limit": 1000})
        return [document["n"] for document in found["docs"]]

    rows = {"scan, ms": median_ms(find, count, 1)}
    couch.ask("POST", f"{path}/_index", {"index": {"fields": ["city"]}})
    rows["building the index, s"] = wait_until("the index is built", find, 3600)
    return rows | {"with the index, ms": median_ms(find, count, 101)}


def queries(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    [knot] = start_knot(stack, options.knot, 1)
    couchdb = options.couchdb and start_couchdb(stack, options.couchdb)
    print("| Documents | Measurement | knot | CouchDB |\n|--:|---|--:|--:|")
    for count in options.documents:
        ours, theirs = query_knot(knot, count), query_couchdb(couchdb, count) if couchdb else {}
        for name, figure in ours.items():
            other = f"{theirs[name]:,.1f}" if name in theirs else ""
            print(f"| {count:,} | {name} | {figure:,.1f} | {other} |", flush=True)


def renew(server: Server, services: range, start: float, seconds: int) -> int:
    """Renews each service every 10 s. Returns how many had expired meanwhile."""
    connection, lapsed = server.connect(), 0
    for turn in range(seconds // 10):
        for position, service in enumerate(services):
            time.sleep(max(0, start + 10 * (turn + position / len(services)) - time.monotonic()))
            path = f"/api/documents/services/s{service}?ttl=30s"
            created = connection.json("PUT", path, {"address": f"10.0.{service // 256}.{service % 256}:80"})["created"]
            lapsed += turn > 0 and created
    return lapsed


def expiry(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    servers, start = start_knot(stack, options.knot, 3), time.monotonic()
    pool = stack.enter_context(ThreadPoolExecutor(RENEWERS))
    shares = [(servers[number % 3], range(number, options.services, RENEWERS)) for number in range(RENEWERS)]
    renewers = [pool.submit(renew, server, services, start, options.seconds) for server, services in shares]
    print("| Seconds | Memory, MB | Disk, MB |\n|--:|--:|--:|")
    for seconds in range(60, options.seconds + 1, 60):
        time.sleep(max(0, start + seconds - time.monotonic()))
        memory, disk = max(map(Server.resident_mb, servers)), max(map(Server.disk_mb, servers))
        print(f"| {seconds} | {memory:.0f} | {disk:.0f} |", flush=True)
    lapsed, ended = sum(renewer.result() for renewer in renewers), time.monotonic()
    print(f"\nThe renewals ended after {ended - start:.0f} s. Expired although renewed: {lapsed}.")

    def is_empty(server: Server) -> bool:
        return not server.connect().json("GET", "/api/documents/services?limit=1")["data"]

    late = wait_until("all have expired", lambda: all(map(is_empty, servers)), 120) - 30
    print(f"The last document was gone on all servers {late:.2f} s after its deadline.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("section", choices=["queries", "expiry"])
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--couchdb", type=Path, help="the folder that holds bin/couchdb and etc/default.ini")
    parser.add_argument("--documents", type=int, nargs="+", default=[1_000, 1_000_000])
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=900)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        (queries if options.section == "queries" else expiry)(stack, options)


if __name__ == "__main__":
    main()
