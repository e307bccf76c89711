"""The client on a cluster with faults."""

import asyncio
import time

import pytest

from knot_client import Changed, KnotError, Reset, SnapshotEnd
from knot_client.testing import Cluster, ClusterError


def name_of(regions: Cluster, url: str) -> str:
    """A client chooses the first server that is ready in time, which on a busy machine need not be the first."""
    return next(server.name for server in regions.servers if server.url == url)


def test_both_sides_of_a_partition_leave_a_conflict(regions: Cluster, name: str) -> None:
    gb, us = regions.client("london").collection(name), regions.client("us").collection(name)
    with regions.partition("gb", ["virginia"]):
        gb.put("a", {"color": "red"})
        assert not us.put("a", {"color": "blue"}, replicas=1, replicas_timeout=0.05).replicated
        assert gb.count(conflicts=True) == 0
        # The end of the block finds that the fault has ended.
        regions.heal()

    document = gb.get("a", conflicts=True)
    assert document is not None
    [conflict] = document.conflicts
    assert (conflict.pointer, sorted(conflict.values)) == ("/color", ["blue", "red"])
    assert conflict.values[0] == document.value["color"]
    assert [found.conflicts for found in us.list(conflicts=True)] == [[conflict]]


def test_calls_and_feeds_leave_a_crashed_server(regions: Cluster, name: str) -> None:
    knot = regions.client("leeds", "london")
    documents = knot.collection(name)
    # The other server must confirm more writes than fit one request.
    for n in range(20):
        documents.put(f"{n:02}", {}, replicas=2, replicas_timeout=60)

    crashed = knot.server
    with documents.changes(since="now") as feed, regions.crash(name_of(regions, crashed)):
        assert documents.count() == 20
        assert next(event for event in feed if isinstance(event, Reset))
        assert [type(next(feed)) for _ in range(21)] == [Changed] * 20 + [SnapshotEnd]
        assert crashed not in (knot.server, feed.server)


@pytest.mark.anyio
async def test_a_cancelled_call_leads_away_from_a_server_that_hangs(regions: Cluster, name: str) -> None:
    async with regions.async_client("leeds", "virginia") as knot:
        documents = knot.collection(name)
        assert await documents.count() == 0
        paused = knot.server
        with regions.fault("pause", node=name_of(regions, paused)):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(documents.count(), 0.1)
            assert knot.server != paused
            assert await documents.count() == 0


@pytest.mark.anyio
async def test_more_calls_than_the_limit_wait_for_their_turn(regions: Cluster, name: str) -> None:
    async with regions.async_client("us") as knot:
        documents = knot.collection(name)
        assert await asyncio.gather(*(documents.get("a") for _ in range(140))) == [None] * 140


def test_a_write_with_an_unknown_outcome_counts_once_when_repeated(regions: Cluster, name: str) -> None:
    hasty = regions.client("leeds", timeout=0.2).collection(name)
    with regions.fault("pause", node="leeds"), pytest.raises(KnotError) as caught:
        hasty.increment("a", "/n")
    assert caught.value.kind == "outcome-unknown"

    documents = regions.client("london").collection(name)
    documents.increment("a", "/n", idempotency_key=caught.value.idempotency_key)
    regions.sync()
    assert [document.value for document in documents.list()] == [{"n": 1}]


def test_a_feed_finds_a_server_of_its_zone(regions: Cluster, name: str) -> None:
    knot = regions.client("gb", "us")
    knot.collection(name).put("global", {})
    regions.client("us").collection(name).in_zone("us").put("local", {})

    with knot.collection(name).in_zone("us").changes() as feed:
        change = next(feed)
        assert isinstance(change, Changed)
        assert change.key == "local"
        assert isinstance(next(feed), SnapshotEnd)


def test_a_delay_slows_replication(regions: Cluster, name: str) -> None:
    documents = regions.client("us").collection(name)
    with regions.delay("gb", "us", 0.2):
        start = time.monotonic()
        assert documents.put("a", {}, replicas=1, replicas_timeout=60).replicated
        assert time.monotonic() - start >= 0.3


def test_an_unknown_place_is_an_error(regions: Cluster) -> None:
    with pytest.raises(ClusterError, match="london in gb"):
        regions.client("paris")
    with pytest.raises(ClusterError, match="paris"):
        regions.crash("paris")
