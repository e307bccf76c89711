#!/usr/bin/env python3
"""Measures the declaration of one index beside many indexed collections.

    bench/indexes.py --knot target/release/knot

The server listens on loopback.
"""

import argparse
import contextlib
import math
from concurrent.futures import ThreadPoolExecutor

from harness import Server, start_knot, wait_until

# At most 10,000 collections have settings.
COLLECTIONS = (100, 1_000, 9_950)
MEASURED = 40
CONNECTIONS = 16


def declare(server: Server, numbers: range) -> None:
    connection = server.connect()
    for number in numbers:
        connection.ask("PUT", f"/api/collections/c{number:05}", {"indexes": ["name"]})


def await_build(server: Server, number: int) -> None:
    connection = server.connect()

    def is_built() -> bool:
        statuses = connection.json("GET", f"/api/collections/c{number:05}")["index_status"]
        return bool(statuses) and all(status["state"] == "ready" for status in statuses)

    wait_until("the index is built", is_built)


def declaration_ms(server: Server, declared: int, collections: int) -> float:
    """Adds indexed collections up to this number, and returns the server's processor time for each further one."""
    shares = [range(declared + offset, collections, CONNECTIONS) for offset in range(CONNECTIONS)]
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(lambda numbers: declare(server, numbers), shares))
    await_build(server, collections - 1)

    before = server.processor_ms()
    declare(server, range(collections, collections + MEASURED))
    await_build(server, collections + MEASURED - 1)
    return (server.processor_ms() - before) / MEASURED


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--knot", required=True)
    options = parser.parse_args()

    print("| Indexed collections | One declaration, ms | Exponent |\n|--:|--:|--:|")
    with contextlib.ExitStack() as stack:
        [server] = start_knot(stack, options.knot, 1)
        declared, previous = 0, None
        for collections in COLLECTIONS:
            ms = declaration_ms(server, declared, collections)
            exponent = f"{math.log(ms / previous[1], collections / previous[0]):.1f}" if previous else ""
            print(f"| {collections:,} | {ms:.2f} | {exponent} |", flush=True)
            declared, previous = collections + MEASURED, (collections, ms)


if __name__ == "__main__":
    main()
