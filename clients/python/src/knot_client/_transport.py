"""All I/O of the client, once with an event loop and once blocking.

Both forms use the connection pool of httpx2 without its client. So they follow no redirect, keep no cookie, and take no
proxy or credentials from the environment.
"""

import asyncio
import inspect
import socket
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial

import anyio
import anyio.lowlevel
import httpx2

from ._errors import KnotError, NoResponse, broken_connection
from ._process import PerProcess, current_process

# Further calls wait. A server accepts 768 connections from one address. An open feed does not count.
CALLS_MAX = 128
# A server closes a connection that has been idle for 75 s.
IDLE_SECONDS_MAX = 30
CONNECT_SECONDS_MAX = 5
RESPONSE_BYTES_MAX = 128 << 20
# An async client keeps the connections of this many event loops that have stopped, but may run again.
STOPPED_LOOPS_MAX = 8

_LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=CALLS_MAX, keepalive_expiry=IDLE_SECONDS_MAX)
# The responses of ancestors that this process has closed. Their finalizers would use the ancestors' pools and locks.
_inherited_responses: list["Response"] = []


class Response(ABC):
    """A response whose body is still unread. Read it with `content`, or close it."""

    def __init__(self, server: str, request: httpx2.Request, response: httpx2.Response) -> None:
        self.server = server
        self.status = response.status_code
        self.headers = response.headers
        self._request = request
        self._response = response
        self._process = current_process()

    def is_readable_here(self) -> bool:
        """Only the process and the event loop that have sent the request may read the response."""
        return self._process == current_process()

    @abstractmethod
    async def read(self) -> bytes | None:
        """Returns the next piece of the body, or `None` at its end."""

    @abstractmethod
    async def _release(self) -> None: ...

    async def close(self) -> None:
        """Releases the connection. In a forked child, it leaves the connection to the parent."""
        if self._process != current_process():
            _inherited_responses.append(self)
        elif self.is_readable_here():
            await self._release()
        else:
            # Only its own event loop can close the socket.
            self.interrupt()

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
        # A shutdown in a forked child would end the connection for the parent too.
        if self._process != current_process():
            return
        with suppress(OSError):
            self._response.extensions["network_stream"].get_extra_info("socket").shutdown(socket.SHUT_RDWR)


class Transport(ABC):
    """Sends requests and waits. Each failure of the network is a `NoResponse`."""

    @abstractmethod
    def __init__(self, tls: ssl.SSLContext, proxy: str | None) -> None: ...

    @abstractmethod
    async def call_limit(self) -> AbstractAsyncContextManager[object]:
        """Returns the semaphore that a call holds while it runs, which enforces `CALLS_MAX`."""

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
    """A connection belongs to the event loop that has opened it, so each loop of each process has its own pool."""

    def __init__(self, tls: ssl.SSLContext, proxy: str | None) -> None:
        self._create_connections = partial(httpx2.AsyncHTTPTransport, verify=tls, proxy=proxy, limits=_LIMITS)
        # An invalid proxy must fail here, and not at the first call.
        self._create_connections()
        self._pools = PerProcess[dict[object, _LoopPool]](dict)

    async def call_limit(self) -> AbstractAsyncContextManager[object]:
        return (await self._pool()).calls

    async def send(self, server: str, request: httpx2.Request) -> Response:
        pool = await self._pool()
        with _network_errors(server):
            return _AsyncResponse(server, request, await pool.connections.handle_async_request(request))

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def close(self) -> None:
        pools = self._pools.get()
        own = pools.get(_current_loop())
        pools.clear()
        if own:
            await own.close()

    async def _pool(self) -> "_LoopPool":
        pools = self._pools.get()
        loop = _current_loop()
        pool = pools.get(loop)
        if pool is None or pool.is_closed():
            _drop_unused(pools)
            pool = pools[loop] = _LoopPool(self._create_connections())
            await pool.open()
        return pool


class BlockingTransport(Transport):
    """Its coroutines block instead of suspending, so they need no event loop. Each process has its own pool."""

    def __init__(self, tls: ssl.SSLContext, proxy: str | None) -> None:
        self._calls = PerProcess(partial(_BlockingSemaphore, CALLS_MAX))
        self._pool = PerProcess(partial(httpx2.HTTPTransport, verify=tls, proxy=proxy, limits=_LIMITS))

    async def call_limit(self) -> AbstractAsyncContextManager[object]:
        return self._calls.get()

    async def send(self, server: str, request: httpx2.Request) -> Response:
        with _network_errors(server):
            return _BlockingResponse(server, request, self._pool.get().handle_request(request))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - this transport blocks on purpose

    async def close(self) -> None:
        self._pool.get().close()


class _LoopPool:
    """The connections of one event loop. That loop closes them when it shuts down, or when the pool is dropped.

    Neither asyncio nor Trio has a hook for this, but both close a suspended async generator at those two times.
    """

    def __init__(self, connections: httpx2.AsyncHTTPTransport) -> None:
        self.calls = anyio.Semaphore(CALLS_MAX, fast_acquire=True)
        self.connections = connections
        self._lifetime = _close_afterwards(connections)

    async def open(self) -> None:
        await anext(self._lifetime)

    async def close(self) -> None:
        await self._lifetime.aclose()

    def is_closed(self) -> bool:
        return inspect.isasyncgen(self._lifetime) and self._lifetime.ag_frame is None


async def _close_afterwards(connections: httpx2.AsyncHTTPTransport) -> AsyncGenerator[None]:
    process = current_process()
    try:
        yield
    finally:
        if process == current_process():
            with anyio.CancelScope(shield=True):
                await connections.aclose()


def _drop_unused(pools: dict[object, _LoopPool]) -> None:
    """Drops the closed pools. A program can abandon an asyncio loop without a shutdown, so those have a limit."""
    for loop, pool in pools.copy().items():
        is_stopped = isinstance(loop, asyncio.AbstractEventLoop) and not loop.is_running()
        if pool.is_closed() or (is_stopped and len(pools) >= STOPPED_LOOPS_MAX):
            pools.pop(loop, None)


def _current_loop() -> object:
    return anyio.lowlevel.current_token().native_token


class _AsyncResponse(Response):
    def __init__(self, server: str, request: httpx2.Request, response: httpx2.Response) -> None:
        super().__init__(server, request, response)
        self._loop = _current_loop()
        self._pieces: AsyncIterator[bytes] | None = None

    def is_readable_here(self) -> bool:
        return super().is_readable_here() and self._loop is _current_loop()

    async def read(self) -> bytes | None:
        self._pieces = self._pieces or self._response.aiter_raw()
        with _network_errors(self.server):
            return await anext(self._pieces, None)

    async def _release(self) -> None:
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

    async def _release(self) -> None:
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
