"""The events of a feed, and their decoding from server-sent events."""

import json
from dataclasses import dataclass
from typing import Any

from ._errors import KnotError, broken_connection
from ._json import decoding
from ._results import Conflict, decode_conflicts

EVENT_BYTES_MAX = 128 << 20


@dataclass(frozen=True, slots=True)
class Changed:
    """The document matches the query. Store `value` under `key`."""

    key: str
    value: dict[str, Any] | None
    """It is `None` only if the document is damaged on this server."""
    etag: str
    conflicts: list[Conflict]
    """It is filled only if the feed has `conflicts=True`."""
    rank: str | None
    """With `limit`, ranks compare like their documents do in the order."""


@dataclass(frozen=True, slots=True)
class Deleted:
    """The document is deleted. Drop it, if you hold it."""

    key: str
    etag: str
    expired: bool
    """Its deadline has deleted it."""


@dataclass(frozen=True, slots=True)
class Left:
    """The document no longer matches the query. Drop it, if you hold it."""

    key: str
    etag: str


@dataclass(frozen=True, slots=True)
class Reset:
    """Discard what you have built from the feed, because all matching documents follow again."""

    reason: str


@dataclass(frozen=True, slots=True)
class SnapshotEnd:
    """The reader has the server's current state. Every connection has such an event."""

    incomplete: bool
    """That state may lack documents, because the server has not caught up with its cluster or has damaged data."""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The connection is lost, and the feed is about to reconnect."""

    error: KnotError


Event = Changed | Deleted | Left | Reset | SnapshotEnd | Interrupted


@dataclass(slots=True)
class ServerEvent:
    name: str = ""
    id: str | None = None
    data: bytes = b""


class EventParser:
    """Splits the body of one response into events. A knot server ends each line with a line feed."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._line = bytearray()
        self._event = ServerEvent()

    def parse(self, piece: bytes) -> list[ServerEvent]:
        """Returns the events that `piece` completes."""
        if len(self._event.data) + len(self._line) + len(piece) > EVENT_BYTES_MAX:
            raise KnotError("too-large", f"an event of the feed exceeds {EVENT_BYTES_MAX} bytes", self._server)

        events = []
        *line_ends, rest = piece.split(b"\n")
        for line_end in line_ends:
            line = (bytes(self._line) + line_end).removesuffix(b"\r")
            self._line.clear()
            if line:
                self._on_line(line)
                continue

            if self._event.name:
                events.append(self._event)
            self._event = ServerEvent()
        self._line += rest
        return events

    def _on_line(self, line: bytes) -> None:
        name, _, value = line.partition(b":")
        value = value.removeprefix(b" ")
        if name == b"event":
            self._event.name = value.decode(errors="replace")
        elif name == b"id":
            self._event.id = value.decode(errors="replace")
        elif name == b"data":
            self._event.data += value + b"\n"


def decode_event(received: ServerEvent, server: str, zone: str | None) -> Event | None:
    """Returns `None` for a heartbeat, a document of another zone, and an event that a later release has added."""
    if received.name not in ("change", "leave", "reset", "snapshot-end"):
        return None

    with decoding(server):
        data = json.loads(received.data)
        if received.name == "snapshot-end":
            concerns_others = zone is None and data.get("zone_only", False)
            return SnapshotEnd(incomplete=data.get("incomplete", False) and not concerns_others)
        if received.name == "reset":
            # Without an id, the server only ends the connection. The reader keeps its state, and resumes.
            if received.id is None:
                raise broken_connection(server, f"has ended the feed: {data.get('reason')}")
            return Reset(data.get("reason", ""))

        if data["scope"] != ("global" if zone is None else f"zone:{zone}"):
            return None
        if data["deleted"]:
            return Deleted(data["key"], data["etag"], data.get("expired", False))
        if received.name == "leave":
            return Left(data["key"], data["etag"])
        return Changed(data["key"], data.get("value"), data["etag"], decode_conflicts(data), data.get("rank"))
