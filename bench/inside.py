#!/usr/bin/env python3
"""Measures the streams into a space through a server that does not host it.

docs/reference/costs.md has the command.

    bench/inside.py --knot target/release/knot

It needs Podman, a static /bin/busybox and four times the copied size in the temporary folder. Podman gets a store of
its own, all servers listen on loopback, and every copy and echo is checked.
"""

import argparse
import contextlib
import filecmp
import json
import os
import pty
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import TOKEN, Server, running, start_knot, wait_until

BUSYBOX = "/bin/busybox"
IMAGE = "localhost/bench:1"
KEYSTROKES = 1_000


@dataclass
class Bench:
    knot: str
    podman: list[str]
    folder: Path
    env: dict[str, str]
    entry: Server
    host: Server
    container: str = ""

    def space(self, server: Server, command: str, *arguments: str) -> list[str]:
        return [self.knot, "space", command, f"--server=http://127.0.0.1:{server.port}", *arguments]

    def run(self, command: list[str]) -> str:
        return subprocess.check_output(command, env=self.env, stdin=subprocess.DEVNULL, text=True).strip()

    def timed(self, command: list[str]) -> float:
        start = time.monotonic()
        self.run(command)
        return time.monotonic() - start


def processes_of(program: str, folder: Path) -> list[int]:
    """The processes of a program that use this run's store."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = path.read_bytes()
            if words.split(b"\0")[0].endswith(f"/{program}".encode()) and f"{folder}/".encode() in words:
                found.append(int(path.parent.name))
    return found


def monitors(folder: Path) -> list[int]:
    return processes_of("conmon", folder)


def serve_podman(stack: contextlib.ExitStack, folder: Path, env: dict[str, str]) -> list[str]:
    """Serves on `folder/socket`, with a store in `folder`. Returns the command that uses that store."""
    podman = ["podman", f"--root={folder}/root", f"--runroot={folder}/run", "--storage-driver=vfs"]
    podman += ["--runtime=runc"] if shutil.which("runc") else []
    stack.callback(end_monitors, folder)
    stack.enter_context(running([*podman, "system", "service", "--time=0", f"unix://{folder}/socket"], folder, env))
    stack.callback(subprocess.run, [*podman, "rm", "--all", "--force", "--time=0"], env=env, capture_output=True)
    wait_until("Podman's socket", (folder / "socket").exists, 60)
    return podman


def end_monitors(folder: Path) -> None:
    for pid in monitors(folder):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    # A cleanup that a monitor has started would create the store again while the folder is being removed.
    wait_until("Podman's cleanups end", lambda: not monitors(folder) and not processes_of("podman", folder), 60)


def start(stack: contextlib.ExitStack, options: argparse.Namespace) -> Bench:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "containers.conf").write_text(
        '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\n[engine]\n'
        f'cgroup_manager = "cgroupfs"\nevents_logger = "file"\nexit_command_delay = {options.exit_delay}\n'
    )
    env = {name: value for name, value in os.environ.items() if not name.startswith("KNOT_")}
    env |= {"CONTAINERS_CONF": f"{folder}/containers.conf", "KNOT_TOKEN": TOKEN}
    podman = serve_podman(stack, folder, env)
    entry, host = start_knot(stack, options.knot, 2, ["none", f"{folder}/socket"])
    bench = Bench(options.knot, podman, folder, env, entry, host)
    bench.run(["tar", "-C/", "--dereference", f"-cf{folder}/image.tar", BUSYBOX[1:]])
    bench.run([*podman, "import", "--quiet", f"{folder}/image.tar", IMAGE])

    api = entry.connect()
    job = f"image: {IMAGE}\nnetwork: none\ncommand: [{BUSYBOX}, sleep, '86400']\n"
    template = api.json("POST", "/api/templates", {"name": "bench", "platform": "container", "job": job})
    user = api.json("POST", "/api/users", {"username": "ann", "password": "correct horse battery"})
    space = {"name": "web", "template_id": template["template_id"], "user_id": user["user_id"]}
    path = "/api/spaces/" + api.json("POST", "/api/spaces", space)["space_id"]
    wait_until("a start", lambda: api.ask("POST", f"{path}/start", {"node": "n1"}), 60)
    wait_until("the space runs", lambda: api.json("GET", path)["state"] == "running", 60)
    bench.container = bench.run([*podman, "ps", "--quiet"])
    return bench


def percentiles(seconds: list[float]) -> str:
    ordered = sorted(seconds)
    p99 = ordered[len(ordered) * 99 // 100]
    return f"median {statistics.median(ordered) * 1e3:.2f} ms, p99 {p99 * 1e3:.2f} ms, max {ordered[-1] * 1e3:.1f} ms"


@contextlib.contextmanager
def replicated_writes(bench: Bench, seconds: list[float]) -> Iterator[None]:
    """Meanwhile times writes that wait for the other server."""
    done = threading.Event()

    def write() -> None:
        api = bench.entry.connect()
        while not done.wait(0.02):
            start = time.monotonic()
            api.ask("PUT", f"/api/documents/probes/{len(seconds)}?w=1&timeout=60000", {"at": start})
            seconds.append(time.monotonic() - start)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writer.result()


def copies(bench: Bench, megabytes: int) -> None:
    original, copy = bench.folder / "original", bench.folder / "copy"
    with open(original, "wb") as file:
        file.writelines(os.urandom(1_000_000) for _ in range(megabytes))
    idle: list[float] = []
    with replicated_writes(bench, idle):
        time.sleep(3)
    print(f"replicated writes without a copy: {percentiles(idle)}")
    tools = {
        "podman cp": ([*bench.podman, "cp"], bench.container),
        "knot space cp": (bench.space(bench.entry, "cp"), "ann/web"),
    }
    for name, (command, place) in tools.items():
        ups, downs, writes = [], [], list[float]()
        for _ in range(3):
            os.sync()
            with replicated_writes(bench, writes):
                ups.append(bench.timed([*command, str(original), f"{place}:/data"]))
            os.sync()
            with replicated_writes(bench, writes):
                downs.append(bench.timed([*command, f"{place}:/data", str(copy)]))
            if not filecmp.cmp(original, copy, shallow=False):
                raise RuntimeError(f"{name} has changed the file")
            copy.unlink()
            bench.run([*bench.podman, "exec", bench.container, BUSYBOX, "rm", "/data"])
        up, down = (megabytes / statistics.median(seconds) for seconds in (ups, downs))
        print(f"{name}, {megabytes} MB, median of 3: in {up:.0f} MB/s, out {down:.0f} MB/s")
        print(f"  replicated writes meanwhile: {percentiles(writes)}")
    original.unlink()


def echo_seconds(bench: Bench, command: list[str]) -> list[float]:
    master, terminal = pty.openpty()
    repeat = f"{BUSYBOX} dd bs=1 count={KEYSTROKES} status=none"
    script = [BUSYBOX, "sh", "-c", f"{BUSYBOX} stty raw -echo; echo ready; exec {repeat}"]
    with subprocess.Popen(command + script, env=bench.env, stdin=terminal, stdout=terminal, stderr=terminal):
        os.close(terminal)
        greeting = b""
        while b"\n" not in greeting.partition(b"ready")[2]:
            greeting += os.read(master, 100)
        seconds = []
        for _ in range(KEYSTROKES):
            time.sleep(0.005)
            start = time.monotonic()
            os.write(master, b"k")
            if os.read(master, 1) != b"k":
                raise RuntimeError("the echo differs")
            seconds.append(time.monotonic() - start)
    os.close(master)
    return seconds


def echoes(bench: Bench) -> None:
    for name, command in {
        "podman exec": [*bench.podman, "exec", "--interactive", "--tty", bench.container],
        "knot, the hosting server": bench.space(bench.host, "exec", "ann/web", "--tty", "--"),
        "knot, a second server": bench.space(bench.entry, "exec", "ann/web", "--tty", "--"),
    }.items():
        print(f"echo of a keystroke, {name}: {percentiles(echo_seconds(bench, command))}")


def leftovers(bench: Bench) -> str:
    details = json.loads(bench.run([*bench.podman, "inspect", bench.container]))[0]
    processes = list(Path(f"/proc/{details['State']['Pid']}/root/proc").glob("[0-9]*"))
    facts = [f"{len(processes)} processes in the container"]
    facts.append(f"Podman has {len(details['ExecIDs'] or [])} commands and {len(monitors(bench.folder))} monitors")
    for name, server in ("entry", bench.entry), ("hosting", bench.host):
        files = len(os.listdir(f"/proc/{server.process.pid}/fd"))
        facts.append(f"{name} server {files} files and {server.resident_mb():.0f} MB")
    return "; ".join(facts)


def commands(bench: Bench, count: int, exit_delay: int) -> None:
    print(f"before: {leftovers(bench)}")
    own = [bench.timed([*bench.podman, "exec", bench.container, BUSYBOX, "true"]) for _ in range(max(count // 20, 1))]
    print(f"{len(own)} times podman exec: {percentiles(own)}")
    seconds = [bench.timed(bench.space(bench.entry, "exec", "ann/web", "--", BUSYBOX, "true")) for _ in range(count)]
    print(f"{count} times knot space exec: {percentiles(seconds)}")
    print(f"at once: {leftovers(bench)}")
    waited = wait_until("Podman forgets the commands", lambda: len(monitors(bench.folder)) == 1, exit_delay + 120)
    print(f"{waited:.0f} s later: {leftovers(bench)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--only", choices=["copy", "echo", "commands"])
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--commands", type=int, default=1_000)
    parser.add_argument("--exit-delay", type=int, default=300, help="Podman's exit_command_delay, in seconds")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        bench = start(stack, options)
        sections: dict[str, Callable[[], None]] = {
            "copy": partial(copies, bench, options.megabytes),
            "echo": partial(echoes, bench),
            "commands": partial(commands, bench, options.commands, options.exit_delay),
        }
        for name, section in sections.items():
            if options.only in (None, name):
                section()


if __name__ == "__main__":
    main()
