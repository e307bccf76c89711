#!/usr/bin/env python3
"""Measures a team in its spaces: each user has a page, a WebSocket and a terminal.

docs/reference/benchmarks.md has the command.

    bench/team.py --knot target/release/knot

It runs once with a server that has no capabilities, as the packaged service, and once as root. It exits with 1 if
anything has failed. It needs root, Podman, setpriv and a static /bin/busybox. Podman gets a store of its own, the
containers have no network, and the servers listen on loopback.
"""

import argparse
import contextlib
import http.client
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from harness import Server, start_knot, wait_until
from inside import BUSYBOX, IMAGE, percentiles, serve_podman

PASSWORD = "correct horse battery"
USE_SPACES = 7
BROWSER_CONNECTIONS = 6
FILES_A_PAGE = 30
FILE = b"x" * 2_000
TIMEOUT_S = 120
TEXT, BINARY, PONG = 1, 2, 10
# Port 80 serves files and closes each connection, as many development servers do. Port 81 echoes after an upgrade.
MAIN = "httpd -p 80 -h /site; exec nc -ll -p 81 -e /bin/echo-socket"
ECHO_SOCKET = r"""#!/bin/sh
while read -r line && [ ${#line} -gt 1 ]; do :; done
printf 'HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n'
exec cat
"""


class WebSocket:
    """A client for short messages."""

    def __init__(self, server: Server, host: str, path: str, token: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S)
        self.reader = self.socket.makefile("rb")
        self.socket.sendall(
            f"GET {path} HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {token}\r\nconnection: upgrade\r\n"
            "upgrade: websocket\r\nsec-websocket-version: 13\r\n"
            "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n".encode()
        )
        status = self.reader.readline()
        if b" 101 " not in status:
            raise RuntimeError(f"no WebSocket: {status!r}")
        while self.reader.readline().strip():
            pass

    def send(self, opcode: int, payload: bytes) -> None:
        """The mask is zero, and so leaves the payload as it is."""
        self.socket.sendall(bytes([0x80 | opcode, 0x80 | len(payload), 0, 0, 0, 0]) + payload)

    def keep_alive(self) -> None:
        """The server ends a stream whose client is silent for a minute. This ends with the server."""
        with contextlib.suppress(OSError):
            while True:
                time.sleep(10)
                self.send(PONG, b"")

    def wait_for(self, wanted: bytes) -> None:
        """Reads until the messages contain `wanted`."""
        received = b""
        while wanted not in received:
            header = self.reader.read(2)
            if len(header) < 2:
                raise RuntimeError(f"the WebSocket has closed after {received[-200:]!r}")
            length = header[1] & 0x7F
            if length >= 126:
                length = int.from_bytes(self.reader.read(2 if length == 126 else 8), "big")
            # The application's echo keeps the client's mask.
            self.reader.read(4 if header[1] & 0x80 else 0)
            payload = self.reader.read(length)
            if header[0] & 0x0F in (TEXT, BINARY):
                received += payload


@dataclass
class User:
    """A user with a running space."""

    server: Server
    token: str
    space_id: str
    page_host: str
    socket_host: str
    socket: WebSocket | None = None
    terminal: WebSocket | None = None

    def open(self) -> None:
        self.socket = WebSocket(self.server, self.socket_host, "/", self.token)
        path = f"/api/spaces/{self.space_id}/stream"
        self.terminal = WebSocket(self.server, f"127.0.0.1:{self.server.port}", path, self.token)
        self.terminal.send(TEXT, json.dumps({"type": "shell", "terminal": {"columns": 80, "rows": 24}}).encode())
        threading.Thread(target=self.terminal.keep_alive, daemon=True).start()
        self.terminal.wait_for(b'"ready"')

    def chat(self, number: int) -> None:
        """Sends one message through the WebSocket, and types one command."""
        if not self.socket or not self.terminal:
            raise RuntimeError("the WebSocket or the terminal has not opened")
        self.socket.send(TEXT, f"message {number}".encode())
        self.socket.wait_for(f"message {number}".encode())
        self.terminal.send(BINARY, f"echo ran-$(({number} + 1))\n".encode())
        self.terminal.wait_for(f"ran-{number + 1}".encode())

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT_S)

    def fetch(self, connection: http.client.HTTPConnection) -> None:
        connection.request("GET", "/file", headers={"host": self.page_host, "authorization": f"Bearer {self.token}"})
        response = connection.getresponse()
        body = response.read()
        if (response.status, body) != (200, FILE):
            raise RuntimeError(f"{response.status} {body[:200]!r}")

    def has_site(self) -> bool:
        with contextlib.closing(self.connect()) as connection:
            self.fetch(connection)
        return True


@dataclass
class Tally:
    """The times of the steps that have succeeded, by kind, and the errors of the others."""

    seconds: dict[str, list[float]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def attempt(self, kind: str, step: Callable[[], None]) -> None:
        start = time.monotonic()
        try:
            step()
        except (OSError, RuntimeError, http.client.HTTPException) as error:
            self.failures.append(f"{kind}: {error!r}")
        else:
            self.seconds.setdefault(kind, []).append(time.monotonic() - start)


def start_podman(stack: contextlib.ExitStack, folder: Path) -> None:
    """Serves on `folder/socket`, with the image."""
    (folder / "containers.conf").write_text(
        '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]\n'
        '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n'
    )
    env = os.environ | {"CONTAINERS_CONF": f"{folder}/containers.conf"}
    podman = serve_podman(stack, folder, env)

    image = folder / "image"
    for name in "bin", "site":
        (image / name).mkdir(parents=True)
    shutil.copy(BUSYBOX, image / "bin")
    for name in "sh", "cat", "httpd", "nc":
        (image / "bin" / name).symlink_to("busybox")
    (image / "bin/echo-socket").write_text(ECHO_SOCKET)
    (image / "bin/echo-socket").chmod(0o755)
    (image / "site/file").write_bytes(FILE)
    archive = subprocess.check_output(["tar", "-C", image, "-c", "."])
    subprocess.run([*podman, "import", "--quiet", "-", IMAGE], input=archive, env=env, check=True, capture_output=True)


def create_users(server: Server, count: int) -> list[User]:
    """Each user gets a space on the server `n0`."""
    api = server.connect()
    job = json.dumps({"image": IMAGE, "network": "none", "command": ["/bin/sh", "-c", MAIN]})
    ports = [{"port": port, "protocol": "http"} for port in (80, 81)]
    template_id = api.json("POST", "/api/templates", {"name": "site", "job": job, "ports": ports})["template_id"]
    role_id = api.json("POST", "/api/roles", {"name": "team", "permissions": [USE_SPACES]})["role_id"]

    users = []
    for number in range(count):
        login = {"username": f"user{number}", "password": PASSWORD}
        user_id = api.json("POST", "/api/users", login | {"roles": [role_id]})["user_id"]
        space = {"name": "web", "template_id": template_id, "user_id": user_id}
        space_id = api.json("POST", "/api/spaces", space)["space_id"]
        wait_until("a start", partial(api.ask, "POST", f"/api/spaces/{space_id}/start", {"node": "n0"}), 60)

        token = api.json("POST", "/api/auth", {"email": login["username"], "password": PASSWORD})["token"]
        page, echo = (urlsplit(port["url"]).netloc for port in api.json("GET", f"/api/spaces/{space_id}")["web_ports"])
        users.append(User(server, token, space_id, page, echo))

    def all_run() -> bool:
        return all(api.json("GET", f"/api/spaces/{user.space_id}")["state"] == "running" for user in users)

    wait_until("the spaces run", all_run)
    return users


def processes(folder: Path, servers: list[Server]) -> dict[int, float]:
    """The processor seconds of this run's servers, Podman, monitors and containers, with those of ended children."""
    parents, seconds, own = {}, {}, {server.process.pid for server in servers}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            pid, fields = int(path.name), (path / "stat").read_text().rsplit(")", 1)[1].split()
            parents[pid] = int(fields[1])
            seconds[pid] = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
            if f"{folder}/".encode() in (path / "cmdline").read_bytes():
                own.add(pid)

    while children := {pid for pid, parent in parents.items() if parent in own} - own:
        own |= children
    return {pid: seconds[pid] for pid in own}


def load_files(user: User, count: int, tally: Tally) -> None:
    with contextlib.closing(user.connect()) as connection:
        for _ in range(count):
            tally.attempt("request", partial(user.fetch, connection))


def work(user: User, pages: int, tally: Tally, all_open: threading.Barrier) -> None:
    """Loads pages as a browser does, and meanwhile uses the WebSocket and the terminal."""
    tally.attempt("opening", user.open)
    all_open.wait()
    with ThreadPoolExecutor(BROWSER_CONNECTIONS) as browser:
        for page in range(pages):
            files = FILES_A_PAGE // BROWSER_CONNECTIONS
            loads = [browser.submit(load_files, user, files, tally) for _ in range(BROWSER_CONNECTIONS)]
            tally.attempt("message and command", partial(user.chat, page))
            for load in loads:
                load.result()


def run(options: argparse.Namespace, is_root: bool) -> tuple[float, int]:
    """Returns the processor milliseconds of a request, and the number of failures."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        start_podman(stack, folder)
        knot = folder / "knot"
        limits = "" if is_root else f"{shutil.which('setpriv')} --bounding-set=-all --inh-caps=-all"
        knot.write_text(f'#!/bin/sh\nexec {limits} "{Path(options.knot).resolve()}" "$@"\n')
        knot.chmod(0o755)
        servers = start_knot(stack, str(knot), options.servers, [f"{folder}/socket", "none"])
        users = create_users(servers[-1], options.users)

        # One user alone, so that the cost includes no terminals. The first request starts the relay.
        wait_until("the site answers", users[0].has_site, 60)
        alone, before = Tally(), processes(folder, servers)
        load_files(users[0], options.requests, alone)
        after = processes(folder, servers)
        cost_ms = (sum(after.values()) - sum(before.values())) * 1e3 / options.requests

        team, all_open = Tally(), threading.Barrier(len(users))
        with ThreadPoolExecutor(len(users)) as pool:
            list(pool.map(lambda user: work(user, options.pages, team, all_open), users))

    failures = alone.failures + team.failures
    print("as root" if is_root else "without privileges")
    print(f"  one user, {options.requests} requests: {cost_ms:.1f} ms of processor time each, ", end="")
    print(f"{len(after) - len(before)} more processes afterwards")
    for kind, seconds in team.seconds.items():
        print(f"  {len(users)} users, {kind}, {len(seconds)} times: {percentiles(seconds)}")
    print(f"  failed: {len(failures)}", *failures[:5], sep="\n    ", flush=True)
    return cost_ms, len(failures)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--users", type=int, default=40)
    parser.add_argument("--pages", type=int, default=3, help=f"pages of {FILES_A_PAGE} files that each user loads")
    parser.add_argument("--requests", type=int, default=1_000, help="requests over which the cost is measured")
    parser.add_argument("--servers", type=int, choices=[1, 2], default=1, help="with 2, users enter through the second")
    options = parser.parse_args()

    cost_ms, failures = run(options, is_root=False)
    root_cost_ms, root_failures = run(options, is_root=True)
    print(f"a request without privileges costs {cost_ms / root_cost_ms:.2f} times as much as one as root")
    sys.exit(1 if failures or root_failures else 0)


if __name__ == "__main__":
    main()
