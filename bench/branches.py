#!/usr/bin/env python3
"""Measures the merge after a partition in which each side has rewritten one report of 100 kB many times.

    bench/branches.py --knot target/release/knot 50 150 1500

The servers listen on loopback, and each writes while the others are stopped. Then all start again and merge, so the
peak of memory is that of the merge. It is compared with the peak of the same server while it wrote.
docs/reference/costs.md has the results.
"""

import argparse
import contextlib
import json
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import Server, configure, free_port, launch, start_knot, wait_until

REPORT = "/api/documents/bench/report"
OTHER = "/api/documents/bench/other"
ROWS = 2_000
# Each side writes these versions in turn.
VERSIONS = 3
# A trim keeps the latest changes, whatever their age.
SMALL_EDITS = 200
READ_AND_EDIT_DOCUMENTS, USE_TOKENS = [1001, 1002], 1003


@dataclass
class Case:
    binary: str
    # The length of each side's branch.
    rewrites: list[int]
    # The first side is a leaf of the second.
    has_leaf: bool
    trims: bool
    restart_after_s: float | None


@dataclass
class Side:
    server: Server
    # The peak of its memory while it wrote its branch.
    usual_mb: float


def report(seed: int) -> bytes:
    """A table without identifiers, so that each version replaces every row."""
    draw = random.Random(seed)
    rows = [{"host": f"h{row}", "port": 80, "up": True, "ms": draw.randrange(10_000)} for row in range(ROWS)]
    return json.dumps({"rows": rows}).encode()


def peak_mb(server: Server) -> float:
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1e3


def processor_s(server: Server) -> float:
    """Unlike `Server.processor_ms`, this includes the threads that have ended."""
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / 100


def stop(server: Server) -> None:
    server.process.terminate()
    server.process.wait()


def start_again(stack: contextlib.ExitStack, binary: str, server: Server) -> Server:
    started = launch(stack, binary, server.folder.parent, server.port)
    wait_until("knot serves documents", lambda: started.connect().ask("GET", OTHER), 60)
    return started


def are_in_sync(case: Case, servers: list[Server]) -> bool:
    if case.has_leaf:
        return bool(servers[0].connect().json("GET", "/api/leaf")["synced"])
    statuses = [server.connect().json("GET", "/api/cluster/status") for server in servers]
    return len({json.dumps([scope["root"] for scope in status["scopes"]]) for status in statuses}) == 1


def is_ready(server: Server) -> bool:
    try:
        server.connect().ask("GET", "/readyz")
    except RuntimeError:
        return False
    return True


def start_leaf(stack: contextlib.ExitStack, binary: str, origin: Server) -> Server:
    admin = origin.connect()
    role = admin.json("POST", "/api/roles", {"name": "job", "permissions": [*READ_AND_EDIT_DOCUMENTS, USE_TOKENS]})
    password = "correct horse battery"
    admin.ask("POST", "/api/users", {"username": "ann", "password": password, "roles": [role["role_id"]]})
    ann = origin.connect()
    ann.authorization = f"Bearer {admin.json('POST', '/api/auth', {'email': 'ann', 'password': password})['token']}"
    token = ann.json("POST", "/api/tokens", {"name": "laptop", "scopes": ["leaf"]})["token"]

    port = free_port()
    table = f"[server.origin]\nserver = 'http://127.0.0.1:{origin.port}'\ntoken = '{token}'\ncollections = ['bench']\n"
    folder = configure(stack, "laptop", "au", port, f"[server.spaces]\nruntime = 'none'\n{table}")
    return launch(stack, binary, folder, port)


def trim(servers: list[Server], rewrites: int) -> None:
    """Waits until these servers, which must be all members, have trimmed this number of rewrites."""
    knot = servers[0].connect()
    for number in range(SMALL_EDITS):
        knot.send("PATCH", REPORT, json.dumps({"n": number}).encode(), {"content-type": "application/merge-patch+json"})

    def has_trimmed(server: Server) -> bool:
        return bool(server.connect().json("GET", "/api/cluster/status")["history"]["trimmed_changes"] >= rewrites)

    wait_until("the servers have trimmed", lambda: all(map(has_trimmed, servers)), 3_600)


def start_in_sync(stack: contextlib.ExitStack, case: Case) -> list[Server]:
    members = len(case.rewrites) - case.has_leaf
    servers = start_knot(stack, case.binary, members, settings="history = '2s'" if case.trims else "")
    servers[0].connect().send("PUT", REPORT, report(0), {})
    servers[0].connect().ask("PUT", OTHER, {"n": 0})
    if case.has_leaf:
        servers.insert(0, start_leaf(stack, case.binary, servers[0]))
    wait_until("the servers are in sync", lambda: are_in_sync(case, servers))
    return servers


def diverge(stack: contextlib.ExitStack, case: Case) -> list[Side]:
    """Returns stopped servers, each with a branch of its number of rewrites."""
    servers = start_in_sync(stack, case)
    for server in servers:
        stop(server)

    sides = []
    for number, (server, count) in enumerate(zip(servers, case.rewrites, strict=True), start=1):
        alone = start_again(stack, case.binary, server)
        knot = alone.connect()
        bodies = [report(VERSIONS * number + version) for version in range(VERSIONS)]
        for turn in range(count):
            knot.send("PUT", REPORT, bodies[turn % VERSIONS], {})
        sides.append(Side(alone, peak_mb(alone)))

        # No trim waits for a leaf, so the leaf will have to replay its branch.
        if case.trims and case.has_leaf and number > 1:
            trim([alone], count)
        stop(alone)
    return sides


def read_merged(case: Case, servers: list[Server]) -> Any:
    wait_until("the servers are in sync", lambda: are_in_sync(case, servers), 3_600)
    with ThreadPoolExecutor() as pool:
        first, *others = pool.map(lambda server: server.connect().json("GET", f"{REPORT}?conflicts=true"), servers)
    if any(other != first for other in others) or len(first["value"]["rows"]) != ROWS:
        raise RuntimeError("the servers read different reports")

    if case.trims and not case.has_leaf:
        trim(servers, sum(case.rewrites))
    return first


def merge(case: Case) -> None:
    with contextlib.ExitStack() as stack:
        sides = diverge(stack, case)
        # A leaf comes last, so that its first attempt to connect succeeds.
        servers = [start_again(stack, case.binary, side.server) for side in reversed(sides)][::-1]
        peaks, seconds = [0.0] * len(servers), 0.0
        if case.restart_after_s is not None:
            time.sleep(case.restart_after_s)
            peaks[0], seconds = peak_mb(servers[0]), processor_s(servers[0])
            servers[0].process.kill()
            servers[0].process.wait()
            servers[0] = start_again(stack, case.binary, servers[0])

        slowest_s, unready = 0.0, 0
        with ThreadPoolExecutor() as pool:
            merged = pool.submit(read_merged, case, servers)
            knot = servers[0].connect()
            while not merged.done():
                begun = time.monotonic()
                knot.ask("PUT", OTHER, {"n": begun})
                slowest_s = max(slowest_s, time.monotonic() - begun)
                unready += sum(not is_ready(server) for server in servers)
                time.sleep(0.5)
            merged.result()

        peaks = [max(peak, peak_mb(server)) for peak, server in zip(peaks, servers, strict=True)]
        added = max(peak - side.usual_mb for peak, side in zip(peaks, sides, strict=True))
        seconds += sum(map(processor_s, servers))
        branches = " + ".join(f"{count:,}" for count in case.rewrites)
        figures = f"{seconds:.1f} | {max(peaks):.0f} | {added:.0f} | {slowest_s * 1e3:.0f} | {unready}"
        print(f"| {branches} | {figures} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    sides = parser.add_mutually_exclusive_group()
    sides.add_argument("--sides", type=int, default=2, help="the number of servers")
    sides.add_argument("--leaf", action="store_true", help="the sides are a leaf and its server")
    parser.add_argument("--trim", action="store_true", help="trim after the merge, or with --leaf before it")
    parser.add_argument("--late", action="store_true", help="all sides but the first write only once")
    parser.add_argument("--restart", type=float, metavar="SECONDS", help="kill the first side this long into the merge")
    parser.add_argument("rewrites", type=int, nargs="+", help="the length of the branches, for one row each")
    options = parser.parse_args()

    print("| Rewrites | Processor time, s | Highest peak, MB | Added, MB | Slowest other write, ms | Failed probes |")
    print("|---|--:|--:|--:|--:|--:|")
    for count in options.rewrites:
        others = [1 if options.late else count] * (options.sides - 1)
        merge(Case(options.knot, [count, *others], options.leaf, options.trim, options.restart))


if __name__ == "__main__":
    main()
