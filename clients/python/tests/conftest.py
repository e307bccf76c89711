"""The servers that the tests share. KNOT_BIN names the program `knot`, and KNOT_SIM_BINARY names `knot-sim`."""

import secrets
from collections.abc import Iterator

import pytest
from standalone import Standalone

from knot_client import Client, Collection
from knot_client.testing import Cluster, start_cluster

THREE_SERVERS = """
nodes = [{ name = "london", zone = "gb" }, { name = "leeds", zone = "gb" }, { name = "virginia", zone = "us" }]
"""


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="session")
def standalone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Standalone]:
    """One server with TLS, for the tests that need no cluster."""
    server = Standalone(tmp_path_factory.mktemp("standalone"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


@pytest.fixture
def knot(standalone: Standalone) -> Iterator[Client]:
    with Client(standalone.url, token=standalone.token, cacert=standalone.certificate) as client:
        yield client


@pytest.fixture
def name() -> str:
    """The name of a collection that only this test uses."""
    return f"test-{secrets.token_hex(6)}"


@pytest.fixture
def documents(knot: Client, name: str) -> Collection:
    return knot.collection(name)


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[Cluster]:
    with start_cluster(THREE_SERVERS) as cluster:
        yield cluster


@pytest.fixture
def regions(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The shared cluster, which is healed after the test."""
    cluster = Cluster(shared_cluster.environment)
    yield cluster
    cluster.close()
