#!/usr/bin/env python3
"""Measures the merge after a partition in which each side has rewritten one report of 100 kB many times.

    bench/branches.py --knot target/release/knot 50 150 1500

The servers listen on loopback, and each writes while the others are stopped. Then all start again and merge, so the
peak of memory is that of the merge. docs/reference/costs.md has the results.
"""

import argparse
import contextlib
import json
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness import Server, launch, start_knot, wait_until

REPORT = "/api/documents/bench/report"
OTHER = "/api/documents/bench/other"
ROWS = 2_000
# Each side writes these versions in turn.
VERSIONS = 3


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


def are_in_sync(servers: list[Server]) -> bool:
    statuses = [server.connect().json("GET", "/api/cluster/status") for server in servers]
    return len({json.dumps([scope["root"] for scope in status["scopes"]]) for status in statuses}) == 1


def is_ready(server: Server) -> bool:
    try:
        server.connect().ask("GET", "/readyz")
    except RuntimeError:
        return False
    return True


def diverge(stack: contextlib.ExitStack, binary: str, rewrites: list[int]) -> list[Server]:
    """Returns stopped servers, each with a branch of its number of rewrites."""
    servers = start_knot(stack, binary, len(rewrites))
    servers[0].connect().send("PUT", REPORT, report(0), {})
    servers[0].connect().ask("PUT", OTHER, {"n": 0})
    wait_until("the servers are in sync", lambda: are_in_sync(servers))
    for server in servers:
        stop(server)

    for side, (server, count) in enumerate(zip(servers, rewrites, strict=True), start=1):
        alone = start_again(stack, binary, server)
        knot = alone.connect()
        bodies = [report(VERSIONS * side + version) for version in range(VERSIONS)]
        for turn in range(count):
            knot.send("PUT", REPORT, bodies[turn % VERSIONS], {})
        stop(alone)
    return servers


def read_merged(servers: list[Server]) -> Any:
    wait_until("the servers are in sync", lambda: are_in_sync(servers), 3_600)
    with ThreadPoolExecutor() as pool:
        first, *others = pool.map(lambda server: server.connect().json("GET", f"{REPORT}?conflicts=true"), servers)
    if any(other != first for other in others) or len(first["value"]["rows"]) != ROWS:
        raise RuntimeError("the servers read different reports")
    return first


def merge(binary: str, rewrites: list[int], restart_after_s: float | None) -> None:
    with contextlib.ExitStack() as stack:
        stopped = diverge(stack, binary, rewrites)
        servers = [start_again(stack, binary, server) for server in stopped]
        peak, seconds = 0.0, 0.0
        if restart_after_s is not None:
            time.sleep(restart_after_s)
            peak, seconds = peak_mb(servers[0]), processor_s(servers[0])
            servers[0].process.kill()
            servers[0].process.wait()
            servers[0] = start_again(stack, binary, servers[0])

        slowest_s, unready = 0.0, 0
        with ThreadPoolExecutor() as pool:
            merged = pool.submit(read_merged, servers)
            knot = servers[0].connect()
            while not merged.done():
                begun = time.monotonic()
                knot.ask("PUT", OTHER, {"n": begun})
                slowest_s = max(slowest_s, time.monotonic() - begun)
                unready += sum(not is_ready(server) for server in servers)
                time.sleep(0.5)
            merged.result()

        peak = max(peak, *map(peak_mb, servers))
        seconds += sum(map(processor_s, servers))
        branches = " + ".join(f"{count:,}" for count in rewrites)
        print(f"| {branches} | {seconds:.1f} | {peak:.0f} | {slowest_s * 1e3:.0f} | {unready} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--sides", type=int, default=2, help="the number of servers")
    parser.add_argument("--late", action="store_true", help="all sides but the first write only once")
    parser.add_argument("--restart", type=float, metavar="SECONDS", help="kill a server this long into the merge")
    parser.add_argument("rewrites", type=int, nargs="+", help="the length of the branches, for one row each")
    options = parser.parse_args()

    print("| Rewrites | Processor time, s | Highest peak of memory, MB | Slowest other write, ms | Failed probes |")
    print("|---|--:|--:|--:|--:|")
    for count in options.rewrites:
        others = [1 if options.late else count] * (options.sides - 1)
        merge(options.knot, [count, *others], options.restart)


if __name__ == "__main__":
    main()
