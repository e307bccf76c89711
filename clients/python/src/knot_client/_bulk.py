"""Imports documents, with many records in each request."""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Literal, TypedDict

from ._errors import KnotError
from ._failover import Route
from ._json import decoding, encode_json, encode_text
from ._request import Duration, Request, ttl_parameter
from ._results import FailedRecord, Imported
from ._transport import Response
from ._write import REPLICAS_TIMEOUT_SECONDS, replicas_query

Record = tuple[str, Mapping[str, Any] | None]
"""A key with its document, or with `None` to delete the document."""

REQUEST_RECORDS_MAX = 1000
# A request ends with the record that reaches this size.
REQUEST_BYTES_MAX = 1 << 20
# The most failures and warnings that a result lists.
LISTED_MAX = 1000


class ImportOptions(TypedDict, total=False):
    """The keyword arguments of an import."""

    mode: Literal["replace", "create", "merge"]
    """What happens to an existing document: `replace` by default, `create` leaves it, and `merge` patches it."""
    ttl: Duration | str | None
    """Each written document expires after this time."""
    replicas: int | None
    """Also waits until this many other servers hold each write. Check `Imported.unreplicated`."""
    replicas_timeout: Duration
    """How long to wait for `replicas`: 5 s by default, and at most 60 s."""
    dry_run: bool
    """The server checks and counts the records, but writes nothing."""


class Import:
    """The requests of one import, and the sum of their results."""

    def __init__(
        self,
        route: Route,
        path: str,
        key_field: str | None,
        /,
        *,
        mode: str | None = None,
        ttl: Duration | str | None = None,
        replicas: int | None = None,
        replicas_timeout: Duration = REPLICAS_TIMEOUT_SECONDS,
        dry_run: bool = False,
    ) -> None:
        query, wait_seconds = replicas_query(replicas, replicas_timeout)
        query |= {"key": key_field, "mode": mode, "ttl": ttl_parameter(ttl), "dry_run": dry_run, "errors_only": True}
        self._route = route
        self._request = Request("POST", path, query, extra_wait_seconds=wait_seconds)
        self._imported = Imported()
        # Each record of the earlier requests was one line.
        self._records_sent = 0

    async def send_records(self, records: Iterable[Record]) -> Imported:
        try:
            for lines in _split(records):
                await self.send_file(b"".join(lines))
                self._records_sent += len(lines)
        except KnotError as error:
            error.add_note(f"the server has processed the first {self._records_sent} records of the import")
            raise
        return self._imported

    async def send_file(self, content: bytes) -> Imported:
        await self._route.send(replace(self._request, body=content), self._on_response)
        return self._imported

    async def _on_response(self, response: Response) -> None:
        cluster = self._route.cluster
        content = await response.content(cluster.timeout_seconds + self._request.extra_wait_seconds)
        with decoding(response.server):
            *failures, summary = map(json.loads, content.splitlines())
            # The server can send the header's token before it has written the last records.
            cluster.ledger.import_(summary.get("causal", ""))
            if not summary["done"]:
                raise KnotError("unavailable", f"{response.server} has stopped: {summary['error']}", response.server)
            self._add(summary, failures)

    def _add(self, summary: dict[str, Any], failures: list[dict[str, Any]]) -> None:
        imported = self._imported
        imported.created += summary["created"]
        imported.changed += summary["changed"]
        imported.unchanged += summary["unchanged"]
        imported.deleted += summary["deleted"]
        imported.failed += summary["failed"]
        imported.unreplicated += summary["unreplicated"]

        imported.warnings += summary["warnings"][: LISTED_MAX - len(imported.warnings)]
        for failure in failures[: LISTED_MAX - len(imported.failures)]:
            line = self._records_sent + failure["line"]
            imported.failures.append(FailedRecord(line, failure.get("key"), failure["status"], failure["error"]))


def _split(records: Iterable[Record]) -> Iterator[list[bytes]]:
    """Yields the lines of each request."""
    lines: list[bytes] = []
    size_bytes = 0
    for key, value in records:
        lines.append(_encode_record(key, value))
        size_bytes += len(lines[-1])
        if len(lines) == REQUEST_RECORDS_MAX or size_bytes >= REQUEST_BYTES_MAX:
            yield lines
            lines = []
            size_bytes = 0
    if lines:
        yield lines


def _encode_record(key: object, value: object) -> bytes:
    # With any other value, the server would take the line for a document, and not for a key with a document.
    if not isinstance(key, str) or not (value is None or isinstance(value, Mapping)):
        raise KnotError("invalid", f"the record {key!r} must have a string as its key, and a mapping or None as value")
    try:
        content = '"deleted":true' if value is None else f'"value":{encode_json(value)}'
        return encode_text(f'{{"key":{encode_json(key)},{content}}}\n')
    except KnotError as error:
        raise KnotError("invalid", f"in the record {key!r}, {error}") from None
