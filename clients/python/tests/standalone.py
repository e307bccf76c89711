"""A real server without a cluster, which serves HTTPS on loopback with its own certificate."""

import os
import secrets
import socket
import subprocess
from pathlib import Path

# Only a failing test waits this long.
DEADLINE_SECONDS = 120


def environment_without_knot() -> dict[str, str]:
    """Returns the environment for a child process, without the developer's own settings."""
    # A child runs outside the checkout, so it may cache bytecode, which saves each pytest about a second.
    dropped = ("KNOT_", "PYTEST_", "PYTHONDONTWRITEBYTECODE")
    return {name: value for name, value in os.environ.items() if not name.startswith(dropped)}


def simulator() -> str:
    """Returns the absolute path of `knot-sim`."""
    return os.path.abspath(os.environ["KNOT_SIM_BINARY"])


class Standalone:
    def __init__(self, folder: Path) -> None:
        self._listen = f"127.0.0.1:{_free_port()}"
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self.url = f"https://{self._listen}"
        self.token = secrets.token_urlsafe(32)
        self.certificate = folder / "data" / "cert.pem"

        (folder / "data").mkdir(mode=0o700)
        (folder / "data" / "admin.token").touch(mode=0o600)
        (folder / "data" / "admin.token").write_text(self.token)
        (folder / "knot.toml").write_text(f"""
            [server]
            listen = "{self._listen}"
            zone = "au"
            data_dir = "data"
            spaces.runtime = "none"
            tls.use_tls = true
        """)

    def start(self) -> None:
        knot = Path(os.environ["KNOT_BIN"]).absolute()
        variables = environment_without_knot() | {"HOME": str(self._folder), "XDG_CONFIG_HOME": str(self._folder)}
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen([knot, "server"], cwd=self._folder, env=variables, stdout=log, stderr=log)
        wait = ["wait", "--timeout", f"{DEADLINE_SECONDS}s", "--server", self.url]
        waited = subprocess.run([knot, *wait], cwd=self._folder, env=variables, capture_output=True, check=False)
        assert waited.returncode == 0, waited.stderr.decode() + (self._folder / "log").read_text()

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()


def _free_port() -> int:
    """The port is below the ephemeral range, so that no outgoing connection takes it while the server is down."""
    # Each of four parallel workers has its own range.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    for _ in range(100):
        port = 10_000 + worker % 4 * 250 + secrets.randbelow(250)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise AssertionError("no port is free")
