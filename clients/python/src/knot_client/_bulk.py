"""Imports documents, with many records in each request."""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from ._errors import KnotError
from ._failover import Route
from ._json import decoding, encode_json, encode_text
from ._request import Request
from ._results import FailedRecord, Imported
from ._transport import Response

Record = tuple[str, Mapping[str, Any] | None]
"""A key with its document, or with `None` to delete the document."""

REQUEST_RECORDS_MAX = 1000
# A request ends with the record that reaches this size.
REQUEST_BYTES_MAX = 1 << 20
# The most failures and warnings that a result lists.
LISTED_MAX = 1000


async def import_records(route: Route, request: Request, records: Iterable[Record]) -> Imported:
    """Sends the records in order, each part as the body of `request`."""
    imported = Imported()

    async def finish(response: Response) -> None:
        content = await response.content(route.cluster.timeout_seconds + request.extra_wait_seconds)
        with decoding(response.server):
            *failures, summary = map(json.loads, content.splitlines())
            # The header has left before the last records were written, so its token may lack them.
            if summary.get("causal") not in (None, response.headers.get("knot-causal")):
                route.cluster.ledger.import_(summary["causal"])
            if not summary["done"]:
                raise KnotError("unavailable", f"{response.server} has stopped: {summary['error']}", response.server)

            _add_summary(imported, summary)
            for failure in failures[: LISTED_MAX - len(imported.failures)]:
                index = failure["index"]
                imported.failures.append(FailedRecord(sent + index, keys[index], failure["status"], failure["error"]))

    sent = 0
    try:
        for keys, body in _split(records):
            await route.send(replace(request, body=body), finish)
            sent += len(keys)
    except KnotError as error:
        error.add_note(f"the server has processed the first {sent} records of the import")
        raise
    return imported


def _split(records: Iterable[Record]) -> Iterator[tuple[list[str], bytes]]:
    """Yields the keys and the body of each request."""
    keys: list[str] = []
    body = bytearray()
    for key, value in records:
        keys.append(key)
        body += _encode_record(key, value)
        if len(keys) == REQUEST_RECORDS_MAX or len(body) >= REQUEST_BYTES_MAX:
            yield keys, bytes(body)
            keys = []
            body.clear()
    if keys:
        yield keys, bytes(body)


def _encode_record(key: object, value: object) -> bytes:
    # With any other value, the server would take the line for a document, and not for a key with a document.
    if not isinstance(key, str) or not (value is None or isinstance(value, Mapping)):
        raise KnotError("invalid", f"the record {key!r} must have a string as its key, and a mapping or None as value")
    try:
        content = '"deleted":true' if value is None else f'"value":{encode_json(value)}'
        return encode_text(f'{{"key":{encode_json(key)},{content}}}\n')
    except KnotError as error:
        raise KnotError("invalid", f"in the record {key!r}, {error}") from None


def _add_summary(imported: Imported, summary: dict[str, Any]) -> None:
    imported.created += summary["created"]
    imported.changed += summary["changed"]
    imported.unchanged += summary["unchanged"]
    imported.deleted += summary["deleted"]
    imported.failed += summary["failed"]
    imported.unreplicated += summary["unreplicated"]
    imported.warnings += summary["warnings"][: LISTED_MAX - len(imported.warnings)]
