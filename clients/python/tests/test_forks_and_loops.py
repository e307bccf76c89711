"""One client in several processes and event loops."""

import asyncio
import gc
import multiprocessing
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from standalone import DEADLINE_SECONDS, Standalone

from knot_client import AsyncClient, Changed, Client, Collection, Event, SnapshotEnd
from knot_client._transport import CALLS_MAX, STOPPED_LOOPS_MAX

# A worker of pytest-xdist has threads, which a child does not use.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture
def async_knot(standalone: Standalone) -> Iterator[AsyncClient]:
    client = AsyncClient(standalone.url, token=standalone.token, cacert=standalone.certificate)
    yield client
    asyncio.run(client.aclose())


def run_in_children(*bodies: Callable[[], object]) -> None:
    """Runs each function in a forked child, all at once, and fails unless all return."""
    children = [multiprocessing.get_context("fork").Process(target=body) for body in bodies]
    for child in children:
        child.start()
    for child in children:
        child.join(DEADLINE_SECONDS)
        child.kill()
    assert [child.exitcode for child in children] == [0] * len(children)


def key_of(event: Event) -> str:
    assert isinstance(event, Changed)
    return event.key


def test_children_get_their_own_responses_and_idempotency_keys(documents: Collection) -> None:
    def count() -> None:
        for _ in range(3):
            assert documents.increment("a", "/n").changed

    count()
    run_in_children(count, count, count)
    assert documents.increment("a", "/n").total == 13


def test_a_child_does_not_wait_for_the_locks_of_its_parent(knot: Client, documents: Collection) -> None:
    # No public call holds these for long enough to fork meanwhile.
    cluster = knot._route.cluster
    calls = asyncio.run(cluster.transport.call_limit())
    with ExitStack() as held:
        held.enter_context(cluster.ledger._lock.get())
        for _ in range(CALLS_MAX):
            held.enter_context(calls)  # type: ignore[arg-type]
        run_in_children(lambda: documents.put("a", {}))
    assert documents.count() == 1


def test_a_child_reads_and_closes_a_feed_without_disturbing_its_parent(knot: Client, documents: Collection) -> None:
    def read() -> None:
        assert key_of(next(feed)) == "a"
        feed.close()

    with documents.changes() as feed:
        assert isinstance(next(feed), SnapshotEnd)
        documents.put("a", {})
        run_in_children(read, feed.close, knot.close)
        documents.put("b", {})
        assert [key_of(next(feed)), key_of(next(feed))] == ["a", "b"]


def test_a_child_leaves_the_connections_of_an_event_loop_alone(async_knot: AsyncClient, name: str) -> None:
    documents = async_knot.collection(name)

    async def count_and_close() -> None:
        async with async_knot:
            await documents.increment("a", "/n")

    async def parent() -> None:
        async with await documents.changes() as feed:
            assert isinstance(await anext(feed), SnapshotEnd)
            assert await documents.count() == 0
            run_in_children(lambda: asyncio.run(count_and_close()))
            assert key_of(await anext(feed)) == "a"
            assert (await documents.increment("a", "/n")).total == 2

    asyncio.run(parent())


@pytest.mark.filterwarnings("error")
def test_successive_event_loops_share_a_client_and_leave_nothing_open(async_knot: AsyncClient, name: str) -> None:
    loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()

    async def count() -> int | None:
        loops.add(asyncio.get_running_loop())
        return (await async_knot.collection(name).increment("a", "/n")).total

    assert [asyncio.run(count()) for _ in range(4)] == [1, 2, 3, 4]
    # A socket that is still open warns here.
    gc.collect()
    assert len(loops) <= 1


def test_a_feed_resumes_in_another_event_loop(
    async_knot: AsyncClient, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    documents = async_knot.collection(name)
    feed = asyncio.run(documents.changes(since="now"))

    async def write_and_read(key: str) -> str:
        await documents.put(key, {})
        while isinstance(event := await anext(feed), SnapshotEnd):
            pass
        return key_of(event)

    assert [asyncio.run(write_and_read(key)) for key in "ab"] == ["a", "b"]
    asyncio.run(feed.aclose())
    assert caplog.text == ""


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_event_loops_without_a_shutdown_do_not_pile_up(async_knot: AsyncClient, name: str) -> None:
    loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()
    for _ in range(STOPPED_LOOPS_MAX + 3):
        loop = asyncio.new_event_loop()
        loops.add(loop)
        assert loop.run_until_complete(async_knot.collection(name).count()) == 0
        loop.close()
    gc.collect()
    assert len(loops) <= STOPPED_LOOPS_MAX

    asyncio.run(async_knot.aclose())
    gc.collect()
