#!/usr/bin/env python3
"""Compares bulk writes with single writes, etcd transactions and CouchDB's _bulk_docs.

Each system runs alone, as one server on loopback, and syncs before it answers.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SECONDS = 4
START_SECONDS = 20
ETCD_TRANSACTION = 128  # etcd's default limit
COUCHDB_BATCH = 1000
TOKEN = os.urandom(16).hex()
BEARER = {"Authorization": f"Bearer {TOKEN}"}


def document(number):
    key = f"{random.getrandbits(64):016x}"
    fields = {"_id": key, "name": f"User {number}", "active": True, "visits": number, "note": random.randbytes(50).hex()}
    return key, json.dumps(fields, separators=(",", ":"))


def batches(items, size):
    return [items[start : start + size] for start in range(0, len(items), size)]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def connect(port):
    return http.client.HTTPConnection("127.0.0.1", port, timeout=20)


def send(connection, method, path, body, headers):
    connection.request(method, path, body, {"Content-Type": "application/json", **headers})
    response = connection.getresponse()
    answer = response.read()
    if response.status >= 300 or b'"error"' in answer:
        raise OSError(f"{path}: {response.status} {answer[-300:]}")
    return answer


@contextlib.contextmanager
def server(launch, health):
    with tempfile.TemporaryDirectory() as folder:
        port, log = free_port(), Path(folder, "log")
        command, variables = launch(Path(folder), port)
        variables.update(PATH=os.environ["PATH"], HOME=folder)
        process = subprocess.Popen(command, cwd=folder, env=variables, stdout=log.open("w"), stderr=subprocess.STDOUT)
        try:
            for _ in range(START_SECONDS * 20):
                with contextlib.suppress(OSError):
                    send(connect(port), "GET", health, None, {})
                    break
                time.sleep(0.05)
            else:
                raise SystemExit(f"{command[0]} did not start:\n{log.read_text()}")
            yield port
        finally:
            process.kill()
            process.wait()


def rate(port, connections, requests, headers):
    def work(share):
        connection, written = connect(port), 0
        for count, method, path, body in share:
            if time.monotonic() - begun > SECONDS:
                break
            send(connection, method, path, body.encode(), headers)
            written += count
        return written

    begun = time.monotonic()
    with ThreadPoolExecutor(connections) as pool:
        written = sum(pool.map(work, [requests[first::connections] for first in range(connections)]))
    return written / (time.monotonic() - begun)


def knot(binary):
    def launch(folder, port):
        (folder / "admin.token").write_text(TOKEN)
        (folder / "knot.toml").write_text(f"[server]\nlisten = '127.0.0.1:{port}'\ndata_dir = '{folder}'\n")
        return [binary.resolve(), "server", "--config", "knot.toml"], {"KNOT_SPACES_RUNTIME": "none"}

    return server(launch, "/readyz")


def knot_bulk(binary, documents):
    def upload():
        begun = time.monotonic()
        chunks = (chunk for chunk in body if time.monotonic() - begun < 3 * SECONDS)
        answers = send(connect(port), "POST", "/api/documents/bench", chunks, BEARER)
        return time.monotonic() - begun, answers

    def probe(method):
        connection, times = connect(port), []
        while not times or not uploading.done():
            begun, value = time.monotonic(), b'{"n":%d}' % len(times) if method == "PUT" else None
            send(connection, method, f"/api/documents/probe/{method}", value, BEARER)
            times.append(1000 * (time.monotonic() - begun))
            time.sleep(0.02)
        return f"  {method} meanwhile: median {sorted(times)[len(times) // 2]:.1f} ms, slowest {max(times):.1f} ms"

    body = ["".join(text + "\n" for _, text in batch).encode() for batch in batches(documents, 1000)]
    with knot(binary) as port, ThreadPoolExecutor(3) as pool:
        send(connect(port), "PUT", "/api/documents/probe/GET", b"{}", BEARER)
        uploading = pool.submit(upload)
        latencies = list(pool.map(probe, ["GET", "PUT"]))
        seconds, answers = uploading.result()
        created = answers.count(b'"status":201')
        stored = json.loads(send(connect(port), "GET", "/api/collections?sizes=false", None, BEARER))["data"][0]
        assert stored["documents"] == created, stored
    print(f"knot bulk: {created / seconds:,.0f} documents/s ({created:,} of {len(documents[-1][1])} bytes)")
    print(*latencies, sep="\n")
    return created / seconds


def knot_single(binary, documents, connections):
    with knot(binary) as port:
        requests = [(1, "PUT", f"/api/documents/bench/{key}", text) for key, text in documents]
        return rate(port, connections, requests, BEARER)


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def etcd(binary, documents):
    def launch(_, port):
        client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
        clients = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        peers = [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        return [binary, *clients, *peers, f"--initial-cluster=default={peer}"], {}

    puts = [{"requestPut": {"key": encoded(key), "value": encoded(text)}} for key, text in documents]
    requests = [(len(part), "POST", "/v3/kv/txn", json.dumps({"success": part})) for part in batches(puts, ETCD_TRANSACTION)]
    with server(launch, "/health") as port:
        return rate(port, 8, requests, {})


def couchdb(release, documents):
    def launch(folder, port):
        (folder / "vm.args").write_text("+SDio 16\n+Bd -noinput\n")
        (folder / "local.ini").write_text(
            f"[couchdb]\nsingle_node = true\ndatabase_dir = {folder}\nview_index_dir = {folder}\n"
            f"[chttpd]\nbind_address = 127.0.0.1\nport = {port}\n[admins]\nadmin = {TOKEN}\n"
        )
        files = f"{release}/etc/default.ini {folder}/local.ini"
        return [release / "bin/couchdb"], {"COUCHDB_INI_FILES": files, "COUCHDB_ARGS_FILE": f"{folder}/vm.args"}

    headers = {"Authorization": "Basic " + encoded(f"admin:{TOKEN}")}
    parts = batches([text for _, text in documents], COUCHDB_BATCH)
    requests = [(len(part), "POST", "/bench/_bulk_docs", '{"docs":[%s]}' % ",".join(part)) for part in parts]
    with server(launch, "/_up") as port:
        send(connect(port), "PUT", "/bench", None, headers)
        return rate(port, 4, requests, headers)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--documents", type=int, default=100_000)
    parser.add_argument("--etcd", default=shutil.which("etcd"), metavar="BINARY")
    parser.add_argument("--couchdb", type=Path, metavar="FOLDER", help="lib/couchdb of the conda-forge package")
    args = parser.parse_args()
    random.seed(1)
    documents = [document(number) for number in range(args.documents)]
    bulk = knot_bulk(args.binary, documents)

    def report(name, other):
        result = f"{other:,.0f} documents/s; bulk is {bulk / other:.1f} x" if other else "SKIPPED, see --help"
        print(f"{name}: {result}")

    report("knot PUT, 1 connection", knot_single(args.binary, documents, 1))
    report("knot PUT, 32 connections of this Python client", knot_single(args.binary, documents, 32))
    report(f"etcd, transactions of {ETCD_TRANSACTION}, JSON gateway", args.etcd and etcd(args.etcd, documents))
    report(f"CouchDB, _bulk_docs of {COUCHDB_BATCH}", args.couchdb and couchdb(args.couchdb.resolve(), documents))


if __name__ == "__main__":
    main()
