#!/usr/bin/env python3
"""Measures the offline mirror beside PouchDB and CouchDB, in Chromium.

docs/reference/benchmarks.md explains the rows.

    bench/offline.py --knot target/release/knot --couchdb PREFIX/lib/couchdb

It needs npm and Chromium, and installs its packages into a temporary folder. All servers listen on loopback.
"""

import argparse
import contextlib
import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from applications import start_couchdb
from harness import Server, free_port, start_knot

BENCH = Path(__file__).resolve().parent
POUCHDB = "pouchdb@9.0.0"
READ_AND_EDIT_DOCUMENTS = [1001, 1002]


def install(folder: Path) -> None:
    shutil.copytree(BENCH / "offline", folder, dirs_exist_ok=True)
    generated = shutil.ignore_patterns("node_modules", "dist")
    shutil.copytree(BENCH.parent / "clients/typescript", folder / "client", ignore=generated)
    subprocess.run(["npm", "run", "--silent", "build"], cwd=folder / "client", check=True)
    subprocess.run(["npm", "install", "--silent", "--ignore-scripts", "--prefix", folder, POUCHDB], check=True)


def log_in(server: Server) -> dict[str, str]:
    knot, password = server.connect(), "correct horse battery"
    role = knot.json("POST", "/api/roles", {"name": "editor", "permissions": READ_AND_EDIT_DOCUMENTS})
    knot.ask("POST", "/api/users", {"username": "ann", "password": password, "roles": [role["role_id"]]})
    login = knot.json("POST", "/api/auth", {"email": "ann", "password": password})
    return {"token": login["token"], "userId": login["user_id"]}


def allow_origin(couchdb: Server, origin: str) -> None:
    for name, value in {"chttpd/enable_cors": "true", "cors/origins": origin, "cors/credentials": "true"}.items():
        couchdb.connect().ask("PUT", f"/_node/_local/_config/{name}", value)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--knot", required=True, help="the binary")
    parser.add_argument("--couchdb", required=True, type=Path, help="the folder that holds bin/couchdb")
    parser.add_argument("--chromium", default=shutil.which("chromium"))
    parser.add_argument("--documents", type=int, default=10_000)
    parser.add_argument("--edits", type=int, default=1_000)
    parser.add_argument("--repetitions", type=int, default=3)
    options = parser.parse_args()
    if not 3 <= options.edits <= options.documents:
        parser.error("--edits must be between 3 and --documents")

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        install(folder)

        origin = f"http://127.0.0.1:{free_port()}"
        [knot] = start_knot(stack, options.knot, 1, settings=f"cors_origins = ['{origin}']")
        couchdb = start_couchdb(stack, options.couchdb)
        allow_origin(couchdb, origin)

        setup = vars(options) | {
            "origin": origin,
            "knot": {"url": f"http://127.0.0.1:{knot.port}", "login": log_in(knot)},
            "couchdb": {"url": f"http://127.0.0.1:{couchdb.port}", "authorization": couchdb.authorization},
        }
        subprocess.run(["node", "drive.mjs", json.dumps(setup)], cwd=folder, check=True, timeout=3600)


if __name__ == "__main__":
    main()
