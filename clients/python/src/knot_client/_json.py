"""Encodes values exactly or not at all, and decodes responses."""

import json
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from ._errors import KnotError

INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**64 - 1
# It ends a cycle. A document has at most 32 levels, and a patch or an imported record wraps it in a few more.
DEPTH_MAX = 64


def encode_json(value: object) -> str:
    """Fails with `invalid` for a value that would be read back as another value."""
    return json.dumps(_to_plain(value, "", 0), ensure_ascii=False, separators=(",", ":"))


def encode_text(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise KnotError("invalid", "a string has an unpaired surrogate") from None


@contextmanager
def decoding(server: str) -> Iterator[None]:
    """Reports a response that lacks the expected form as `decode`."""
    try:
        yield
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise KnotError("decode", f"cannot decode the response of {server}: {error!r}", server) from error


def _to_plain(value: object, pointer: str, depth: int) -> object:
    if depth > DEPTH_MAX:
        raise _not_json(pointer, f"it contains itself, or is nested more than {DEPTH_MAX} levels deep")
    if isinstance(value, float) and not math.isfinite(value):
        raise _not_json(pointer, f"it is {value}")
    if isinstance(value, int) and not INTEGER_MIN <= value <= INTEGER_MAX:
        raise _not_json(pointer, "it is an integer beyond 64 bits")
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, list | tuple):
        return [_to_plain(item, f"{pointer}/{index}", depth + 1) for index, item in enumerate(value)]
    if not isinstance(value, Mapping):
        raise _not_json(pointer, f"it has the type {type(value).__name__}")

    fields = {}
    for name, item in value.items():
        # `json` would turn the name 1 into "1".
        if not isinstance(name, str):
            raise _not_json(pointer, f"the name of its field {name!r} is not a string")
        fields[name] = _to_plain(item, pointer + "/" + name.replace("~", "~0").replace("/", "~1"), depth + 1)
    return fields


def _not_json(pointer: str, why: str) -> KnotError:
    return KnotError("invalid", f"the value{f' at {pointer}' if pointer else ''} is not JSON: {why}")
