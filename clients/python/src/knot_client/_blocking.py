"""The blocking client. It runs the coroutines of the async classes on a transport that never suspends."""

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from ._client import BaseClient
from ._collection import AsyncCollection
from ._events import Event
from ._feed import AsyncFeed
from ._transport import BlockingTransport

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


class Client(BaseClient):
    """A blocking client. Several threads may share it. Close it, or use `with`."""

    _transport_type = BlockingTransport

    def collection(self, name: str) -> "Collection":
        """Returns the global collection of this name, which need not exist yet."""
        return Collection(AsyncCollection(self._route, name))

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Calls any other JSON route. `path` is percent-encoded. The client never repeats such a write."""
        return _run(self._call(method, path, body))

    def close(self) -> None:
        """Closes the connections, and ends the feeds. Later calls fail with `closed`."""
        _run(self._route.cluster.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Feed:
    """The latest state of each document, and then live changes. Read it with `for`, and close it.

    One thread reads a feed, and any thread may close it.
    """

    def __init__(self, feed: AsyncFeed) -> None:
        self._feed = feed

    @property
    def position(self) -> str | None:
        """The id of the last event returned. To resume in another feed with the same query, pass it as `since`."""
        return self._feed.position

    @property
    def server(self) -> str:
        """The URL of the server that the feed uses."""
        return self._feed.server

    def close(self) -> None:
        """Releases the connection, and ends a loop that is reading."""
        _run(self._feed.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            return _run(anext(self._feed))
        except StopAsyncIteration:
            raise StopIteration from None


def _run(awaitable: Awaitable[T]) -> T:
    try:
        next(awaitable.__await__())
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a coroutine of the blocking client has suspended")


def _iterate(items: AsyncIterator[T]) -> Iterator[T]:
    while True:
        try:
            yield _run(anext(items))
        except StopAsyncIteration:
            return


def _open_feed(opening: Awaitable[AsyncFeed]) -> Feed:
    return Feed(_run(opening))


def _blocking(
    method: Callable[Concatenate[AsyncCollection, P], R], finish: Callable[[R], T]
) -> Callable[Concatenate["Collection", P], T]:
    """Returns a method with the parameters and the documentation of `method`, whose result has passed `finish`."""

    @functools.wraps(method, assigned=("__name__", "__doc__"))
    def blocking(self: "Collection", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self._collection, *args, **kwargs))

    return blocking


class Collection:
    """The documents of one collection, from `Client.collection`. It has the methods of `AsyncCollection`."""

    def __init__(self, collection: AsyncCollection) -> None:
        self._collection = collection

    def in_zone(self, zone: str) -> "Collection":
        """Returns the collection of this name that only the servers of `zone` hold."""
        return Collection(self._collection.in_zone(zone))

    get = _blocking(AsyncCollection.get, _run)
    get_many = _blocking(AsyncCollection.get_many, _run)
    put = _blocking(AsyncCollection.put, _run)
    merge = _blocking(AsyncCollection.merge, _run)
    patch = _blocking(AsyncCollection.patch, _run)
    increment = _blocking(AsyncCollection.increment, _run)
    delete = _blocking(AsyncCollection.delete, _run)
    page = _blocking(AsyncCollection.page, _run)
    list = _blocking(AsyncCollection.list, _iterate)
    count = _blocking(AsyncCollection.count, _run)
    changes = _blocking(AsyncCollection.changes, _open_feed)
    import_documents = _blocking(AsyncCollection.import_documents, _run)
    import_text = _blocking(AsyncCollection.import_text, _run)
