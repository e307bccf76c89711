"""Builds the conditions of a query, so that a value from a user stays one value."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NoReturn

from ._errors import KnotError
from ._json import encode_json

Operand = str | int | float | bool | None


class Condition(str):
    """The text of a condition for `where`. It has no truth value, because `a or b` would silently drop `b`."""

    __slots__ = ()

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a condition has no truth value; write any_of(a, b) for `or`, all_of(a, b) for `and`, "
            "and field(name).not_ for `not`"
        )


def field(name: str | int, *nested: str | int) -> "Field":
    """Names a field, with one argument for each level: `field("address", "city")`.

    An integer is an index into an array. A dot in a name is part of that name.
    """
    return Field(".".join(map(_quote, (name, *nested))))


def any_of(*conditions: str) -> Condition:
    """Holds if at least one of the conditions does."""
    return Condition(f"or({','.join(conditions)})")


def all_of(*conditions: str) -> Condition:
    """Holds if all of the conditions do. A list for `where` has the same meaning."""
    return Condition(f"and({','.join(conditions)})")


@dataclass(frozen=True, eq=False)
class Field:
    """A field of a document, from `field`. Its methods return a condition for `where`, or an item of `order`."""

    _path: str
    _is_negated: bool = False

    @property
    def not_(self) -> "Field":
        """The condition that follows selects exactly the other documents, including those without the field."""
        return Field(self._path, not self._is_negated)

    def eq(self, value: Operand) -> Condition:
        """The field has this type and value."""
        return self._condition("eq", _quote(value))

    def neq(self, value: Operand) -> Condition:
        """The field is anything else, or is missing."""
        return self._condition("neq", _quote(value))

    def lt(self, value: str | float) -> Condition:
        """The field has the type of `value`, and is less."""
        return self._condition("lt", _quote(value))

    def lte(self, value: str | float) -> Condition:
        """The field has the type of `value`, and is less or equal."""
        return self._condition("lte", _quote(value))

    def gt(self, value: str | float) -> Condition:
        """The field has the type of `value`, and is greater."""
        return self._condition("gt", _quote(value))

    def gte(self, value: str | float) -> Condition:
        """The field has the type of `value`, and is greater or equal."""
        return self._condition("gte", _quote(value))

    def in_(self, values: Iterable[Operand]) -> Condition:
        """The field equals one of the values."""
        return self._condition("in", f"({_quote_all(values)})")

    def contains_all(self, values: Iterable[Operand]) -> Condition:
        """The field is an array that contains all of the values."""
        return self._condition("cs", f"{{{_quote_all(values)}}}")

    def is_null(self) -> Condition:
        """The field is null or missing."""
        return self._condition("is", "null")

    def is_missing(self) -> Condition:
        """The document has no such field."""
        return self._condition("is", "missing")

    def like(self, pattern: str, *, ignore_case: bool = False) -> Condition:
        """The field fits a pattern in which `*` stands for any text. For a user's text, call `includes`."""
        return self._condition("ilike" if ignore_case else "like", _quote(pattern))

    def starts_with(self, text: str, *, ignore_case: bool = False) -> Condition:
        """The field is a string that begins with this text."""
        return self.like(f"{_escape_wildcards(text)}*", ignore_case=ignore_case)

    def includes(self, text: str, *, ignore_case: bool = False) -> Condition:
        """The field is a string that contains this text."""
        return self.like(f"*{_escape_wildcards(text)}*", ignore_case=ignore_case)

    def ascending(self) -> str:
        """Sorts by the field, with the least value first."""
        return f"{self._path}.asc"

    def descending(self) -> str:
        """Sorts by the field, with the greatest value first."""
        return f"{self._path}.desc"

    def __bool__(self) -> NoReturn:
        raise TypeError("a field has no truth value; write a condition, such as field(name).eq(True)")

    def __eq__(self, other: object) -> NoReturn:
        # The result would be False, which `field("a") == 1 or condition` would silently drop.
        raise TypeError("a field cannot be compared with == or !=; write field(name).eq(value) or .neq(value)")

    def __str__(self) -> str:
        return self._path

    def _condition(self, operator: str, operand: str) -> Condition:
        return Condition(f"{self._path}.{'not.' if self._is_negated else ''}{operator}.{operand}")


def _quote(value: object) -> str:
    if value is not None and not isinstance(value, str | int | float):
        raise KnotError("invalid", f"a condition takes a string, a number, a bool or None, not {type(value).__name__}")
    return encode_json(value)


def _quote_all(values: Iterable[Operand]) -> str:
    if isinstance(values, str):
        raise KnotError("invalid", "this condition takes a list of values, not one string")
    return ",".join(map(_quote, values))


def _escape_wildcards(text: str) -> str:
    return text.replace("\\", "\\\\").replace("*", "\\*")
