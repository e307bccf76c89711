"""The settings of a client, and its async form."""

import os
import re
import ssl
from collections.abc import Iterable
from typing import Any, Self

import httpx2

from ._causal import Ledger
from ._collection import AsyncCollection
from ._errors import KnotError
from ._failover import Cluster, Route
from ._json import encode_json, encode_text
from ._request import Duration, Request, header_value, to_seconds
from ._transport import AsyncTransport, Transport

TIMEOUT_SECONDS = 30


class BaseClient:
    """What the blocking and the async client share."""

    _transport_type: type[Transport]

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *,
        token: str | None = None,
        cacert: str | os.PathLike[str] | ssl.SSLContext | None = None,
        timeout: Duration = TIMEOUT_SECONDS,
        proxy: str | None = None,
        causal_token: str = "",
    ) -> None:
        """Creates a client, which connects at its first call.

        Args:
            servers: The URLs of one cluster, as a list or separated by commas. Without them, the client reads
                `KNOT_SERVER`, and takes `KNOT_TOKEN` and `KNOT_CACERT` as the defaults of the next two arguments.
            token: An API token. An admin token is normally valid only on its own server.
            cacert: A PEM file with the certificates to trust instead of the system's, or complete TLS settings.
            timeout: How long to wait for a response of one server, and again for its body.
            proxy: The URL of an HTTP proxy. The client ignores the proxy variables of the environment.
            causal_token: The `causal_token()` of another client, whose writes this client must read.
        """
        if servers is None:
            servers = os.environ.get("KNOT_SERVER", "")
            token = token or os.environ.get("KNOT_TOKEN") or None
            cacert = cacert or os.environ.get("KNOT_CACERT") or None
        urls = _server_urls(servers)
        if token is not None:
            header_value("the token", token)
        seconds = to_seconds("timeout", timeout)
        ledger = Ledger(urls)
        ledger.import_(causal_token)
        tls = _tls(cacert, urls)

        try:
            transport = self._transport_type(tls, proxy)
        except (ValueError, httpx2.InvalidURL):
            # The message of that error may quote the proxy's password.
            raise KnotError("invalid", "the proxy is not a URL such as http://proxy.internal:3128") from None
        self._route = Route(Cluster(urls, token, seconds, transport, ledger), urls[0])

    @property
    def server(self) -> str:
        """The URL of the server that the client prefers for its next call."""
        return self._route.current

    def causal_token(self) -> str:
        """Returns the writes that this client depends on, as ASCII text. It grants no access."""
        return self._route.cluster.ledger.export()

    def import_causal_token(self, token: str) -> None:
        """Lets all later calls also wait for the writes of another client."""
        self._route.cluster.ledger.import_(token)

    def drop_causal_token(self) -> None:
        """Stops waiting for earlier writes, as when their server is lost."""
        self._route.cluster.ledger.clear()

    async def _call(self, method: str, path: str, body: object) -> Any:
        if not re.fullmatch(r"/[!-~]*", path) or "#" in path:
            raise KnotError("invalid", "the path must begin with a slash, and be percent-encoded")
        if not re.fullmatch(r"[A-Z]+", method):
            raise KnotError("invalid", "the method must be a word in capitals, such as GET")
        headers = {} if body is None else {"content-type": "application/json"}
        content = None if body is None else encode_text(encode_json(body))
        return await self._route.json(Request(method, path, headers=headers, body=content), lambda answer, _: answer)


class AsyncClient(BaseClient):
    """A client for asyncio or Trio. Several tasks and event loops may share it. Close it, or use `async with`."""

    _transport_type = AsyncTransport

    def collection(self, name: str) -> AsyncCollection:
        """Returns the global collection of this name, which need not exist yet."""
        return AsyncCollection(self._route, name)

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Calls any other JSON route. `path` is percent-encoded. The client never repeats such a write."""
        return await self._call(method, path, body)

    async def aclose(self) -> None:
        """Closes the connections, and ends the feeds. Later calls fail with `closed`."""
        await self._route.cluster.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _server_urls(servers: str | Iterable[str]) -> list[str]:
    texts = servers.split(",") if isinstance(servers, str) else servers
    urls = list(dict.fromkeys(text.strip().rstrip("/") for text in texts if text.strip()))
    if not urls:
        raise KnotError("invalid", "the client has no server; pass its URL, or set KNOT_SERVER")
    for url in urls:
        if "@" in url:
            raise KnotError("invalid", "a server's URL cannot have a user or password; pass a token")
        if not _is_server_url(url):
            raise KnotError("invalid", f"{url!r} is not a server's URL such as http://127.0.0.1:3000")
    return urls


def _is_server_url(text: str) -> bool:
    try:
        url = httpx2.URL(text)
    except httpx2.InvalidURL:
        return False
    has_valid_port = url.port is None or 0 < url.port < 65536
    return bool(re.fullmatch(r"https?://[^/?#\s]+", text) and url.host and has_valid_port)


def _tls(cacert: str | os.PathLike[str] | ssl.SSLContext | None, urls: list[str]) -> ssl.SSLContext:
    if isinstance(cacert, ssl.SSLContext):
        return cacert
    # Loading the system's certificates takes about 50 ms. An HTTPS proxy does not use this context.
    if cacert is None and any(url.startswith("https:") for url in urls):
        return httpx2.create_ssl_context()

    # This context trusts only the certificates that it loads.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if cacert is None:
        return context
    try:
        context.load_verify_locations(cacert)
    except OSError as error:
        raise KnotError("invalid", f"cannot read certificates from {cacert}: {error}") from error
    return context
