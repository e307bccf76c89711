"""Turns a write of one document and its options into a request."""

import secrets
from typing import Any, TypedDict

from ._json import encode_json, encode_text
from ._request import Duration, Parameter, Request, header_value, quoted_etag, to_seconds, ttl_parameter
from ._results import Written
from ._transport import Response

PUT = "application/json"
MERGE_PATCH = "application/merge-patch+json"
JSON_PATCH = "application/json-patch+json"
INCREMENT = "application/vnd.knot.increment+json"

# The server's default.
REPLICAS_TIMEOUT_SECONDS = 5


class WriteOptions(TypedDict, total=False):
    """The keyword arguments of every write."""

    if_match: str | None
    """Writes only if the document has this etag, or with `*` if it exists. Each server checks that by itself."""
    base: str | None
    """The version that you have edited: an etag, `Written.base` of your previous edit, or `"none"` if you had no such
    document. The write applies to that version, and merges with everything since."""
    replicas: int | None
    """Also waits until this many other servers hold the write. If `replicas_timeout` passes first, the call still
    succeeds, and `Written.replicated` is false."""
    replicas_timeout: Duration
    """How long to wait for `replicas`: 5 s by default, and at most 60 s."""
    idempotency_key: str | None
    """Names this write, so that repeating the call counts once. By default, the client picks a random key."""
    retry: bool | None
    """Whether the client repeats a write that may have been applied. It does by default, except for a delete without
    `base`, because servers before 0.1.3 ignore the key of a delete."""


class EditOptions(WriteOptions, total=False):
    """The keyword arguments of every write other than a delete."""

    if_absent: bool
    """Writes only if the document is missing or deleted."""
    ttl: Duration | str | None
    """The document expires after this time, such as `30`, `"1h"` or `"never"`, unless a later write renews it."""
    initial_ttl: Duration | str | None
    """It acts like `ttl`, but only if the write creates the document."""
    recreate: bool
    """Lets a merge or an increment create a deleted or expired document again."""


def write_request(
    path: str,
    content_type: str | None,
    value: object,
    /,
    *,
    if_match: str | None = None,
    base: str | None = None,
    replicas: int | None = None,
    replicas_timeout: Duration = REPLICAS_TIMEOUT_SECONDS,
    idempotency_key: str | None = None,
    retry: bool | None = None,
    if_absent: bool = False,
    ttl: Duration | str | None = None,
    initial_ttl: Duration | str | None = None,
    recreate: bool = False,
) -> Request:
    """Without a content type, the write is a delete."""
    headers = {}
    if if_match is not None:
        headers["if-match"] = "*" if if_match == "*" else quoted_etag("if_match", if_match)
    if if_absent:
        headers["if-none-match"] = "*"
    if base is not None:
        headers["knot-base"] = base if base == "none" else quoted_etag("base", base)

    # A document remembers 10,000 keys, so frequent renewals would grow it. Repeating a plain one does no harm.
    is_renewal = ttl is not None and content_type in (PUT, MERGE_PATCH) and not headers
    if idempotency_key is not None:
        headers["idempotency-key"] = header_value("the idempotency key", idempotency_key)
    elif not is_renewal:
        headers["idempotency-key"] = secrets.token_hex(16)

    query, wait_seconds = replicas_query(replicas, replicas_timeout)
    query |= {"ttl": ttl_parameter(ttl), "initial_ttl": ttl_parameter(initial_ttl), "recreate": recreate}
    # An earlier release would ignore the header, but it refuses this parameter.
    query["require_base"] = base is not None

    if retry is None:
        retry = content_type is not None or base is not None
    if content_type is None:
        return Request("DELETE", path, query, headers, None, retry, wait_seconds)
    headers["content-type"] = content_type
    method = "PUT" if content_type == PUT else "PATCH"
    return Request(method, path, query, headers, encode_text(encode_json(value)), retry, wait_seconds)


def replicas_query(replicas: int | None, timeout: Duration) -> tuple[dict[str, Parameter], float]:
    """Returns the parameters of a wait for replicas, and the seconds that it may take."""
    if replicas is None:
        return {}, 0
    seconds = to_seconds("replicas_timeout", timeout)
    return {"w": replicas, "timeout": round(seconds * 1000)}, seconds


def decode_written(body: Any, response: Response) -> Written:
    return Written(
        etag=body["etag"],
        created=body["created"],
        changed=body["changed"],
        held_by=body["held_by"],
        replicated=response.status != 202,
        total=body.get("total"),
        base=body.get("base"),
    )
