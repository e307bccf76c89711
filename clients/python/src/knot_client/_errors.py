"""Why a call failed."""

import json
from typing import Any, Literal

ErrorKind = Literal[
    "invalid",  # The settings or the request are wrong. Repeating the call does not help.
    "unauthenticated",  # The token is missing, wrong or expired (401).
    "forbidden",  # The token lacks a permission or grant (403).
    "not-found",  # The document does not exist (404).
    "deleted",  # The document is deleted (410).
    "conflict",  # The request conflicts with the current state, as when the `test` of a JSON Patch fails (409).
    "precondition-failed",  # A condition on the etag failed (412). `body["etag"]` has the current one.
    "unprocessable",  # The result breaks the schema, or the idempotency key names another edit (422).
    "wrong-zone",  # No reachable server of the list is in the zone (421).
    "disk-full",  # The server's disk is full (507). The write was not applied.
    "behind",  # No reachable server holds this client's writes. Retry later, or drop the causal token.
    "invalid-causal-token",  # The causal token is malformed, or from another cluster. Drop it.
    "unavailable",  # No server could serve the request, and it had no effect. Retry later.
    "untrusted",  # The server's certificate failed verification.
    "outcome-unknown",  # The write may or may not have been applied.
    "decode",  # The response is not what a knot server sends.
    "too-large",  # A response or an event exceeds its limit.
    "damaged",  # The server has left documents out of a list, because they are damaged or it is behind.
    "closed",  # The application has closed the client.
]

_KIND_OF_STATUS: dict[int, ErrorKind] = {
    401: "unauthenticated",
    403: "forbidden",
    404: "not-found",
    408: "unavailable",
    409: "conflict",
    410: "deleted",
    412: "precondition-failed",
    421: "wrong-zone",
    422: "unprocessable",
    429: "unavailable",
    507: "disk-full",
}


class KnotError(Exception):
    """The error of every call. Decide what to do by its `kind`."""

    def __init__(self, kind: ErrorKind, message: str, server: str | None = None) -> None:
        # With these `args`, the error survives pickling, as between the processes of a pool.
        super().__init__(kind, message)
        self.kind: ErrorKind = kind
        self.server = server
        """The URL of the server that failed."""
        self.status: int | None = None
        """The HTTP status, if the server has refused the request."""
        self.body: dict[str, Any] = {}
        """The fields of the refusal, such as `error` and `hint`. It is empty if they are not JSON."""
        self.idempotency_key: str | None = None
        """With `outcome-unknown`: pass it to the same call to repeat the write."""

    def __str__(self) -> str:
        return str(self.args[1])


class NoResponse(KnotError):
    """A request has no complete response."""

    was_sent = True
    """Whether the request may have reached the server."""
    is_broken = False
    """Whether the connection broke, so that a new connection to the same URL may work."""


def broken_connection(server: str, why: str) -> NoResponse:
    error = NoResponse("unavailable", f"{server} {why}", server)
    error.is_broken = True
    return error


def refusal(server: str, status: int, content: bytes) -> KnotError:
    """Returns the error for a response with an error status."""
    try:
        body = json.loads(content)
    except (ValueError, RecursionError):
        body = {}
    if not isinstance(body, dict) or not isinstance(body.get("error"), str):
        body = {}

    message = f"{server} answered {status}" + (f": {body['error']}" if body else "")
    error = KnotError(_KIND_OF_STATUS.get(status, "unavailable" if status >= 500 else "invalid"), message, server)
    error.status = status
    error.body = body
    if body.get("causal") == "behind":
        error.kind = "behind"
    elif body.get("causal") == "invalid":
        error.kind = "invalid-causal-token"
    if isinstance(body.get("hint"), str):
        error.add_note(f"hint: {body['hint']}")
    return error
