#!/usr/bin/env python3
"""Measures replication between two zones on real servers, 80 ms of round trip apart.

    unshare -rn bench/distance.py --knot target/release/knot [ROW ...]

It needs `ip`, and `strace` for the row `slow-disk`. docs/reference/costs.md explains the rows.
"""

import argparse
import base64
import collections
import contextlib
import json
import random
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterable

from harness import TOKEN, wait_until
from zones import Cluster, Member

DELAY_S = 0.04
# Lets roots be announced, and late repairs end.
CALM_S = 4
COMPARISONS = ("hint", "compare", "differences", "history")
REPAIR = (*COMPARISONS, "want", "window")

Json = dict[str, object]


def person(number: int) -> Json:
    note = f"{random.getrandbits(192):048x}"
    return {"name": f"user{number:07}", "email": f"{note[:8]}@example.org", "age": number % 90, "note": note}


def noise(size: int) -> Callable[[int], Json]:
    """Values of this size that do not compress."""
    return lambda _: {"text": base64.b64encode(random.randbytes(size * 3 // 4)).decode()}


def load(member: Member, numbers: Iterable[int], value: Callable[[int], Json] = person) -> int:
    """Returns the bytes of the JSON."""
    knot, lines = member.connect(), [json.dumps({"key": f"k{number}", "value": value(number)}) for number in numbers]
    for at in range(0, len(lines), 4_000):
        body, headers = "\n".join(lines[at : at + 4_000]).encode(), {"content-type": "application/x-ndjson"}
        assert b'"status":4' not in knot.send("POST", "/api/documents/people?errors_only=true", body, headers)
    return sum(map(len, lines))


def counters(members: list[Member], name: str, label: str, direction: str = "sent") -> collections.Counter[str]:
    """The sum of a metric over these servers, by the values of one label."""
    total: collections.Counter[str] = collections.Counter()
    for member in members:
        for labels, count in re.findall(
            rf"^{name}{{(.*)}} (\S+)$", member.connect().ask("GET", "/metrics").decode(), re.MULTILINE
        ):
            values = dict(re.findall(r'(\w+)="([^"]*)"', labels))
            total[values[label]] += int(float(count)) if values["direction"] == direction else 0
    return total


def by_kind(members: list[Member], direction: str = "sent") -> collections.Counter[str]:
    return counters(members, "knot_message_bytes_total", "kind", direction)


def until_equal(cluster: Cluster) -> float:
    """Waits until all servers have the same root of the global scope, and returns the time that it took."""

    def root(member: Member) -> str:
        scopes = member.connect().json("GET", "/api/cluster/status")["scopes"]
        return json.dumps(next(scope for scope in scopes if scope["scope"] == "global"), sort_keys=True)

    def is_equal() -> bool:
        first = root(cluster.members[0])
        return all(root(member) == first for member in reversed(cluster.members[1:]))

    return wait_until("the servers hold the same data", is_equal)


def settle(cluster: Cluster) -> None:
    until_equal(cluster)
    time.sleep(CALM_S)
    until_equal(cluster)


def form(cluster: Cluster, us: int, eu: int) -> list[Member]:
    def is_complete(member: Member) -> bool:
        rows = member.connect().json("GET", "/api/cluster")["data"]
        return bool(sum(row["status"] == "alive" for row in rows) == us + eu)

    members = [cluster.start(zone) for zone in ["us"] * us + ["eu"] * eu]
    wait_until("the servers have met", lambda: all(map(is_complete, members)))
    settle(cluster)
    return members


def crossings(cluster: Cluster, _: argparse.Namespace) -> None:
    author, before = form(cluster, 1, 8)[0], cluster.link.carried
    size = sum(load(author, [number], noise(20_000)) for number in range(40))
    settle(cluster)
    print(f"a write to eight servers of another zone crosses {(cluster.link.carried - before) / size:.2f} times")
    cluster.link.cut(True)
    size, before = load(author, range(40, 540), noise(4_000)), cluster.link.carried
    cluster.link.cut(False)
    settle(cluster)
    print(f"the writes of a partition cross {(cluster.link.carried - before) / size:.2f} times")


def new_server(cluster: Cluster, _: argparse.Namespace) -> None:
    load(form(cluster, 3, 2)[0], range(20_000))
    settle(cluster)
    new = cluster.start("eu")
    settle(cluster)
    received = counters([new], "knot_zone_bytes_total", "zone", "received")
    print(f"a new server takes {received['us'] / received.total():.2%} of {received.total():,} bytes from the far zone")


def repair(cluster: Cluster, _: argparse.Namespace) -> None:
    author, other = form(cluster, 1, 1)
    load(author, range(200_000))
    settle(cluster)
    for missed in (1, 100, 10_000):
        for cause in ("partition", "restart"):
            before = by_kind([author]) + by_kind([author], "received")
            with cluster.killed(other) if cause == "restart" else contextlib.nullcontext():
                cluster.link.cut(True)
                time.sleep(1)
                load(author, random.sample(range(200_000), missed))
                cluster.link.cut(False)
            settle(cluster)
            used = by_kind([author]) + by_kind([author], "received") - before
            total, compared = sum(used[kind] for kind in REPAIR), used["differences"]
            print(
                f"repair of {missed:,} among 200,000 after a {cause}: {total:,} bytes, {compared:,} of them differences"
            )


def steady(cluster: Cluster, _: argparse.Namespace) -> None:
    members = form(cluster, 2, 1)
    load(members[0], range(100_000))
    settle(cluster)
    clients, before, ends = [member.connect() for member in members], by_kind(members), time.monotonic() + 20
    while time.monotonic() < ends:
        number = random.randrange(100_000)
        random.choice(clients).ask("PUT", f"/api/documents/people/k{number}", person(number))
        time.sleep(0.005)
    used = by_kind(members) - before
    until_equal(cluster)
    print(
        f"under steady writes, comparisons are {sum(used[kind] for kind in COMPARISONS) / used.total():.2%} of the bytes"
    )


def slow_link(cluster: Cluster, _: argparse.Namespace, is_interrupted: bool = False) -> None:
    size = load(form(cluster, 3, 0)[0], range(2_000), noise(4_000))
    settle(cluster)
    cluster.link.rate, began = 125_000, time.monotonic()
    new = cluster.start("eu")
    if is_interrupted:
        time.sleep(15)
        with cluster.killed(new):
            time.sleep(1)
    until_equal(cluster)
    what = "an interrupted catch-up" if is_interrupted else "a catch-up"
    print(
        f"{what} over 1 Mbit/s carries {cluster.link.carried / size:.2f} times the data, in {time.monotonic() - began:.0f} s"
    )


def catch_up(cluster: Cluster, arguments: argparse.Namespace) -> None:
    load(form(cluster, 1, 0)[0], range(arguments.documents))
    settle(cluster)
    # The far server goes first, and the near one has the same single source.
    rates = []
    for zone in ("eu", "us"):
        new = cluster.start(zone)
        rates.append(arguments.documents / until_equal(cluster))
        time.sleep(CALM_S)
        new.server.process.kill()
        cluster.members[-1] = cluster.members[0]
    far, near = rates
    print(f"an empty server fetches {near:,.0f} documents a second nearby, and {far / near:.2f} times that at 80 ms")


def slow_disk(cluster: Cluster, _: argparse.Namespace) -> None:
    members = form(cluster, 17, 17)
    author, eu = members[5].connect(), members[17:]

    def spread_s(readers: list[Member]) -> float:
        path, clients = f"/api/documents/notes/{random.getrandbits(48)}", [member.connect() for member in readers]
        began = time.monotonic()
        author.ask("PUT", path, {})
        for client in clients:
            while client.ask("GET", f"/api/documents/notes?prefix={path.rpartition('/')[2]}").count(b'"etag"') == 0:
                time.sleep(0.005)
        return time.monotonic() - began

    before = [by_kind([member]) for member in eu]
    healthy = statistics.median(spread_s(eu) for _ in range(9))
    forwarded = [(by_kind([member]) - old) for member, old in zip(eu, before, strict=True)]
    slow, _sent = max(zip(eu, forwarded, strict=True), key=lambda pair: pair[1]["push"] + pair[1]["relay"])
    delay = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_exit=2000000"]
    with subprocess.Popen(
        ["strace", "-f", "-qq", "-o", "/dev/null", *delay, "-p", str(slow.server.process.pid)]
    ) as tracer:
        time.sleep(1)
        late = []
        for _turn in range(21):
            late.append(spread_s([member for member in eu if member is not slow]))
            time.sleep(0.5)
        tracer.terminate()
    print(
        f"a write reaches another zone of 17 in {healthy:.2f} s; if its gateway commits in 2 s, it reaches the others"
    )
    print(f"  in {statistics.median(late):.2f} s, and at worst in {max(late):.2f} s")


def wait(cluster: Cluster, _: argparse.Namespace) -> None:
    times = []
    for member in form(cluster, 50, 50)[::11]:
        member.zone.enter()
        env = {"KNOT_SERVER": f"http://127.0.0.1:{member.server.port}", "KNOT_TOKEN": TOKEN}
        done = subprocess.run([cluster.binary, "wait", "--in-sync", "--json"], env=env, capture_output=True, check=True)
        times.append(json.loads(done.stdout)["waited_s"])
    print(
        f"with 100 servers, `knot wait --in-sync` takes {statistics.median(times):.2f} s, and at worst {max(times):.2f} s"
    )


ROWS: dict[str, Callable[[Cluster, argparse.Namespace], None]] = {
    "crossings": crossings,
    "new-server": new_server,
    "repair": repair,
    "steady": steady,
    "slow-link": slow_link,
    "interrupted": lambda cluster, arguments: slow_link(cluster, arguments, is_interrupted=True),
    "catch-up": catch_up,
    "slow-disk": slow_disk,
    "wait": wait,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--documents", type=int, default=1_000_000, help="for the row catch-up")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of {', '.join(ROWS)}; all by default")
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - set(ROWS):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    for name in arguments.rows or ROWS:
        with contextlib.ExitStack() as stack:
            ROWS[name](Cluster(stack, arguments.knot, DELAY_S), arguments)


if __name__ == "__main__":
    main()
