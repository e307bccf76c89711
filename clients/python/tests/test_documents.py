"""Values, keys, queries and imports."""

import math
import operator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from knot_client import AsyncCollection, Client, Collection, KnotError, all_of, any_of, field

AWKWARD = ["a/b", "a/../b", "./x", "...", "%2F", "100%", "a/history", "?q=1#f", "a+b &c", 'é\u2028😀"\\', "*", "a,b)"]
CYCLE: dict[str, Any] = {}
CYCLE["self"] = CYCLE


def keys(documents: Collection, *where: str) -> list[str]:
    return [document.key for document in documents.list(where=where)]


def test_text_stays_text_in_keys_prefixes_names_and_conditions(documents: Collection) -> None:
    for text in AWKWARD:
        documents.put(text, {"text": text, text: 1})

    assert sorted(documents.get_many(AWKWARD)) == sorted(AWKWARD)
    assert [document.key for document in documents.list(page_size=1)] == sorted(AWKWARD)
    for text in AWKWARD:
        document = documents.get(text)
        assert document is not None
        assert document.value["text"] == text
        assert keys(documents, field("text").eq(text)) == [text]
        assert keys(documents, field("text").includes(text), field(text).in_([1])) == [text]
        assert [found.value for found in documents.list(prefix=text, fields=field(text))] == [{text: 1}]


@pytest.mark.parametrize("key", ["", ".", "..", "\ud800", 7, None])
def test_a_key_that_cannot_be_one_part_of_a_path_is_refused(documents: Collection, key: Any) -> None:
    with pytest.raises(KnotError) as caught:
        documents.delete(key)
    assert (caught.value.kind, caught.value.status) == ("invalid", None)


@pytest.mark.parametrize("option", ["if_match", "base", "idempotency_key"])
@pytest.mark.parametrize("text", ["", "a\r\nb: c", "é"])
def test_text_that_does_not_fit_a_header_is_refused(documents: Collection, option: str, text: str) -> None:
    options: Any = {option: text}
    with pytest.raises(KnotError) as caught:
        documents.put("a", {}, **options)
    assert (caught.value.kind, caught.value.status) == ("invalid", None)


def test_a_misspelled_option_is_not_ignored(documents: Collection) -> None:
    with pytest.raises(TypeError, match="if_matches"):
        documents.put("a", {}, if_matches="0")  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="prefixes"):
        documents.count(prefixes="a")  # type: ignore[call-arg]


def test_numbers_keep_their_value_and_type(documents: Collection) -> None:
    numbers = [2**53 + 1, 2**64 - 1, -(2**63), 0.1, 1.0, -0.0, 1e22, 5e-324, 1.7976931348623157e308, 0.1 + 0.2, True]
    documents.put("a", {"numbers": numbers, "id": 2**53 + 1})
    documents.import_documents({"b": {"numbers": numbers, "id": 2**53}})

    assert [repr(document.value["numbers"]) for document in documents.list()] == [repr(numbers)] * 2
    assert keys(documents, field("id").eq(2**53 + 1)) == ["a"]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a/b": [math.nan]}, "at /a~1b/0 is not JSON: it is nan"),
        ({"a": -math.inf}, "it is -inf"),
        ({"a": 2**64}, "beyond 64 bits"),
        ({"a": {1: 2}}, "field 1 is not a string"),
        ({"a": date(2027, 1, 1)}, "the type date"),
        ({"a": b"x"}, "the type bytes"),
        ({"a": "\ud800"}, "unpaired surrogate"),
        (CYCLE, "contains itself"),
    ],
)
def test_a_value_that_json_cannot_hold_is_refused(documents: Collection, value: Any, message: str) -> None:
    with pytest.raises(KnotError, match=message) as caught:
        documents.put("a", value)
    assert caught.value.kind == "invalid"
    assert documents.get("a") is None


def test_each_condition_selects_its_documents(documents: Collection) -> None:
    documents.put("a", {"n": 1, "s": "Milk", "tags": ["x", "y"]})
    documents.put("b", {"n": 2, "s": None, "tags": ["y"]})
    documents.put("c", {"n": 3})
    n, s = field("n"), field("s")
    expected = {
        n.neq(1): "bc",
        n.lt(2): "a",
        n.lte(2): "ab",
        n.gt(2): "c",
        n.gte(2): "bc",
        n.not_.in_([1, 3]): "b",
        s.is_null(): "bc",
        s.is_missing(): "c",
        s.like("M*k"): "a",
        s.starts_with("mi"): "",
        s.starts_with("mi", ignore_case=True): "a",
        field("tags").contains_all(["y", "x"]): "a",
        field("tags", 0).eq("y"): "b",
        any_of(n.eq(3), all_of(n.lt(3), s.eq(None))): "bc",
    }
    assert {condition: "".join(keys(documents, condition)) for condition in expected} == expected
    assert [document.key for document in documents.list(order=[n.descending(), s.ascending()])] == ["c", "b", "a"]
    with pytest.raises(KnotError, match="nan"):
        n.eq(math.nan)


def test_iterators_of_conditions_and_keys_hold_for_every_page(documents: Collection) -> None:
    documents.import_documents((key, {"n": n}) for n, key in enumerate("abcde"))
    found = documents.list(where=iter([field("n").neq(2)]), keys=iter("abcd"), page_size=1)
    assert [document.key for document in found] == ["a", "b", "d"]
    assert documents.count(keys=[]) == 0


def test_get_many_takes_more_keys_than_fit_a_url(documents: Collection) -> None:
    wanted = [f"{n:0400}" for n in range(40)]
    documents.import_documents((key, {}) for key in wanted[::2])
    assert list(documents.get_many(wanted)) == wanted[::2]
    with pytest.raises(KnotError, match="exceed"):
        documents.page(keys=wanted)


@pytest.mark.parametrize("ttl", [90, 89.9995, timedelta(seconds=90), "1m30s"])
def test_a_time_to_live_has_several_forms(documents: Collection, ttl: float | timedelta | str) -> None:
    documents.put("a", {}, ttl=ttl)
    document = documents.get("a")
    assert document is not None
    assert document.expires_in_seconds in range(30, 91)


def test_a_list_has_the_time_of_the_latest_change(documents: Collection) -> None:
    documents.put("a", {})
    [document] = documents.list()
    assert document.modified is not None
    assert abs(datetime.now(UTC) - document.modified) < timedelta(minutes=5)


def test_an_import_counts_its_records_across_requests(documents: Collection) -> None:
    documents.put("old", {})
    # The first request has 1,000 records, and the second begins with a delete.
    records: list[tuple[str, Any]] = [("same", {"value": 1})] * 1000
    records += [("old", None), ("..", {}), ("new", {"key": "other"})]
    imported = documents.import_documents(iter(records))

    assert (imported.created, imported.unchanged, imported.deleted, imported.failed) == (2, 999, 1, 1)
    assert [(failure.line, failure.status) for failure in imported.failures] == [(1002, 400)]
    assert {found.key: found.value for found in documents.list()} == {"new": {"key": "other"}, "same": {"value": 1}}


def test_an_import_takes_a_mode_and_a_dry_run(documents: Collection) -> None:
    documents.put("a", {"x": 1})
    assert documents.import_documents({"a": {"y": 2}}, mode="merge").changed == 1
    assert documents.import_documents({"a": {"z": 3}}, mode="create").changed == 0
    assert documents.import_text(b"id,z\nb,3\n", dry_run=True).created == 1
    assert [document.value for document in documents.list()] == [{"x": 1, "y": 2}]


def test_an_import_names_the_record_that_is_not_json(documents: Collection) -> None:
    with pytest.raises(KnotError, match="in the record 'b', the value at /n is not JSON"):
        documents.import_documents({"a": {}, "b": {"n": math.nan}})


def test_threads_share_a_client(documents: Collection) -> None:
    def count_and_read(_: int) -> bool:
        total = documents.increment("a", "/n").total
        document = documents.get("a")
        return document is not None and total is not None and document.value["n"] >= total

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(count_and_read, range(64)))
    assert documents.increment("a", "/n").total == 65


def test_a_condition_refuses_the_boolean_operators() -> None:
    for condition in (field("a").eq(2), field("a").not_.includes("x"), any_of("a.eq.1"), all_of("a.eq.1")):
        with pytest.raises(TypeError, match=r"any_of\(a, b\) for `or`, all_of\(a, b\) for `and`"):
            _ = condition or field("a").eq(1)


def test_a_field_is_not_a_condition() -> None:
    with pytest.raises(TypeError, match=r"eq\(True\)"):
        _ = field("done") and field("a").eq(1)


def test_a_field_refuses_the_comparison_operators() -> None:
    for compare in (operator.eq, operator.ne):
        with pytest.raises(TypeError, match=r"eq\(value\)"):
            compare(field("a"), 1)


def test_call_reaches_other_routes(knot: Client, name: str) -> None:
    knot.call("PUT", f"/api/collections/{name}", {"indexes": ["due"]})
    assert knot.call("GET", f"/api/collections/{name}")["indexes"] == ["due"]
    with pytest.raises(KnotError, match="begin with a slash"):
        knot.call("GET", "api/ping")


def test_both_forms_of_a_collection_have_the_same_methods() -> None:
    def methods(form: type) -> set[str]:
        return {name for name in vars(form) if not name.startswith("_")}

    assert methods(Collection) == methods(AsyncCollection)
