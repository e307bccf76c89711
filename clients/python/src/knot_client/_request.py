"""Describes a request, and encodes its parts."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from urllib.parse import quote

from ._errors import KnotError
from ._json import encode_text

Duration = float | timedelta
"""A number is in seconds."""
Parameter = str | int | Sequence[str] | None
"""A sequence repeats the parameter's name. `None` and `False` omit it."""

# A server's limit for a path with its query.
TARGET_BYTES_MAX = 8 << 10


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    """It is already encoded."""
    query: Mapping[str, Parameter] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    may_repeat: bool = False
    """Sending this write twice does no harm."""
    extra_wait_seconds: float = 0
    """How long the server may wait on purpose."""
    prerequisite: "Request | None" = None
    """A read that the server must serve first."""

    @property
    def is_read(self) -> bool:
        return self.method == "GET"

    def target(self) -> str:
        """Returns the path with the query."""
        pairs = []
        for name, given in self.query.items():
            if given is None or given is False:
                continue
            if isinstance(given, int):
                given = str(given).lower()
            for value in [given] if isinstance(given, str) else given:
                pairs.append(f"{name}={percent_encode(value)}")

        target = f"{self.path}?{'&'.join(pairs)}" if pairs else self.path
        if len(target) > TARGET_BYTES_MAX:
            raise KnotError("invalid", f"the path and query exceed {TARGET_BYTES_MAX} bytes")
        return target


def segment(what: str, name: object) -> str:
    """Encodes one part of a path. An empty name or a dot would select another route."""
    if not isinstance(name, str) or name in ("", ".", ".."):
        raise KnotError("invalid", f'{what} must be a string other than "", "." and ".."')
    return percent_encode(name)


def percent_encode(text: object) -> str:
    if not isinstance(text, str):
        raise KnotError("invalid", f"expected a string, not {type(text).__name__}")
    return quote(encode_text(text), safe="")


def header_value(what: str, value: object) -> str:
    """Returns `value` if it fits a header. The error does not quote it, because it may be a secret."""
    if not isinstance(value, str) or not re.fullmatch(r"[!-~]+", value):
        raise KnotError("invalid", f"{what} must consist of visible ASCII characters")
    return value


def bare_etag(etag: str) -> str:
    return etag.removeprefix("W/").strip('"')


def quoted_etag(what: str, etag: str) -> str:
    bare = bare_etag(header_value(what, etag))
    # These characters would turn one etag into a list.
    if not bare or '"' in bare or "," in bare:
        raise KnotError("invalid", f"{what} is not an etag")
    return f'"{bare}"'


def to_seconds(what: str, duration: Duration) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float) or not 0 < seconds < math.inf:
        raise KnotError("invalid", f"{what} must be a positive number of seconds, or a positive timedelta")
    return seconds


def ttl_parameter(ttl: Duration | str | None) -> str | None:
    if ttl is None or isinstance(ttl, str):
        return ttl
    return f"{round(to_seconds('a time to live', ttl) * 1000)}ms"
