"""What calls return."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any


@dataclass(frozen=True, slots=True)
class Conflict:
    """A place that concurrent writes have set to different values."""

    pointer: str
    """The place, as a JSON Pointer."""
    values: list[Any]
    """The winner comes first."""
    nodes: list[str]
    """For each value, the id of the server that wrote it."""


@dataclass(frozen=True, slots=True)
class Document:
    """A value, and the state of the document that it was read from."""

    key: str
    value: dict[str, Any]
    etag: str
    """Pass it as `if_match` to replace only this state, or as `base` to merge with later writes."""
    conflicts: list[Conflict] = field(default_factory=list)
    """It is filled only if the call had `conflicts=True`."""
    revived: bool = False
    """From `get` with `conflicts=True`: a concurrent edit has overridden a delete."""
    expires_in_seconds: int | None = None
    """From `get`: the time until the document's deadline, if it has one."""
    modified: datetime | None = None
    """From a list: the time of the latest change."""


@dataclass(frozen=True, slots=True)
class Page:
    """One page of a list. It can be short or empty although more follow."""

    documents: list[Document]
    next: str | None
    """Pass it as `after` to read the next page. It is `None` on the last page."""
    count: int | None = None
    """With `count=True`, the number of matching documents on all pages."""
    damaged: list[str] = field(default_factory=list)
    """The keys that the server has omitted because they are damaged there."""
    incomplete: bool = False
    """The server is behind its cluster, or has damaged documents that it cannot name."""
    unconfirmed: bool = False
    """The server cannot tell whether it is behind its cluster, as during a partition."""
    warnings: list[str] = field(default_factory=list)
    """The parts of `where` and `order` that are valid, but look mistyped."""


@dataclass(frozen=True, slots=True)
class Written:
    """A write that is durable on the server that took it."""

    etag: str
    """The document's state after the write."""
    created: bool
    """The document was missing or deleted. It is false if an earlier attempt created the document."""
    changed: bool
    """It is false if the write had no effect, or if the server held an earlier attempt."""
    held_by: int
    """The number of other servers that are known to hold the write durably."""
    replicated: bool
    """It is false if the wait for `replicas` timed out. The write still replicates later."""
    total: int | None
    """For an increment, the counter's value on that server right after it."""
    base: str | None
    """After a write with `base`, that version with only this write. Pass it as the base of your next edit."""


@dataclass(frozen=True, slots=True)
class FailedRecord:
    """A record of an import that the server has refused."""

    line: int
    """The line on which the record begins, or its position among the documents. Both count from 1."""
    key: str | None
    """It is `None` if the record has no valid key."""
    status: int
    """The HTTP status of the same write as a single request."""
    error: str


@dataclass(slots=True)
class Imported:
    """How many records of an import had each outcome."""

    created: int = 0
    changed: int = 0
    unchanged: int = 0
    deleted: int = 0
    failed: int = 0
    unreplicated: int = 0
    """The writes, which also count above, for which the wait for `replicas` timed out."""
    failures: list[FailedRecord] = field(default_factory=list)
    """The first 1,000 failed records."""
    warnings: list[str] = field(default_factory=list)
    """The server's first 1,000 remarks about the input."""


def decode_conflicts(holder: dict[str, Any]) -> list[Conflict]:
    """Decodes the field `conflicts` of a response, a row or an event."""
    conflicts = []
    for conflict in holder.get("conflicts", ()):
        values = [side["value"] for side in conflict["values"]]
        nodes = [side["node"] for side in conflict["values"]]
        conflicts.append(Conflict(conflict["pointer"], values, nodes))
    return conflicts
