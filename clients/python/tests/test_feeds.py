"""Feeds and calls beside threads, tasks and restarts."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from standalone import DEADLINE_SECONDS, Standalone

from knot_client import AsyncClient, AsyncCollection, Changed, Client, Collection, Interrupted, KnotError, SnapshotEnd


@pytest.fixture
async def async_documents(standalone: Standalone, name: str) -> AsyncIterator[AsyncCollection]:
    async with AsyncClient(standalone.url, token=standalone.token, cacert=standalone.certificate) as client:
        yield client.collection(name)


def test_a_feed_resumes_after_its_server_has_restarted(standalone: Standalone, documents: Collection) -> None:
    documents.put("before", {})
    with documents.changes() as feed, documents.changes(since="now", reconnects_max=1) as impatient:
        assert [type(next(feed)), type(next(feed))] == [Changed, SnapshotEnd]
        standalone.kill()
        try:
            assert isinstance(next(feed), Interrupted)
            with pytest.raises(KnotError, match="cannot reach"):
                list(impatient)
        finally:
            standalone.start()
        documents.put("after", {})

        change = next(feed)
        assert isinstance(change, Changed)
        assert change.key == "after"
        assert next(feed) == SnapshotEnd(incomplete=False)
        assert list(impatient) == []


def test_a_silent_feed_reconnects(documents: Collection) -> None:
    with documents.changes(silence=0.5) as feed:
        events = (event for event in feed if isinstance(event, Interrupted))
        assert "in time" in str(next(events).error)
        documents.put("a", {})
        assert next(event.key for event in feed if isinstance(event, Changed)) == "a"


@pytest.mark.parametrize("closed", ["feed", "client"])
def test_another_thread_ends_a_feed(knot: Client, documents: Collection, closed: str) -> None:
    with documents.changes() as feed, ThreadPoolExecutor(1) as thread:
        assert isinstance(next(feed), SnapshotEnd)
        rest = thread.submit(list, feed)
        # This round trip lets the thread begin its read.
        assert documents.count() == 0
        (feed if closed == "feed" else knot).close()
        # The next heartbeat would wake the thread after 15 s.
        assert rest.result(10) == []


@pytest.mark.anyio
async def test_another_task_ends_a_feed(async_documents: AsyncCollection) -> None:
    feed = await async_documents.changes()
    assert isinstance(await anext(feed), SnapshotEnd)
    rest = asyncio.ensure_future(anext(feed, None))
    assert await async_documents.count() == 0
    await feed.aclose()
    assert await asyncio.wait_for(rest, 10) is None


@pytest.mark.anyio
async def test_a_cancelled_read_loses_no_event(async_documents: AsyncCollection) -> None:
    async with await async_documents.changes(since="now") as feed:
        assert isinstance(await anext(feed), SnapshotEnd)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(feed), 0.01)
        await async_documents.put("a", {"n": 1})
        change = await asyncio.wait_for(anext(feed), DEADLINE_SECONDS)
    assert isinstance(change, Changed)
    assert change.value == {"n": 1}


@pytest.mark.anyio
async def test_the_blocking_client_works_inside_an_event_loop(documents: Collection) -> None:
    documents.put("a", {})
    assert [document.key for document in documents.list()] == ["a"]
