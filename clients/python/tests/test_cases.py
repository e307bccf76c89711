"""Plays the cases that all clients share, blocking and async. `clients/cases/README.md` describes them."""

import asyncio
import json
import os
import secrets
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from fault_proxy import Fault, FaultProxy
from standalone import DEADLINE_SECONDS, _free_port, environment_without_knot

from knot_client import AsyncClient, Changed, Client, Deleted, KnotError, Left, Reset, SnapshotEnd, field

Object = dict[str, Any]

FILES = sorted((Path(__file__).parents[2] / "cases").glob("*.json"))
CASES: dict[str, list[Object]] = {
    f"{file.stem}: {name}": steps for file in FILES for name, steps in json.loads(file.read_bytes()).items()
}
assert CASES, "clients/cases is missing"
RUNS = [(form, name) for name in CASES for form in ("blocking", "async")]
# The proxies share the event loop with the cases. If it is too busy, a client takes their server for not ready.
CONCURRENT_CASES_MAX = 24

TOKEN = secrets.token_urlsafe(32)
# No case uses TLS. With these settings, the clients do not each load the system's certificates.
NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
REPLICAS_TIMEOUT_MS = 30_000
WRITE_OPTIONS = ("if_match", "if_absent", "base", "idempotency_key", "recreate", "replicas")


@pytest.mark.parametrize(("form", "name"), RUNS)
def test_case(failures: dict[tuple[str, str], BaseException | None], form: str, name: str) -> None:
    if failure := failures[form, name]:
        raise failure


@pytest.fixture(scope="module")
def failures(tmp_path_factory: pytest.TempPathFactory) -> dict[tuple[str, str], BaseException | None]:
    """Plays the cases concurrently, because some wait 5 s for a server."""
    turns = asyncio.Semaphore(CONCURRENT_CASES_MAX)

    async def play(case: Case, steps: list[Object]) -> None:
        async with turns:
            await case.play(steps)

    async def play_all(ports: dict[str, int]) -> list[BaseException | None]:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(CONCURRENT_CASES_MAX))
        plays = [play(Case(f"case-{number}", form, ports), CASES[name]) for number, (form, name) in enumerate(RUNS)]
        return await asyncio.gather(*plays, return_exceptions=True)

    with start_servers(tmp_path_factory.mktemp("cases")) as ports:
        return dict(zip(RUNS, asyncio.run(play_all(ports)), strict=True))


@contextmanager
def start_servers(folder: Path) -> Iterator[dict[str, int]]:
    """Yields the ports of `a`, `b`, `c` and `refusing`."""
    knot = Path(os.environ["KNOT_BIN"]).absolute()
    variables = environment_without_knot() | {"HOME": str(folder), "XDG_CONFIG_HOME": str(folder), "KNOT_TOKEN": TOKEN}
    free = {_free_port() for _ in range(20)}
    ports = {name: free.pop() for name in "abc"}
    addresses = {name: f"127.0.0.1:{free.pop()}" for name in "abc"}
    key = secrets.token_hex(16)

    with ExitStack() as stack:
        # A socket that does not listen refuses connections, and keeps other programs from its port.
        refusing = stack.enter_context(socket.socket())
        refusing.bind(("127.0.0.1", 0))
        ports["refusing"] = refusing.getsockname()[1]

        for name, zone, peers in [("a", "au", "ab"), ("b", "gb", "ab"), ("c", "us", "c")]:
            (folder / name).mkdir(mode=0o700)
            (folder / name / "admin.token").write_text(TOKEN)
            (folder / f"{name}.toml").write_text(f"""
                [server]
                name = "{name}"
                zone = "{zone}"
                listen = "127.0.0.1:{ports[name]}"
                data_dir = "{name}"
                accounts.argon2_memory_kib = 8
                spaces.runtime = "none"
                [server.cluster]
                key = "{key}"
                bind_addr = "{addresses[name]}"
                advertise_addr = "{addresses[name]}"
                peers = {json.dumps([addresses[peer] for peer in peers])}
            """)
            server = subprocess.Popen([knot, "server", "--config", f"{name}.toml"], cwd=folder, env=variables)
            stack.enter_context(server)
            stack.callback(server.kill)

        for side in ("ab", "c"):
            urls = ",".join(f"http://127.0.0.1:{ports[name]}" for name in side)
            wait = ["wait", "--in-sync", f"--servers={len(side)}", f"--timeout={DEADLINE_SECONDS}s", f"--server={urls}"]
            subprocess.run([knot, *wait], cwd=folder, env=variables, check=True)
        yield ports


class Case:
    """Each action removes the fields that it knows from its step."""

    def __init__(self, collection: str, form: str, ports: dict[str, int]) -> None:
        self._collection = collection
        self._is_blocking = form == "blocking"
        self._ports = dict(ports)
        self._proxies: dict[str, FaultProxy] = {}
        self._clients: dict[str, Client | AsyncClient] = {}
        self._feed: Any = None
        # The outcomes that have a name.
        self._outcomes: dict[str, Object] = {}
        self._cleanup = AsyncExitStack()

    async def play(self, steps: list[Object]) -> None:
        async with self._cleanup, asyncio.timeout(DEADLINE_SECONDS):
            for name in "ab":
                proxy = self._proxies[f"proxy-{name}"] = FaultProxy(self._ports[name])
                self._ports[f"proxy-{name}"] = await proxy.start()
                self._cleanup.callback(proxy.close)
            for name in ("main", "other"):
                self._connect(name, ["a"], TOKEN)

            for step in steps:
                try:
                    await self._play_step(self._substitute(step))
                except BaseException as error:
                    error.add_note(f"in the step {json.dumps(step)}")
                    raise

    async def _play_step(self, step: Object) -> None:
        expected = step.pop("expect", {})
        name = step.pop("as", None)

        try:
            outcome = await self._perform(step)
        except KnotError as error:
            if "error" not in expected:
                raise
            outcome = {"error": error.kind, "etag": error.body.get("etag"), "base": error.body.get("base")}
        assert not step, "the step has unknown fields"
        for part, value in expected.items():
            assert part in outcome
            # In Python, `True` equals 1 and 1.0.
            assert json.dumps(outcome[part], sort_keys=True) == json.dumps(value, sort_keys=True)

        if name is not None:
            self._outcomes[name] = outcome

    def _substitute(self, value: Any) -> Any:
        """Replaces each `$NAME.FIELD`."""
        if isinstance(value, str) and value.startswith("$"):
            name, part = value[1:].split(".")
            return self._outcomes[name][part]
        if isinstance(value, dict):
            return {name: self._substitute(inner) for name, inner in value.items()}
        return value

    async def _perform(self, step: Object) -> Object:
        client_name = step.pop("client", "main")
        client = self._clients[client_name]
        documents = client.collection(self._collection)

        match step.pop("do"):
            case "connect":
                self._connect(client_name, step.pop("servers"), step.pop("token", TOKEN))
            case "fault":
                proxy = self._proxies[step.pop("proxy")]
                proxy.fault = Fault(**_take(step, *step))
            case "export-token":
                return {"token": client.causal_token()}
            case "import-token":
                client.import_causal_token(step.pop("token"))
            case "drop-token":
                client.drop_causal_token()
            case "open-feed":
                self._feed = await self._run(documents.changes, **_selection(step), **_take(step, "since"))
                self._close_in_the_end(self._feed)
            case "read-feed":
                return await self._read_feed(step.pop("until"))
            case "import":
                imported = await self._run(documents.import_text, step.pop("text"), **_take(step, "key"))
                failures = [{"line": failure.line, "status": failure.status} for failure in imported.failures]
                return asdict(imported) | {"failures": failures}
            case action:
                zone = step.pop("zone", None)
                return await self._call(documents if zone is None else documents.in_zone(zone), action, step)
        return {}

    async def _call(self, documents: Any, action: str, step: Object) -> Object:
        match action:
            case "get":
                found = await self._run(documents.get, step.pop("key"))
                return {"value": None, "etag": None} if found is None else {"value": found.value, "etag": found.etag}
            case "get-many":
                found = await self._run(documents.get_many, step.pop("keys"))
                return {"values": {key: document.value for key, document in found.items()}}
            case "put" | "merge" | "patch":
                return await self._write(getattr(documents, action), step, "key", "value")
            case "increment":
                return await self._write(documents.increment, step, "key", "pointer", "by")
            case "delete":
                return await self._write(documents.delete, step, "key")
            case "count":
                return {"count": await self._run(documents.count, **_selection(step))}
            case "list":
                size = {"page_size": step.pop("limit")} if "limit" in step else {}
                rows = documents.list(**_selection(step), **_take(step, "order", "fields"), **size)
                found = await self._run(list, rows) if self._is_blocking else [row async for row in rows]
                return {"keys": [row.key for row in found], "values": [row.value for row in found]}
            case "page":
                options = _take(step, "order", "fields", "limit", "after", "count")
                page = await self._run(documents.page, **_selection(step), **options)
                return {"keys": [row.key for row in page.documents], "next": page.next, "count": page.count}
            case _:
                raise AssertionError(f"the step {action} is unknown")

    async def _write(self, method: Callable[..., Any], step: Object, *parameters: str) -> Object:
        written = await self._run(
            method,
            *[step.pop(name) for name in parameters],
            **_take(step, *WRITE_OPTIONS),
            ttl=step.pop("ttl_s", None),
            replicas_timeout=step.pop("replicas_timeout_ms", REPLICAS_TIMEOUT_MS) / 1000,
            retry=step.pop("retry", False),
        )
        return asdict(written)

    async def _read_feed(self, until: list[str]) -> Object:
        events: list[list[Any]] = []
        while not events or events[-1][: len(until)] != until:
            # A future cannot carry `StopIteration`.
            match await self._run(next if self._is_blocking else anext, self._feed, None):
                case Changed(key=key, value=value):
                    events.append(["change", key, value])
                case Deleted(key=key):
                    events.append(["delete", key])
                case Left(key=key):
                    events.append(["leave", key])
                case Reset():
                    events.append(["reset"])
                case SnapshotEnd():
                    events.append(["snapshot-end"])
                case None:
                    raise AssertionError("the feed has ended")
        return {"events": events, "position": self._feed.position}

    async def _run(self, function: Callable[..., Any], /, *arguments: object, **options: object) -> Any:
        if self._is_blocking:
            return await asyncio.to_thread(function, *arguments, **options)
        return await function(*arguments, **options)

    def _connect(self, name: str, servers: list[str], token: str) -> None:
        urls = [f"http://127.0.0.1:{self._ports[server]}" for server in servers]
        form = Client if self._is_blocking else AsyncClient
        self._clients[name] = form(urls, token=token, cacert=NO_CERTIFICATES)
        self._close_in_the_end(self._clients[name])

    def _close_in_the_end(self, resource: Any) -> None:
        if self._is_blocking:
            self._cleanup.callback(resource.close)
        else:
            self._cleanup.push_async_callback(resource.aclose)


def _take(step: Object, *names: str) -> Object:
    return {name: step.pop(name) for name in names if name in step}


def _selection(step: Object) -> Object:
    return _take(step, "prefix", "conflicts") | {"where": [_condition(written) for written in step.pop("where", [])]}


def _condition(written: Any) -> str:
    match written:
        case str():
            return written
        case {"field": path, "equals": value, **rest} if not rest:
            return field(*path).eq(value)
        case {"field": path, "starts_with": text, **rest} if not rest:
            return field(*path).starts_with(text)
        case _:
            raise AssertionError(f"the condition {written} is unknown")
