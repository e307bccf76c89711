"""Real servers on loopback, with faults between them. The pytest fixture `knot_cluster` is built on this module.

`knot-sim exec` runs the servers for as long as a command runs. Here that command only reports its environment, and then
waits on its standard input. So the servers also stop if the test's process is killed.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import IO, Any, Self

import httpx2

from ._blocking import Client
from ._client import TIMEOUT_SECONDS, AsyncClient
from ._request import Duration, to_seconds

__all__ = ["DEFAULT_SCENARIO", "Cluster", "ClusterError", "Fault", "Scenario", "Server", "start_cluster"]

Scenario = str | os.PathLike[str]
"""The TOML text of a scenario, or the `Path` of its file."""

DEFAULT_SCENARIO = 'nodes = [{ name = "london", zone = "gb" }, { name = "virginia", zone = "us" }]'
# `knot-sim` has shorter limits of its own, and explains why it has reached them.
WAIT_SECONDS_MAX = 600
# An error quotes this much of the end of the output of `knot-sim`.
OUTPUT_BYTES_MAX = 64 << 10

_VARIABLES = ("KNOT_SERVER", "KNOT_TOKEN", "KNOT_SIM_URL", "KNOT_SIM_SERVERS")
_HOLDER = (
    f"import json, os, sys; print(json.dumps([os.environ[n] for n in {_VARIABLES}]), flush=True); sys.stdin.readline()"
)


class ClusterError(Exception):
    """The cluster has not started, has refused a fault, or has broken one of knot's guarantees."""


@dataclass(frozen=True)
class Server:
    """One server of the cluster."""

    name: str
    zone: str
    url: str


@contextmanager
def start_cluster(scenario: Scenario = DEFAULT_SCENARIO) -> Iterator["Cluster"]:
    """Runs a new cluster. In the end, it heals that, and raises `ClusterError` if knot has broken a guarantee."""
    # Nothing of this process has a name on disk while the test runs, so a kill leaves no file behind.
    with tempfile.TemporaryFile() as output, ExitStack() as startup:
        simulator = _Simulator(startup.enter_context(_scenario_file(scenario)), output)
        try:
            cluster = Cluster(simulator.read_environment())
            startup.close()
            try:
                yield cluster
            finally:
                cluster._disconnect()
        finally:
            simulator.stop()
        simulator.ensure_success()


class Cluster:
    """A running cluster. Faults affect only the links between servers, so a client reaches every running server."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        """Uses the cluster of a `knot-sim exec`, given the variables that its command has received."""
        self.environment = {name: environment[name] for name in _VARIABLES}
        """The variables that let another process use this cluster."""
        self.token = environment["KNOT_TOKEN"]
        """The admin token of all servers."""
        self.servers = [Server(s["name"], s["zone"], s["url"]) for s in json.loads(environment["KNOT_SIM_SERVERS"])]
        self._clients: list[Client] = []
        self._has_ordered_faults = False
        self._control = httpx2.Client(
            base_url=environment["KNOT_SIM_URL"],
            headers={"authorization": f"Bearer {self.token}"},
            timeout=WAIT_SECONDS_MAX,
            trust_env=False,
            # A forked child of the test would share an idle connection.
            limits=httpx2.Limits(max_keepalive_connections=0),
        )

    @property
    def folder(self) -> Path:
        """The folder with the data and the log of each server."""
        return Path(self._order("GET", "/").json()["folder"])

    def urls(self, *places: str) -> list[str]:
        """Returns the URLs of these servers or zones in this order, or of all servers."""
        if not places:
            return [server.url for server in self.servers]
        return [server.url for place in places for server in self._servers_at(place)]

    def client(self, *places: str, timeout: Duration = TIMEOUT_SECONDS) -> Client:
        """Returns a client that uses only these servers or zones, or all servers. The cluster closes it in the end."""
        client = Client(self.urls(*places), token=self.token, timeout=timeout)
        self._clients.append(client)
        return client

    def async_client(self, *places: str, timeout: Duration = TIMEOUT_SECONDS) -> AsyncClient:
        """Returns an async client that uses only these servers or zones, or all servers. Use it with `async with`."""
        return AsyncClient(self.urls(*places), token=self.token, timeout=timeout)

    def partition(self, left: str | Sequence[str], right: str | Sequence[str], *, one_way: bool = False) -> "Fault":
        """Blocks the traffic between two sides, or only from left to right. A side names servers or zones."""
        return self.fault("partition", left=_as_side(left), right=_as_side(right), one_way=one_way)

    def delay(self, left: str | Sequence[str], right: str | Sequence[str], by: Duration) -> "Fault":
        """Delays the traffic between two sides by this many seconds in each direction."""
        extra_ms = round(to_seconds("the delay", by) * 1000)
        return self.fault("gray", left=_as_side(left), right=_as_side(right), extra_ms=extra_ms, loss_per_mille=0)

    def crash(self, server: str) -> "Fault":
        """Kills a server. When the fault ends, the server restarts with its data."""
        return self.fault("crash", node=server)

    def fault(self, kind: str, **keys: object) -> "Fault":
        """Starts a fault with the keys of a scenario file, such as `fault("pause", node="london", for_ms=500)`."""
        self._has_ordered_faults = True
        return Fault(self, self._order("POST", "/faults", {"kind": kind, **keys}).json()["id"])

    def sync(self) -> None:
        """Waits until all servers hold the same documents. During a partition, call `heal` instead."""
        self._order("POST", "/sync")

    def heal(self) -> None:
        """Ends all faults, and waits until all servers hold the same documents."""
        self._order("DELETE", "/faults")
        self.sync()
        self._has_ordered_faults = False

    def close(self) -> None:
        """Heals the cluster if this object has started a fault, and closes the clients. The servers keep running."""
        try:
            if self._has_ordered_faults:
                self.heal()
        finally:
            self._disconnect()

    def _disconnect(self) -> None:
        for client in self._clients:
            client.close()
        self._control.close()

    def _servers_at(self, place: str) -> list[Server]:
        named = [server for server in self.servers if server.name == place]
        found = named or [server for server in self.servers if server.zone == place]
        if not found:
            known = ", ".join(f"{server.name} in {server.zone}" for server in self.servers)
            raise ClusterError(f"no server or zone is called {place!r}; the cluster has {known}")
        return found

    def _order(self, method: str, path: str, body: Any = None, *, may_be_missing: bool = False) -> httpx2.Response:
        try:
            response = self._control.request(method, path, json=body)
        except httpx2.HTTPError as error:
            raise ClusterError(f"cannot reach knot-sim at {self._control.base_url}: {error}") from error
        if not response.is_success and not (may_be_missing and response.status_code == 404):
            raise ClusterError(f"knot-sim answered {method} {path} with {response.status_code}: {response.text}")
        return response


class Fault:
    """A fault that is in effect. It lasts until `end`, the end of its `with` block, or `Cluster.heal`."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self._cluster = cluster
        self._number = number

    def end(self) -> None:
        """Ends the fault, unless it has ended already. It does not wait until the servers agree."""
        self._cluster._order("DELETE", f"/faults/{self._number}", may_be_missing=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


class _Simulator:
    """A process of `knot-sim exec`."""

    def __init__(self, scenario: Path, output: IO[bytes]) -> None:
        command = [_find_simulator(), "exec", "--scenario", str(scenario), "--", sys.executable, "-IS", "-c", _HOLDER]
        self._output = output
        # In a session of its own, it misses a Ctrl-C for the test, and ends by `stop` as usual.
        self._process = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=output, start_new_session=True)

    def read_environment(self) -> dict[str, str]:
        """Waits until the servers have formed a cluster."""
        assert self._process.stdout is not None
        watchdog = threading.Timer(WAIT_SECONDS_MAX, self._process.kill)
        watchdog.start()
        try:
            line = self._process.stdout.readline()
        finally:
            watchdog.cancel()
        if not line:
            raise self._error("knot-sim has not started the cluster")
        return dict(zip(_VARIABLES, json.loads(line), strict=True))

    def stop(self) -> None:
        try:
            # A line ends the command even if a forked child of the test still holds the pipe.
            self._process.communicate(b"\n", timeout=WAIT_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def ensure_success(self) -> None:
        if self._process.returncode == 1:
            raise self._error("knot has broken a guarantee")
        if self._process.returncode != 0:
            raise self._error(f"knot-sim has ended with the status {self._process.returncode}")

    def _error(self, message: str) -> ClusterError:
        size_bytes = self._output.seek(0, os.SEEK_END)
        self._output.seek(max(0, size_bytes - OUTPUT_BYTES_MAX))
        return ClusterError(f"{message}:\n{self._output.read().decode(errors='replace')}")


@contextmanager
def _scenario_file(scenario: Scenario) -> Iterator[Path]:
    if not isinstance(scenario, str):
        yield Path(scenario)
        return
    with tempfile.NamedTemporaryFile(prefix="knot-scenario-", suffix=".toml", buffering=0) as file:
        file.write(scenario.encode())
        yield Path(file.name)


def _find_simulator() -> str:
    named = os.environ.get("KNOT_SIM_BINARY")
    found = shutil.which(named or "knot-sim")
    if found:
        return found
    if named:
        raise ClusterError(f"KNOT_SIM_BINARY is {named}, which is not an executable file")
    raise ClusterError("knot-sim is not on PATH; install it from a release of knot, or set KNOT_SIM_BINARY to its path")


def _as_side(places: str | Sequence[str]) -> list[str]:
    return [places] if isinstance(places, str) else list(places)
