#!/usr/bin/env python3
"""Measures queries beside CouchDB, open feeds, and documents that expire.

docs/reference/costs.md explains the rows.

    bench/applications.py queries --knot target/release/knot --couchdb PREFIX/lib/couchdb
    bench/applications.py feeds --knot target/release/knot
    bench/applications.py expiry --knot target/release/knot

All servers listen on loopback, and every answer is checked.
"""

import argparse
import base64
import contextlib
import itertools
import json
import os
import resource
import socket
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
IDLE_FEEDS = 500
WRITES = 2_000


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


def timed_ms(query: Callable[[], object], expected: object, repetitions: int) -> float:
    """The median."""
    times = []
    for _ in range(repetitions):
        start = time.perf_counter()
        found = query()
        times.append((time.perf_counter() - start) * 1000)
        if found != expected:
            raise RuntimeError(f"a wrong result: {found}")
    return statistics.median(times)


def median_ms(query: Callable[[], list[int]], count: int, repetitions: int) -> float:
    return timed_ms(query, list(range(7, count, count // MATCHES)), repetitions)


def open_feed(server: Server, query: str, host: int = 1) -> socket.socket:
    feed = socket.create_connection(("127.0.0.1", server.port), 60, (f"127.0.0.{host}", 0))
    feed.sendall(
        f"GET /api/changes?{query} HTTP/1.1\r\nhost: x\r\nauthorization: {server.authorization}\r\n\r\n".encode()
    )
    return feed


def read_until(feed: socket.socket, text: bytes) -> bytes:
    received = b""
    while text not in received:
        piece = feed.recv(1 << 16)
        if not piece or piece.startswith(b"HTTP/1.1 5"):
            raise RuntimeError(f"the feed has failed: {(received + piece)[-300:]!r}")
        received += piece
    return received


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
    knot.ask("PUT", settings, {"indexes": ["city", "n"]})
    rows["building the index, s"] = wait_until(
        "the index is built", lambda: knot.json("GET", settings)["index_status"][0]["state"] == "ready"
    )
    rows["memory of the index, MB"] = server.resident_mb() - before
    rows["with the index, ms"] = median_ms(find, count, 101)

    def newest() -> list[int]:
        return [row["value"]["n"] for row in knot.json("GET", f"{path}?order=n.desc&limit=20")["data"]]

    def counted() -> int:
        return int(knot.json("GET", f"{path}?where=n.gte.10&count=true&limit=1")["count"])

    def snapshot() -> int:
        with open_feed(server, f"collection=users{count}&where=city.eq.c7&values=true") as feed:
            return read_until(feed, b"snapshot-end").count(b"event: change")

    rows["the last 20 by a field, ms"] = timed_ms(newest, list(range(count - 1, count - 21, -1)), 101)
    rows["count of nearly all, ms"] = timed_ms(counted, count - 10, 101)
    return rows | {"opening the live query, ms": timed_ms(snapshot, MATCHES, 101)}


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


@contextlib.contextmanager
def idle_feeds(server: Server, query: str, count: int) -> Iterator[list[socket.socket]]:
    """Each has its number in place of `{}`."""
    with contextlib.ExitStack() as stack:
        opened = []
        for number in range(count):
            opened.append(stack.enter_context(open_feed(server, query.format(number), 1 + number % 2)))
            read_until(opened[-1], b"snapshot-end")
        # Each feed checks its reader's rights once soon after it has opened.
        time.sleep(1.5)
        yield opened


def feeds(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    [server] = start_knot(stack, options.knot, 1)
    knot, numbers = server.connect(), itertools.count()
    knot.ask("PUT", "/api/collections/chat", {"indexes": ["room"]})

    def write_us() -> float:
        before = server.processor_ms()
        for number in itertools.islice(numbers, WRITES):
            knot.ask("PUT", f"/api/documents/chat/mine:{number}", {"room": "mine", "text": "x" * 80})
        return (server.processor_ms() - before) * 1000 / WRITES

    print(f"| {IDLE_FEEDS} feeds | Write alone, µs | Beside them, µs | Ratio |\n|---|--:|--:|--:|")
    for query in ("collection=other{}", "collection=chat&prefix=user{}:", "collection=chat&where=room.eq.r{}"):
        alone, beside = [], []
        for _ in range(3):
            alone.append(write_us())
            with idle_feeds(server, query, IDLE_FEEDS):
                beside.append(write_us())
            # The server takes this long to notice a closed feed.
            time.sleep(2.5)
        one, other = statistics.median(alone), statistics.median(beside)
        print(f"| `{query.format('N')}` | {one:.0f} | {other:.0f} | {other / one:.2f} |", flush=True)
    memory_mb = server.resident_mb()
    with idle_feeds(server, "collection=news&values=true", options.feeds) as opened:
        before_ms, each_kb = server.processor_ms(), (server.resident_mb() - memory_mb) * 1000 / options.feeds
        time.sleep(15)
        idle_share, start = (server.processor_ms() - before_ms) / 15_000, time.perf_counter()
        knot.ask("PUT", "/api/documents/news/one", {"text": "for everybody"})
        for feed in opened:
            read_until(feed, b"for everybody")
        took_ms = (time.perf_counter() - start) * 1000
    print(f"\n{options.feeds:,} open feeds take {each_kb:.0f} kB each, and {idle_share:.0%} of a core while idle.")
    print(f"One client has read a write from all of them after {took_ms:.0f} ms.")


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
    sections = {"queries": queries, "feeds": feeds, "expiry": expiry}
    parser.add_argument("section", choices=sections)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--couchdb", type=Path, help="the folder that holds bin/couchdb and etc/default.ini")
    parser.add_argument("--documents", type=int, nargs="+", default=[1_000, 1_000_000])
    parser.add_argument("--feeds", type=int, default=10_000)
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=900)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        sections[options.section](stack, options)


if __name__ == "__main__":
    main()
