"""The change feed, across lost connections."""

import random
from collections import deque
from dataclasses import replace
from typing import Self

from ._errors import KnotError, broken_connection
from ._events import Event, EventParser, Interrupted, ServerEvent, decode_event
from ._failover import Route
from ._request import Request
from ._transport import Response

# Three missed heartbeats.
SILENCE_SECONDS = 45
# The pauses add up to at most 36 s.
RECONNECTS_MAX = 12
PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 5


class AsyncFeed:
    """The latest state of each document, and then live changes. Read it with `async for`, and close it.

    The feed reads only on demand, so a slow reader holds back the server. Cancelling a read loses no event.
    """

    def __init__(
        self, route: Route, request: Request, *, zone: str | None, silence_seconds: float, reconnects_max: int
    ) -> None:
        # A position is valid on one server, so the feed must not follow the failovers of other calls.
        self._route = route.fork()
        self._request = request
        self._zone = zone
        self._silence_seconds = silence_seconds
        self._reconnects_max = reconnects_max
        self._position: str | None = None
        self._connection: tuple[Response, EventParser] | None = None
        # The events of the last piece that the reader has not seen yet.
        self._received: deque[ServerEvent] = deque()
        # The number of lost connections since the last event.
        self._interruptions = 0
        self._is_reading = False
        self._is_closed = False

    @property
    def position(self) -> str | None:
        """The id of the last event returned. To resume in another feed with the same query, pass it as `since`."""
        return None if self._position == "now" else self._position

    @property
    def server(self) -> str:
        """The URL of the server that the feed uses."""
        return self._route.current

    async def aclose(self) -> None:
        """Releases the connection, and ends a loop that is reading."""
        self._is_closed = True
        connection = self._connection
        if not self._is_reading:
            await self._disconnect()
        elif connection:
            response, _ = connection
            response.interrupt()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        self._is_reading = True
        try:
            while not self._has_ended():
                if event := await self._advance():
                    return event
        except BaseException:
            # A cancelled read leaves its connection unusable. The next read resumes from the position.
            await self._disconnect()
            raise
        finally:
            self._is_reading = False
            if self._has_ended():
                await self._disconnect()
        raise StopAsyncIteration

    async def _open(self, since: str | None) -> None:
        """Fails unless some server accepts the feed now."""
        self._position = since
        try:
            await self._connect()
            # Reconnecting with `now` would skip changes, so the feed is open only once it has a real position.
            while since == "now" and not any(event.id for event in self._received):
                await self._receive()
        except BaseException:
            await self._disconnect()
            raise

    def _has_ended(self) -> bool:
        return self._is_closed or self._route.cluster.is_closed

    async def _advance(self) -> Event | None:
        """Takes one step: it decodes an event, reads from the connection, or reconnects."""
        try:
            if self._received:
                return self._decode(self._received.popleft())
            if self._connection:
                await self._receive()
            else:
                await self._pause()
                await self._connect()
        except KnotError as error:
            return await self._on_failure(error)
        return None

    def _decode(self, received: ServerEvent) -> Event | None:
        event = decode_event(received, self.server, self._zone)
        self._interruptions = 0
        self._position = received.id or self._position
        return event

    async def _on_failure(self, error: KnotError) -> Interrupted | None:
        await self._disconnect()
        if self._has_ended():
            return None
        if error.kind not in ("unavailable", "behind") or self._interruptions >= self._reconnects_max:
            self._is_closed = True
            raise error
        self._interruptions += 1
        self._route.doubt()
        return Interrupted(error)

    async def _pause(self) -> None:
        if self._interruptions == 0:
            return
        # The random part spreads the readers of a server that has restarted.
        seconds = min(PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN * 2 ** min(self._interruptions - 1, RECONNECTS_MAX))
        await self._route.cluster.transport.sleep(seconds * random.uniform(0.5, 1))

    async def _connect(self) -> None:
        request = replace(self._request, query={**self._request.query, "since": self._position})
        response = await self._route.send(request, _ensure_events)
        response.limit_silence(self._silence_seconds)
        self._route.cluster.feed_responses.add(response)
        self._connection = (response, EventParser(response.server))

    async def _receive(self) -> None:
        assert self._connection is not None
        response, parser = self._connection
        if not response.is_readable_here():
            # The next step resumes from the position, on a connection of this process and event loop.
            await self._disconnect()
            return
        piece = await response.read()
        if piece is None:
            raise broken_connection(response.server, "has closed the feed")
        self._received.extend(parser.parse(piece))

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._received.clear()
        if connection:
            response, _ = connection
            self._route.cluster.feed_responses.discard(response)
            await response.close()


async def _ensure_events(response: Response) -> Response:
    if not response.headers.get("content-type", "").startswith("text/event-stream"):
        await response.close()
        raise KnotError("decode", f"{response.server} has sent no stream of events", response.server)
    return response
