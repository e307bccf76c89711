"""Takes one request through the servers, by the same rules as the TypeScript and the Rust client.

| What happened at a server                            | A read      | A repeatable write | Another write   |
|------------------------------------------------------|-------------|--------------------|-----------------|
| no connection, so the request was not sent           | next server | next server        | next server     |
| 421, or the server is behind or has too many waiters | next server | next server        | next server     |
| the server lacks the write's base                    |             | next server        | next server     |
| no response, half a response, or 5xx                 | next server | next server        | outcome unknown |
| 507                                                  | next server | the error          | the error       |
| any other error                                      | the error   | the error          | the error       |

Once an attempt may have been applied, no later refusal proves that the write failed, so its outcome is unknown.
"""

import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

from ._causal import Dependency, Incarnation, Ledger
from ._errors import KnotError, NoResponse, refusal
from ._json import decoding
from ._request import Request
from ._transport import Response, Transport, http_request

T = TypeVar("T")

# An overloaded server answers `/readyz` after 2 s.
READY_SECONDS_MAX = 3
# How often one call starts over because a new run has answered. Only a large load balancer shows more.
ROUNDS_MAX = 8
# With fewer URLs, a call reuses them after a broken connection, which may have been idle or lead to a load balancer.
ATTEMPTS_MIN = 3
# The token of these refusals covers the state that caused them, so a later read shows the cause on any server.
REFUSED_BY_STATE = (404, 409, 410, 412)

_READY = Request("GET", "/readyz")
_PING = Request("GET", "/api/ping")
_log = logging.getLogger("knot_client")


@dataclass
class Cluster:
    """What a client shares with its feeds."""

    servers: list[str]
    token: str | None = field(repr=False)
    timeout_seconds: float
    transport: Transport
    ledger: Ledger
    feed_responses: set[Response] = field(default_factory=set)
    """The connection of each open feed."""
    is_closed: bool = False

    async def close(self) -> None:
        self.is_closed = True
        for response in self.feed_responses.copy():
            response.interrupt()
        await self.transport.close()


class Route:
    """Chooses the server of the next request. That is only a preference, so races between threads do no harm."""

    def __init__(self, cluster: Cluster, current: str) -> None:
        self.cluster = cluster
        self.current = current
        # A token need not be valid on every server.
        self._last_authenticated = current
        self._is_in_doubt = True

    def fork(self) -> "Route":
        """Returns a route that does not follow the failovers of this one."""
        fork = Route(self.cluster, self.current)
        fork._last_authenticated = self._last_authenticated
        fork._is_in_doubt = self._is_in_doubt
        return fork

    def doubt(self) -> None:
        """Lets the next call look for a ready server, beginning with the current one."""
        self._is_in_doubt = True

    async def json(self, request: Request, decode: Callable[[Any, Response], T]) -> T:
        """Sends a request whose response is JSON or empty."""

        async def finish(response: Response) -> T:
            content = await response.content(self.cluster.timeout_seconds)
            with decoding(response.server):
                return decode(json.loads(content) if content else None, response)

        return await self.send(request, finish)

    async def send(self, request: Request, finish: Callable[[Response], Awaitable[T]]) -> T:
        """`finish` takes a successful response. If it fails, the response counts as lost."""
        call = _Call(self.cluster, request)
        async with await self.cluster.transport.call_limit():
            if self.cluster.is_closed:
                raise KnotError("closed", "the client is closed")
            try:
                return await self._try_servers(call, finish)
            except BaseException as error:
                # A caller that cancels early would otherwise never leave a server that hangs or is behind.
                if not isinstance(error, Exception) and call.server is not None:
                    self.current = self._starting_at(call.server)[1 % len(self.cluster.servers)]
                    self.doubt()
                raise

    async def _try_servers(self, call: "_Call", finish: Callable[[Response], Awaitable[T]]) -> T:
        request = call.request
        waiting = deque(self._starting_at(await self._first_server(call)))
        spare_attempts = ATTEMPTS_MIN - len(waiting)
        lost: KnotError | None = None
        # A server that is behind is a better explanation than a later one that is down.
        behind: KnotError | None = None

        while True:
            server = waiting.popleft()
            try:
                value = await finish(await call.attempt(server))
            except KnotError as failure:
                error = failure
            else:
                self._on_answer(server, is_authenticated=True)
                return value

            effect = call.classify(error)
            if effect == "final":
                self._on_answer(server, is_authenticated=error.status != 401)
                raise _outcome_unknown(request, lost, error) if lost else error
            if effect == "uncertain" and not request.is_read:
                lost = lost or error
            if error.kind == "behind" or error.body.get("base") == "behind":
                behind = error
            if spare_attempts > 0 and _is_broken_link(error):
                spare_attempts -= 1
                waiting.append(server)

            if not waiting or (lost and not request.may_repeat):
                break
            _log.info("trying %s, because %s", waiting[0], error)

        if behind and behind.server and not lost:
            self._stay_with(behind.server)
            raise behind
        self.doubt()
        raise _outcome_unknown(request, lost, behind or error) if lost else error

    async def _first_server(self, call: "_Call") -> str:
        """Keeps writes away from servers that hang or drain. If none is ready, a draining one may still answer."""
        current = self.current
        if len(self.cluster.servers) == 1 or not self._is_in_doubt:
            return current

        for server in self._starting_at(current):
            try:
                await call.probe(server, _READY, Dependency(), min(READY_SECONDS_MAX, self.cluster.timeout_seconds))
            except KnotError as error:
                _log.info("passing over a server, because %s", error)
            else:
                self._stay_with(server)
                return server
        return current

    def _on_answer(self, server: str, *, is_authenticated: bool) -> None:
        """Stays with a server that has answered, unless an earlier server knew the token and this one does not."""
        if is_authenticated:
            self._last_authenticated = server
        self._stay_with(self._last_authenticated)
        if self._last_authenticated != server:
            self.doubt()

    def _stay_with(self, server: str) -> None:
        self.current = server
        self._is_in_doubt = False

    def _starting_at(self, first: str) -> list[str]:
        servers = self.cluster.servers
        at = servers.index(first)
        return servers[at:] + servers[:at]


class _Call:
    """One request of one client."""

    def __init__(self, cluster: Cluster, request: Request) -> None:
        self.request = request
        self.server: str | None = None
        """The server that the call has last turned to."""
        self._cluster = cluster
        # An invalid query fails here, before the call has tried any server.
        self._target = request.target()
        # The latest exchange was the request itself, and no probe.
        self._was_sent = False

    async def attempt(self, server: str) -> Response:
        """Lets `server` confirm the client's writes, and then sends the request. Starts over if a new run answers."""
        request = self.request
        ledger = self._cluster.ledger
        seconds = self._cluster.timeout_seconds
        dependency = ledger.dependency(request.path)

        for rounds_left in reversed(range(ROUNDS_MAX)):
            incarnation = ledger.incarnation(server)
            # Each probe confirms at least one more of the remembered writes.
            while check := ledger.next_check(incarnation, dependency):
                await self.probe(server, _PING, check, seconds)
                ledger.confirm(incarnation, check)
            if request.prerequisite:
                await self.probe(server, request.prerequisite, dependency, seconds)
            if rounds_left and ledger.incarnation(server) != incarnation:
                continue

            self._was_sent = True
            response = await self._exchange(server, request, dependency, seconds + request.extra_wait_seconds)
            # A run that has confirmed nothing may have answered from an earlier state. Only a read is safe to repeat.
            if not request.is_read or not rounds_left or ledger.incarnation(server) == incarnation:
                break
            await response.close()

        self._update_ledger(incarnation, dependency, response)
        await _ensure_success(response, seconds)
        return response

    async def probe(self, server: str, probe: Request, dependency: Dependency, seconds: float) -> None:
        """Sends a read that precedes the request, so its failure leaves the request unsent."""
        self._was_sent = False
        response = await self._exchange(server, probe, dependency, seconds)
        await _ensure_success(response, seconds)
        await response.content(seconds)

    def classify(self, error: KnotError) -> Literal["final", "no-effect", "uncertain"]:
        """Says whether any server would answer the same, this one has done nothing, or it may have written."""
        body = error.body
        if error.kind == "invalid-causal-token":
            return "final"
        if "causal" in body or body.get("auth") == "joining" or body.get("base") == "behind" or error.status == 421:
            return "no-effect"
        if error.status is not None and error.status < 500:
            return "final"
        # Unlike other 5xx statuses, a full disk proves that the write was not applied.
        if error.status == 507 and not self.request.is_read:
            return "final"
        if not self._was_sent or (isinstance(error, NoResponse) and not error.was_sent):
            return "no-effect"
        return "uncertain"

    def _update_ledger(self, incarnation: Incarnation, dependency: Dependency, response: Response) -> None:
        ledger = self._cluster.ledger
        is_success = 200 <= response.status < 300
        if is_success:
            ledger.confirm(incarnation, dependency)
        if "knot-causal" in response.headers and (is_success or response.status in REFUSED_BY_STATE):
            ledger.record(incarnation, self.request.path, dependency, response.headers["knot-causal"])

    async def _exchange(self, server: str, request: Request, dependency: Dependency, seconds: float) -> Response:
        """Sends `request`, and notes which run of the server has answered."""
        headers = dict(request.headers)
        if self._cluster.token is not None:
            headers["authorization"] = f"Bearer {self._cluster.token}"
        if tokens := dependency.header():
            headers["knot-causal"] = tokens
        url = server + (self._target if request is self.request else request.target())

        self.server = server
        http = http_request(request.method, url, headers, request.body, seconds)
        response = await self._cluster.transport.send(server, http)
        if "knot-run" in response.headers:
            self._cluster.ledger.observe_run(server, response.headers["knot-run"])
        return response


async def _ensure_success(response: Response, seconds: float) -> None:
    if 200 <= response.status < 300:
        return
    content = b""
    with suppress(KnotError):
        content = await response.content(seconds)
    raise refusal(response.server, response.status, content)


def _is_broken_link(error: KnotError) -> bool:
    return error.is_broken if isinstance(error, NoResponse) else error.status == 502


def _outcome_unknown(request: Request, lost: KnotError, last: KnotError) -> KnotError:
    message = f"the write may have been applied: {lost}" + ("" if last is lost else f"; then {last}")
    error = KnotError("outcome-unknown", message, lost.server)
    error.idempotency_key = request.headers.get("idempotency-key")
    error.__cause__ = last
    return error
