"""Reads, writes, lists and follows the documents of one collection."""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any, Unpack

from ._bulk import Import, ImportOptions, Record
from ._errors import KnotError
from ._failover import Route
from ._feed import RECONNECTS_MAX, SILENCE_SECONDS, AsyncFeed
from ._json import encode_text
from ._list import (
    PAGE_DOCUMENTS_MAX,
    FieldList,
    ListOptions,
    Selection,
    decode_page,
    is_whole,
    lacks_documents,
    list_query,
    split_keys,
)
from ._request import Duration, Parameter, Request, bare_etag, segment, to_seconds
from ._results import Document, Imported, Page, Written, decode_conflicts
from ._transport import Response
from ._write import (
    INCREMENT,
    JSON_PATCH,
    MERGE_PATCH,
    PUT,
    EditOptions,
    WriteOptions,
    decode_written,
    write_request,
)


class AsyncCollection:
    """The documents of one collection, from `AsyncClient.collection`."""

    def __init__(self, route: Route, name: str, zone: str | None = None) -> None:
        scope = "/api" if zone is None else f"/api/zones/{segment('the zone', zone)}"
        self._route = route
        self._name = name
        self._zone = zone
        self._path = f"{scope}/documents/{segment('the collection', name)}"

    def in_zone(self, zone: str) -> "AsyncCollection":
        """Returns the collection of this name that only the servers of `zone` hold."""
        return AsyncCollection(self._route, self._name, zone)

    async def get(self, key: str, *, conflicts: bool = False) -> Document | None:
        """Returns `None` if the document is missing or deleted. With `conflicts`, it also reads the losing values."""

        def decode(body: Any, response: Response) -> Document:
            etag = bare_etag(response.headers["etag"])
            expires_in = response.headers.get("knot-expires-in")
            seconds = None if expires_in is None else int(expires_in)
            if conflicts:
                return Document(key, body["value"], etag, decode_conflicts(body), body["revived"], seconds)
            return Document(key, {**body}, etag, expires_in_seconds=seconds)

        try:
            return await self._route.json(Request("GET", self._path_of(key), {"conflicts": conflicts}), decode)
        except KnotError as error:
            # A 404 without knot's hint comes from a proxy, and says nothing about the document.
            if error.kind in ("not-found", "deleted") and "hint" in error.body:
                return None
            raise

    async def get_many(self, keys: Iterable[str]) -> dict[str, Document]:
        """Reads many documents with few requests. The result leaves out those that are missing or deleted."""
        return {document.key: document for part in split_keys(keys) async for document in self.list(keys=part)}

    async def put(self, key: str, value: Mapping[str, Any], **options: Unpack[EditOptions]) -> Written:
        """Creates or replaces a document. The server records only the differences, so edits of other fields survive."""
        return await self._write(key, PUT, value, options)

    async def merge(self, key: str, patch: Mapping[str, Any], **options: Unpack[EditOptions]) -> Written:
        """Sets the fields of `patch`, and removes those that are `None` (RFC 7396). Creates a missing document."""
        return await self._write(key, MERGE_PATCH, patch, options)

    async def patch(self, key: str, operations: Sequence[Mapping[str, Any]], **options: Unpack[EditOptions]) -> Written:
        """Applies a JSON Patch (RFC 6902)."""
        return await self._write(key, JSON_PATCH, operations, options)

    async def increment(self, key: str, pointer: str, by: int = 1, **options: Unpack[EditOptions]) -> Written:
        """Adds `by` to the counter at `pointer`, such as `/visits`. Increments on different servers add up."""
        return await self._write(key, INCREMENT, {"pointer": pointer, "by": by}, options)

    async def delete(self, key: str, **options: Unpack[WriteOptions]) -> Written:
        """Deletes a document. Fails with `not-found` or `deleted` if there is none."""
        return await self._write(key, None, None, options)

    async def page(self, *, limit: int | None = None, count: bool = False, **options: Unpack[ListOptions]) -> Page:
        """Reads one page of up to `limit` documents: 100 by default, and at most 1,000. `count` counts all matches."""
        return await self._page({**list_query(**options), "limit": limit, "count": count})

    async def list(
        self, *, page_size: int = PAGE_DOCUMENTS_MAX, **options: Unpack[ListOptions]
    ) -> AsyncIterator[Document]:
        """Yields the documents of all pages, which it fetches on demand.

        Each page shows the documents as they are then. If the server may have omitted documents, the list fails with
        `damaged` after the last page.
        """
        query = {**list_query(**options), "limit": page_size}
        is_complete = True
        while True:
            page = await self._page(query)
            for document in page.documents:
                yield document
            is_complete &= is_whole(page)
            if page.next is None:
                break
            query["after"] = page.next
        if not is_complete:
            raise lacks_documents()

    async def count(self, **selection: Unpack[Selection]) -> int:
        """Counts the matching documents. Fails with `damaged` if the server may have left some out."""
        page = await self.page(limit=1, count=True, **selection)
        if not is_whole(page):
            raise lacks_documents()
        return page.count or 0

    async def changes(
        self,
        *,
        since: str | None = None,
        prefix: str | None = None,
        where: str | Iterable[str] = (),
        conflicts: bool = False,
        limit: int | None = None,
        order: FieldList = (),
        silence: Duration = SILENCE_SECONDS,
        reconnects_max: int = RECONNECTS_MAX,
    ) -> AsyncFeed:
        """Opens the change feed, which begins with every matching document. Close it when you are done.

        `since` is the `position` of an earlier feed, or `"now"` to skip the existing documents. With `limit`, the feed
        follows only the first documents in `order`. It reconnects after `silence` without a byte, and fails after
        `reconnects_max` reconnections without an event.
        """
        query = list_query(prefix=prefix, where=where, conflicts=conflicts, order=order)
        query |= {"collection": self._name, "values": True}
        if limit is not None:
            query |= {"limit": limit, "zone": self._zone}
        # A server outside the zone would serve an empty feed, but it answers a list with 421.
        in_zone = None if self._zone is None else Request("GET", self._path, {"limit": 1, "values": "false"})

        request = Request("GET", "/api/changes", query, prerequisite=in_zone)
        seconds = to_seconds("silence", silence)
        feed = AsyncFeed(self._route, request, zone=self._zone, silence_seconds=seconds, reconnects_max=reconnects_max)
        await feed._open(since)
        return feed

    async def import_documents(
        self, documents: Mapping[str, Mapping[str, Any] | None] | Iterable[Record], **options: Unpack[ImportOptions]
    ) -> Imported:
        """Writes many documents, given by key or as pairs of a key and a value. The value `None` deletes a document.

        Each record succeeds or fails by itself, so check `failed`. The client reads the pairs as it sends them, in
        several requests. If the call fails, the records of its earlier requests stay written.
        """
        records = documents.items() if isinstance(documents, Mapping) else documents
        return await Import(self._route, self._path, None, **options).send_records(records)

    async def import_text(
        self, text: str | bytes, *, key: str | None = None, **options: Unpack[ImportOptions]
    ) -> Imported:
        """Writes the records of a file in JSON Lines, JSON or CSV, with one request. Check `failed` in the result.

        `key` names the field that holds the key, such as `owner.email`. By default, it is `key`, `id` or `_id`.
        """
        content = text if isinstance(text, bytes) else encode_text(text)
        return await Import(self._route, self._path, key, **options).send_file(content)

    async def _write(self, key: str, content_type: str | None, value: object, options: WriteOptions) -> Written:
        return await self._route.json(write_request(self._path_of(key), content_type, value, **options), decode_written)

    async def _page(self, query: dict[str, Parameter]) -> Page:
        # Without any parameter `key`, the server would list everything.
        if query["key"] == []:
            return Page([], None, 0 if query.get("count") else None)
        return await self._route.json(Request("GET", self._path, query), lambda body, _: decode_page(body, query))

    def _path_of(self, key: str) -> str:
        return f"{self._path}/{segment('the key', key)}"
