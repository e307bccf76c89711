"""All I/O of the client, once with an event loop and once blocking.

Both forms use the connection pool of httpx2 without its client. So they follow no redirect, keep no cookie, and take no
proxy or credentials from the environment.
"""

import socket
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress

import anyio
import httpx2

from ._errors import KnotError, NoResponse, broken_connection

# Further calls wait. A server accepts 768 connections from one address. An open feed does not count.
CALLS_MAX = 128
# A server closes a connection that has been idle for 75 s.
IDLE_SECONDS_MAX = 30
CONNECT_SECONDS_MAX = 5
RESPONSE_BYTES_MAX = 128 << 20

_LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=CALLS_MAX, keepalive_expiry=IDLE_SECONDS_MAX)


class Response(ABC):
    """A response whose body is still unread. Read it with `content`, or close it."""

    def __init__(self, server: str, request: httpx2.Request, response: httpx2.Response) -> None:
        self.server = server
        self.status = response.status_code
        self.headers = response.headers
        self._request = request
        self._response = response

    @abstractmethod
    async def read(self) -> bytes | None:
        """Returns the next piece of the body, or `None` at its end."""

    @abstractmethod
    async def close(self) -> None: ...

    async def content(self, seconds_max: float) -> bytes:
        """Reads the whole body, and closes the response."""
        deadline = time.monotonic() + seconds_max
        content = bytearray()
        try:
            while (piece := await self.read()) is not None:
                content += piece
                if len(content) > RESPONSE_BYTES_MAX:
                    raise KnotError("too-large", f"the response exceeds {RESPONSE_BYTES_MAX} bytes", self.server)
                if time.monotonic() > deadline:
                    raise NoResponse("unavailable", f"{self.server} has not finished its response in time", self.server)
        finally:
            await self.close()
        return bytes(content)

    def limit_silence(self, seconds: float) -> None:
        """Sets how long each `read` may wait. Call it before the first."""
        self._request.extensions["timeout"]["read"] = seconds

    def interrupt(self) -> None:
        """Ends a `read` that waits in another thread or task. Closing the socket would not wake it."""
        with suppress(OSError):
            self._response.extensions["network_stream"].get_extra_info("socket").shutdown(socket.SHUT_RDWR)


class Transport(ABC):
    """Sends requests and waits. Each failure of the network is a `NoResponse`."""

    calls: AbstractAsyncContextManager[object]
    """A call holds it while it runs, which enforces `CALLS_MAX`."""

    @abstractmethod
    def __init__(self, tls: ssl.SSLContext | bool, proxy: str | None) -> None: ...

    @abstractmethod
    async def send(self, server: str, request: httpx2.Request) -> Response: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...


def http_request(method: str, url: str, headers: dict[str, str], body: bytes | None, seconds: float) -> httpx2.Request:
    timeout = httpx2.Timeout(seconds, connect=min(seconds, CONNECT_SECONDS_MAX))
    return httpx2.Request(method, url, headers=headers, content=body, extensions={"timeout": timeout.as_dict()})


class AsyncTransport(Transport):
    def __init__(self, tls: ssl.SSLContext | bool, proxy: str | None) -> None:
        self.calls = anyio.Semaphore(CALLS_MAX, fast_acquire=True)
        self._pool = httpx2.AsyncHTTPTransport(verify=tls, proxy=proxy, limits=_LIMITS)

    async def send(self, server: str, request: httpx2.Request) -> Response:
        with _network_errors(server):
            return _AsyncResponse(server, request, await self._pool.handle_async_request(request))

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def close(self) -> None:
        with anyio.CancelScope(shield=True):
            await self._pool.aclose()


class BlockingTransport(Transport):
    """Its coroutines block instead of suspending, so they need no event loop."""

    def __init__(self, tls: ssl.SSLContext | bool, proxy: str | None) -> None:
        self.calls = _BlockingSemaphore(CALLS_MAX)
        self._pool = httpx2.HTTPTransport(verify=tls, proxy=proxy, limits=_LIMITS)

    async def send(self, server: str, request: httpx2.Request) -> Response:
        with _network_errors(server):
            return _BlockingResponse(server, request, self._pool.handle_request(request))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - this transport blocks on purpose

    async def close(self) -> None:
        self._pool.close()


class _AsyncResponse(Response):
    _pieces: AsyncIterator[bytes] | None = None

    async def read(self) -> bytes | None:
        self._pieces = self._pieces or self._response.aiter_raw()
        with _network_errors(self.server):
            return await anext(self._pieces, None)

    async def close(self) -> None:
        with anyio.CancelScope(shield=True):
            if isinstance(self._pieces, AsyncGenerator):
                await self._pieces.aclose()
            await self._response.aclose()


class _BlockingResponse(Response):
    _pieces: Iterator[bytes] | None = None

    async def read(self) -> bytes | None:
        self._pieces = self._pieces or self._response.iter_raw()
        with _network_errors(self.server):
            return next(self._pieces, None)

    async def close(self) -> None:
        if isinstance(self._pieces, Generator):
            self._pieces.close()
        self._response.close()


class _BlockingSemaphore(threading.Semaphore):
    async def __aenter__(self) -> None:
        self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


@contextmanager
def _network_errors(server: str) -> Iterator[None]:
    try:
        yield
    except (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError) as cause:
        if _is_untrusted(cause):
            error = NoResponse("untrusted", f"cannot trust {server}: {cause}", server)
        else:
            error = NoResponse("unavailable", f"cannot reach {server}: {str(cause) or type(cause).__name__}", server)
        error.was_sent = False
        raise error from cause
    except httpx2.TimeoutException as cause:
        raise NoResponse("unavailable", f"{server} has not answered in time", server) from cause
    except (httpx2.TransportError, ssl.SSLError) as cause:
        raise broken_connection(server, f"has broken the connection: {str(cause) or type(cause).__name__}") from cause


def _is_untrusted(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None
