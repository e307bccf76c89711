"""A client for a knot cluster. `Client` blocks, and `AsyncClient` runs on asyncio or Trio.

The rules of failover, retries, causal tokens and feeds exist once, as coroutines that do no I/O themselves. They call a
`Transport`. The blocking transport never suspends, so `Client` runs the same coroutines without an event loop.
"""

from ._blocking import Client, Collection, Feed
from ._bulk import ImportOptions
from ._client import AsyncClient
from ._collection import AsyncCollection
from ._conditions import Condition, Field, all_of, any_of, field
from ._errors import ErrorKind, KnotError
from ._events import Changed, Deleted, Event, Interrupted, Left, Reset, SnapshotEnd
from ._feed import AsyncFeed
from ._list import ListOptions, Selection
from ._results import Conflict, Document, FailedRecord, Imported, Page, Written
from ._write import EditOptions, WriteOptions

__all__ = [
    "AsyncClient",
    "AsyncCollection",
    "AsyncFeed",
    "Changed",
    "Client",
    "Collection",
    "Condition",
    "Conflict",
    "Deleted",
    "Document",
    "EditOptions",
    "ErrorKind",
    "Event",
    "FailedRecord",
    "Feed",
    "Field",
    "ImportOptions",
    "Imported",
    "Interrupted",
    "KnotError",
    "Left",
    "ListOptions",
    "Page",
    "Reset",
    "Selection",
    "SnapshotEnd",
    "WriteOptions",
    "Written",
    "all_of",
    "any_of",
    "field",
]
