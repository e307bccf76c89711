"""The causal tokens of a client's writes, and which servers are known to hold them.

A token has room for about 16 documents, so the latest token is not enough. The ledger keeps the token of every write.
Before a server gets a request, it must confirm each token that it has neither issued nor confirmed earlier. It does so
by answering a request that carries the token. `causal.rs` of the Rust client has the same design, with an example.
"""

import re
from collections import deque
from dataclasses import dataclass, field
from itertools import takewhile
from threading import Lock

from ._errors import KnotError
from ._process import PerProcess

# The number of its latest writes that a client is sure to read. It remembers as many imported ones besides.
WRITES_REMEMBERED = 1024
# A load balancer hides several servers behind one URL, each with its own run.
RUNS_REMEMBERED = 64
# The most tokens that a server accepts in one request.
TOKENS_PER_REQUEST = 8
# A token has up to 1,000 visible ASCII characters other than the comma.
_TOKEN = re.compile(r"[!-+\--~]{1,1000}")


@dataclass(frozen=True, slots=True)
class Incarnation:
    """One server between two restarts that the client has seen. A restarted server may have been restored."""

    server: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Dependency:
    """The writes that one request depends on."""

    up_to: int = 0
    """The number of the last write that had returned when the request began."""
    carried: tuple[str, ...] = ()
    """The tokens that the server awaits, and also covers in the token of its response."""
    awaited: str | None = None
    """The token of an earlier write to the same path. Covering it would push later writes out of the new token."""

    def header(self) -> str:
        return ",".join(self.carried if self.awaited is None else (f"~{self.awaited}", *self.carried))


@dataclass(frozen=True, slots=True)
class _Write:
    number: int
    token: str
    issuer: Incarnation | None = None
    path: str | None = None


@dataclass(slots=True)
class _Progress:
    confirmed: int = 0
    """The server holds every write up to this number."""
    epoch: int = 0
    runs: deque[str] = field(default_factory=lambda: deque(maxlen=RUNS_REMEMBERED))


class Ledger:
    """The writes that a client must be able to read, numbered from 1. Several threads may use it."""

    def __init__(self, servers: list[str]) -> None:
        # A fork can interrupt an update by another thread. Each update is safe to stop after any of its steps.
        self._lock = PerProcess(Lock)
        self._own: deque[_Write] = deque(maxlen=WRITES_REMEMBERED)
        self._imported: list[_Write] = []
        self._last = 0
        # The writes up to this number had returned before a later write was sent, whose token stands in for theirs.
        self._superseded = 0
        self._progress = {server: _Progress() for server in servers}

    def export(self) -> str:
        """The client's own writes come last, because an import keeps the last ones."""
        with self._lock.get():
            return ",".join(write.token for write in (*self._imported, *self._own))

    def import_(self, text: str) -> None:
        """Adds the tokens that the ledger does not know yet. An import never displaces the client's own writes."""
        tokens = [token for part in text.split(",") if (token := part.strip())]
        if len(tokens) > 2 * WRITES_REMEMBERED or not all(map(_TOKEN.fullmatch, tokens)):
            raise KnotError("invalid", "the causal token is malformed")
        wanted = dict.fromkeys(tokens[-WRITES_REMEMBERED:])

        with self._lock.get():
            known = {write.token for write in (*self._imported, *self._own)}
            for token in wanted:
                if token not in known:
                    self._last += 1
                    self._imported.append(_Write(self._last, token))

            excess = max(0, len(self._imported) - WRITES_REMEMBERED)
            earlier = [write.number for write in self._imported if write.token not in wanted]
            forgotten = set(earlier[:excess])
            self._imported = [write for write in self._imported if write.number not in forgotten]

    def clear(self) -> None:
        with self._lock.get():
            self._own.clear()
            self._imported.clear()

    def dependency(self, path: str) -> Dependency:
        """Returns what a request to `path` depends on, if it begins now."""
        with self._lock.get():
            path_token = next((write.token for write in reversed(self._own) if write.path == path), None)
            room = TOKENS_PER_REQUEST - (path_token is not None)
            latest = self._after(max(self._superseded, self._last - room))
            carried = tuple(dict.fromkeys(write.token for write in latest))
            return Dependency(self._last, carried, None if path_token in carried else path_token)

    def incarnation(self, server: str) -> Incarnation:
        with self._lock.get():
            return Incarnation(server, self._progress[server].epoch)

    def observe_run(self, server: str, run: str) -> None:
        """Notes the id of a server's start. Each new run after the first must confirm all writes again."""
        with self._lock.get():
            progress = self._progress[server]
            if run in progress.runs:
                return
            if progress.runs:
                progress.confirmed = 0
                progress.epoch += 1
            progress.runs.append(run)

    def next_check(self, incarnation: Incarnation, request: Dependency) -> Dependency | None:
        """Returns the next tokens to confirm, or `None` if the request's header suffices or the server has restarted."""
        with self._lock.get():
            progress = self._progress[incarnation.server]
            if progress.epoch != incarnation.epoch:
                return None
            later = self._after(progress.confirmed)

        # A server holds the writes that it has taken itself.
        unconfirmed = [write for write in later if write.number <= request.up_to and write.issuer != incarnation]
        if all(write.token in request.carried or write.token == request.awaited for write in unconfirmed):
            return None
        batch = unconfirmed[:TOKENS_PER_REQUEST]
        return Dependency(batch[-1].number, tuple(write.token for write in batch))

    def confirm(self, incarnation: Incarnation, served: Dependency) -> None:
        """Notes that a server has served a request that depended on `served`, and so holds those writes."""
        with self._lock.get():
            progress = self._progress[incarnation.server]
            if progress.epoch == incarnation.epoch:
                progress.confirmed = max(progress.confirmed, served.up_to)

    def record(self, incarnation: Incarnation, path: str, request: Dependency, token: str) -> None:
        """Remembers the token that a server has returned for a write."""
        if not _TOKEN.fullmatch(token):
            return
        with self._lock.get():
            self._superseded = max(self._superseded, request.up_to)
            self._last += 1
            self._own.append(_Write(self._last, token, incarnation, path))

    def _after(self, number: int) -> list[_Write]:
        """Returns the writes with a higher number, oldest first."""
        later: list[_Write] = []
        for writes in (self._own, self._imported):
            later += takewhile(lambda write: write.number > number, reversed(writes))
        return sorted(later, key=lambda write: write.number)
