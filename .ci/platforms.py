#!/usr/bin/env python3
"""Checks that the binaries of two platforms agree: .ci/platforms.py HOST GUEST [EMULATOR]

HOST and GUEST are folders with `knot`, `knot-sim` and `netcheck`. The guest's run under EMULATOR, if there is one.
With the same folder twice, this checks that those binaries work at all.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# An emulated debug build takes minutes for a run of the swarm.
TIMEOUT_S = 900
DOCUMENTS = 1_500
TRACES = [
    *([str(seed), "--length", "tiny"] for seed in range(10)),
    ["0", "--length", "tiny", "--level", "2"],
    ["0", "--swarm"],
]


@dataclass(frozen=True)
class Platform:
    folder: Path
    emulator: tuple[str, ...] = ()

    def command(self, program: str) -> list[str]:
        return [*self.emulator, str(self.folder / program)]

    def run(self, program: str, *arguments: str | Path, stdin: str = "") -> str:
        command = [*self.command(program), *arguments]
        ended = subprocess.run(command, check=True, input=stdin, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S)
        return ended.stdout


class Server:
    """A data folder and its addresses. Either platform can run it."""

    def __init__(self, folder: Path, key: str, seed: "Server | None") -> None:
        self.folder = folder
        self.config = folder / "knot.toml"
        self.address = f"127.0.0.1:{free_port()}"
        folder.mkdir()
        self.config.write_text(f"""
            [server]
            name = "{folder.name}"
            zone = "one"
            listen = "127.0.0.1:{free_port()}"
            data_dir = "{folder / "data"}"
            tls.use_tls = true
            spaces.runtime = "none"

            [server.cluster]
            bind_addr = "{self.address}"
            advertise_addr = "{self.address}"
            key = "{key}"
            peers = {json.dumps([seed.address] if seed else [])}
        """)
        self.config.chmod(0o600)

    @contextmanager
    def running(self, platform: Platform) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / "log").open("a") as log:
            command = [*platform.command("knot"), "server", "--config", str(self.config)]
            process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            self.ask(platform, "wait", "--timeout", "2m")
            yield process
        except BaseException:
            print((self.folder / "log").read_text()[-4_000:], file=sys.stderr)
            raise
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)

    def ask(self, platform: Platform, *arguments: str | Path, stdin: str = "") -> str:
        return platform.run("knot", *arguments, "--config", self.config, stdin=stdin)

    def documents(self, platform: Platform) -> dict[str, Any]:
        """The exported lines by key, with their ETags."""
        lines = self.ask(platform, "doc", "export", "things").splitlines()
        return {line["key"]: line for line in map(json.loads, lines)}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def thing(number: int) -> dict[str, Any]:
    """A value with what could differ between processors: signs, widths, floats and text beyond ASCII."""
    return {
        "low": -(2**63) + number,
        "high": 2**63 - 1 - number,
        "part": number + 1 / 7,
        "text": "é日🙂" * (number % 90),
    }


def check_cluster(host: Platform, guest: Platform, work: Path) -> None:
    key = guest.run("knot", "genkey").strip()
    first = Server(work / "first", key, None)
    second = Server(work / "second", key, first)
    joiner = Server(work / "joiner", key, first)
    expected = {f"k{number}": thing(number) for number in range(DOCUMENTS)}

    with ExitStack() as stack:
        processes = [stack.enter_context(server.running(host)) for server in (first, second)]
        lines = "".join(json.dumps({"key": key, **value}) + "\n" for key, value in expected.items())
        first.ask(host, "doc", "import", "-", "--collection", "things", "--key", "key", stdin=lines)
        expected = {key: {"key": key, **value} for key, value in expected.items()}

        processes.append(stack.enter_context(joiner.running(guest)))
        joiner.ask(guest, "wait", "--in-sync", "--servers", "3")
        for server, platform in [(first, host), (joiner, guest)]:
            server.ask(platform, "doc", "patch", "things/k0", json.dumps({server.folder.name: True}))
            server.ask(platform, "doc", "patch", "things/k0", "--increment", '{"pointer": "/visits", "by": 2}')
            joiner.ask(guest, "wait", "--in-sync", "--servers", "3")
        joiner.ask(guest, "doc", "delete", "things/k1", "--replicas", "2")
        expected["k0"] |= {"first": True, "joiner": True, "visits": 4}
        del expected["k1"]

        documents = first.documents(host)
        assert {key: line["value"] for key, line in documents.items()} == expected, "the host has other values"
        assert joiner.documents(guest) == documents, "the guest has other values or ETags"
        print("ok: the guest joins the host's cluster, and their edits merge")

        for server, writer, reader in [(first, host, guest), (joiner, guest, host)]:
            server.ask(writer, "backup", "create", server.folder / "backup")
            reader.run("knot", "backup", "verify", server.folder / "backup")
        print("ok: each verifies the other's backup")

        for process in processes:
            process.kill()

    # Each server runs alone, so that no peer can supply what it fails to read.
    for server, platform in [(first, guest), (joiner, host)]:
        with server.running(platform):
            assert server.documents(platform) == documents, f"{server.folder.name} has changed on the other platform"
    print("ok: each opens the other's data after a crash")


def check_traces(host: Platform, guest: Platform) -> None:
    for run in TRACES:
        ours, theirs = (platform.run("knot-sim", "trace", *run) for platform in (host, guest))
        assert ours == theirs, f"`knot-sim trace {' '.join(run)}` gives {ours.strip()} and {theirs.strip()}"
    print(f"ok: {len(TRACES)} simulated runs have the same traces")


def check_netcheck(host: Platform, guest: Platform) -> None:
    listen = [*guest.command("netcheck"), "listen", "--bind", "127.0.0.1", "--port", "0", "--web-port", "0"]
    with subprocess.Popen(listen, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as listener:
        try:
            assert listener.stderr
            advice = next(line for line in listener.stderr if "THIS_HOST" in line)
            arguments = advice[advice.index("THIS_HOST") :].replace("THIS_HOST", "127.0.0.1").split()
            host.run("netcheck", *arguments, "--bind", "127.0.0.1")
        finally:
            listener.terminate()
    print("ok: the host's netcheck reaches the guest's")


def main() -> None:
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    host = Platform(Path(sys.argv[1]).resolve())
    guest = Platform(Path(sys.argv[2]).resolve(), tuple(sys.argv[3:]))

    # These would override the servers' configurations.
    for name in [name for name in os.environ if name.startswith("KNOT_")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as work:
        check_cluster(host, guest, Path(work))
    check_netcheck(host, guest)
    check_traces(host, guest)


if __name__ == "__main__":
    main()
