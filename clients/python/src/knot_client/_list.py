"""Turns the options of a list into parameters, and decodes its pages."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any, TypedDict

from ._conditions import Field
from ._errors import KnotError
from ._request import Parameter, percent_encode
from ._results import Document, Page, decode_conflicts

PAGE_DOCUMENTS_MAX = 1000
# The room for keys in one request. A URL of 8 KiB must also hold the path and the cursor of a page.
KEY_PARAMETER_BYTES_MAX = 5 << 10

FieldList = str | Field | Iterable[str | Field]


class Selection(TypedDict, total=False):
    """The keyword arguments that select the documents of a list or a count."""

    prefix: str | None
    """Only keys that begin with this text."""
    where: str | Iterable[str]
    """Conditions that must all hold. Build them with `field`."""
    keys: Iterable[str] | None
    """Only these keys, which must fit the 8 KiB of a URL. An empty list selects nothing."""
    conflicts: bool
    """Only documents that have conflicts."""


class ListOptions(Selection, total=False):
    """The keyword arguments of a list."""

    order: FieldList
    """The fields to sort by, such as `"due.desc,title"` or `field(name).descending()`. The key decides last."""
    fields: FieldList
    """Only these fields of each value, such as `"title,address.city"` or `[field(name)]`."""
    after: str | None
    """The `next` of an earlier page."""


def list_query(
    *,
    prefix: str | None = None,
    where: str | Iterable[str] = (),
    keys: Iterable[str] | None = None,
    conflicts: bool = False,
    order: FieldList = (),
    fields: FieldList = (),
    after: str | None = None,
) -> dict[str, Parameter]:
    return {
        "prefix": prefix,
        "where": as_list(where),
        "key": None if keys is None else as_list(keys),
        "conflicts": conflicts,
        "order": _join(order),
        "fields": _join(fields),
        "after": after,
    }


def as_list(texts: str | Iterable[str]) -> list[str]:
    """Takes one string for one item, and not for its characters."""
    return [texts] if isinstance(texts, str) else list(texts)


def split_keys(keys: Iterable[str]) -> Iterator[list[str]]:
    """Yields as many keys as fit one request."""
    part: list[str] = []
    part_bytes = 0
    for key in dict.fromkeys(as_list(keys)):
        key_bytes = len("&key=") + len(percent_encode(key))
        if part and part_bytes + key_bytes > KEY_PARAMETER_BYTES_MAX:
            yield part
            part = []
            part_bytes = 0
        part.append(key)
        part_bytes += key_bytes
    if part:
        yield part


def decode_page(body: Any, query: dict[str, Parameter]) -> Page:
    if body["next"] is not None and body["next"] == query["after"]:
        raise ValueError("the pages do not advance")
    return Page(
        documents=[_decode_row(row) for row in body["data"]],
        next=body["next"],
        count=body["count"] if query.get("count") else None,
        damaged=body.get("damaged", []),
        incomplete=body.get("incomplete", False),
        unconfirmed=body.get("unconfirmed", False),
        warnings=body.get("warnings", []),
    )


def is_whole(page: Page) -> bool:
    return not page.incomplete and not page.damaged


def lacks_documents() -> KnotError:
    return KnotError("damaged", "the result lacks documents that are damaged or missing on the server")


def _decode_row(row: Any) -> Document:
    modified = datetime.fromisoformat(row["modified"]) if row.get("modified") else None
    return Document(row["key"], row["value"], row["etag"], decode_conflicts(row), modified=modified)


def _join(items: FieldList) -> str | None:
    return ",".join(map(str, [items] if isinstance(items, str | Field) else items)) or None
