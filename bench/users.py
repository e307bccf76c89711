#!/usr/bin/env python3
"""Measures how one user at their limits changes the latency of another. docs/reference/costs.md explains the rows.

    bench/users.py --knot target/release/knot

The server listens on loopback.
"""

import argparse
import contextlib
import dataclasses
import itertools
import multiprocessing
import resource
import selectors
import statistics
import threading
import time
from collections.abc import Iterator

from applications import open_feed, read_until
from harness import Connection, Server, start_knot

PASSWORD = "correct horse battery"
DOCUMENTS = 4_000
CONNECTIONS = 64
FEEDS = 1_000
TURNS = 3
# Long enough to use up a user's burst.
SETTLE_S = 3
LOADS = {
    "sorts": ("sort",),
    "writes": ("write",),
    "writes, read by 1,000 of their feeds": ("write", "feeds"),
    "all of these": ("sort", "write", "feeds"),
}


@dataclasses.dataclass
class User:
    server: Server
    id: str

    def send(self, connection: Connection, kind: str, number: int) -> None:
        if kind == "write":
            connection.ask("PUT", f"/api/documents/todos/{self.id}:{number % 20}", {"n": number, "title": "x" * 100})
        else:
            connection.ask("GET", "/api/documents/todos?order=n.desc&limit=20")


def create_user(server: Server, name: str, role: str) -> User:
    admin = server.connect()
    admin.ask("POST", "/api/users", {"username": name, "password": PASSWORD, "roles": [role]})
    login = admin.json("POST", "/api/auth", {"email": name, "password": PASSWORD})
    return User(dataclasses.replace(server, authorization=f"Bearer {login['token']}"), login["user_id"])


def flood(user: User, load: tuple[str, ...], seconds: float) -> None:
    end, readable = time.monotonic() + seconds, selectors.DefaultSelector()

    def repeat(kind: str) -> None:
        connection, numbers = user.server.connect(), itertools.count()
        while time.monotonic() < end:
            try:
                user.send(connection, kind, next(numbers))
            except RuntimeError as error:
                if ": 429 " not in str(error):
                    raise
                time.sleep(0.1)

    for _ in range(FEEDS if "feeds" in load else 0):
        feed = open_feed(user.server, "collection=todos&values=true&since=now")
        read_until(feed, b"200 OK")
        readable.register(feed, selectors.EVENT_READ, feed)
    kinds = itertools.cycle(kind for kind in load if kind != "feeds")
    for kind in itertools.islice(kinds, CONNECTIONS):
        threading.Thread(target=repeat, args=(kind,), daemon=True).start()
    while time.monotonic() < end:
        for key, _ in readable.select(0.1):
            if not key.data.recv(1 << 16):
                raise RuntimeError("a feed has ended")


@contextlib.contextmanager
def flooding(user: User, load: tuple[str, ...], seconds: float) -> Iterator[None]:
    """In a process of its own, so that its threads do not delay the measuring one."""
    settle_s = SETTLE_S * (4 if "feeds" in load else 1)
    process = multiprocessing.Process(target=flood, args=(user, load, 2 * (settle_s + seconds)))
    process.start()
    try:
        time.sleep(settle_s)
        yield
        if not process.is_alive():
            raise RuntimeError("the load has ended early")
    finally:
        process.kill()
        process.join()
    # The server still has the user's waiting requests.
    time.sleep(8)


def latencies_ms(user: User, seconds: float) -> list[float]:
    """Alternates between a write and a sorted list, 10 ms apart."""
    connection, end, times = user.server.connect(), time.monotonic() + seconds, list[float]()
    while time.monotonic() < end:
        start = time.perf_counter()
        user.send(connection, "write" if len(times) % 2 else "sort", len(times) // 2)
        times.append((time.perf_counter() - start) * 1000)
        time.sleep(0.01)
    return times


def p99(times: list[float]) -> float:
    return statistics.quantiles(times, n=100)[-1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with contextlib.ExitStack() as stack:
        [server] = start_knot(stack, options.knot, 1)
        admin, grant = server.connect(), {"collection": "todos", "prefix": "{user_id}:", "access": "write"}
        role = admin.json("POST", "/api/roles", {"name": "app", "grants": [grant]})["role_id"]
        ann, bob = create_user(server, "ann", role), create_user(server, "bob", role)
        items = [{"key": f"{ann.id}:{n}", "value": {"n": n, "title": "x" * 100}} for n in range(DOCUMENTS)]
        admin.ask("POST", "/api/documents/todos?errors_only=true", items)
        print("| One user's load | Another's p99 alone, ms | Beside it, ms | Ratio |\n|---|--:|--:|--:|")
        for name, load in LOADS.items():
            alone, beside = [], []
            for _ in range(TURNS):
                alone += latencies_ms(bob, options.seconds)
                with flooding(ann, load, options.seconds):
                    beside += latencies_ms(bob, options.seconds)
            print(f"| {name} | {p99(alone):.1f} | {p99(beside):.1f} | {p99(beside) / p99(alone):.1f} |", flush=True)


if __name__ == "__main__":
    main()
