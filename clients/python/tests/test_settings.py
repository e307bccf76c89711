"""The environment, TLS, proxies and errors."""

import pickle
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from standalone import Standalone

from knot_client import AsyncClient, Client, Collection, KnotError


@pytest.fixture
def refusing() -> Iterator[str]:
    """The URL of a port that this test holds, and on which nothing listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


@pytest.fixture
def environment(standalone: Standalone, refusing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KNOT_SERVER", f"{refusing}, {standalone.url}/")
    monkeypatch.setenv("KNOT_TOKEN", standalone.token)
    monkeypatch.setenv("KNOT_CACERT", str(standalone.certificate))


@pytest.mark.usefixtures("environment")
def test_the_settings_come_from_the_environment(standalone: Standalone, name: str) -> None:
    with Client() as knot:
        assert knot.collection(name).put("a", {}).created
        assert knot.server == standalone.url


@pytest.mark.usefixtures("environment")
def test_a_named_server_does_not_get_the_token_of_the_environment(standalone: Standalone, name: str) -> None:
    with Client(standalone.url, cacert=standalone.certificate) as knot, pytest.raises(KnotError) as caught:
        knot.collection(name).get("a")
    assert caught.value.kind == "unauthenticated"


@pytest.mark.usefixtures("environment")
def test_only_an_explicit_proxy_is_used(refusing: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        for spelling in (variable, variable.upper()):
            monkeypatch.setenv(spelling, "" if variable == "no_proxy" else refusing)
    with Client() as knot:
        assert knot.collection(name).count() == 0
    with Client(proxy=refusing) as knot, pytest.raises(KnotError) as caught:
        knot.collection(name).put("a", {})
    assert caught.value.kind == "unavailable"


@pytest.mark.anyio
async def test_an_unknown_certificate_is_untrusted(standalone: Standalone, name: str) -> None:
    with Client(standalone.url, token=standalone.token) as knot, pytest.raises(KnotError) as blocking:
        knot.collection(name).put("a", {})
    async with AsyncClient(standalone.url, token=standalone.token) as other:
        with pytest.raises(KnotError) as awaited:
            await other.collection(name).put("a", {})
    assert (blocking.value.kind, awaited.value.kind) == ("untrusted", "untrusted")


@pytest.mark.parametrize(
    "settings",
    [
        *({"servers": url} for url in ["", "127.0.0.1:1", "ftp://127.0.0.1", "http://127.0.0.1/api", "http://"]),
        *({"servers": f"http://{host}"} for host in ["127.0.0.1:0", "127.0.0.1:99999", "ann:secret@127.0.0.1"]),
        {"token": "secret\n"},
        {"timeout": 0},
        {"cacert": "/missing.pem"},
        {"proxy": "ftp://ann:secret@127.0.0.1"},
        {"causal_token": "a secret"},
    ],
)
def test_wrong_settings_fail_at_once_and_show_no_secret(settings: dict[str, Any], refusing: str) -> None:
    settings = {"servers": refusing} | settings
    with pytest.raises(KnotError) as caught:
        Client(**settings)
    assert caught.value.kind == "invalid"
    assert "secret" not in str(caught.value)


def test_only_https_loads_the_certificates_of_the_system(
    standalone: Standalone, refusing: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Loading this file would fail.
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    Client(refusing).close()
    AsyncClient(refusing)

    monkeypatch.setenv("SSL_CERT_FILE", str(standalone.certificate))
    with Client([refusing, standalone.url], token=standalone.token) as knot:
        assert knot.collection(name).count() == 0


def test_a_closed_client_takes_no_call(knot: Client, documents: Collection) -> None:
    knot.close()
    with pytest.raises(KnotError) as caught:
        documents.get("a")
    assert caught.value.kind == "closed"


def test_an_error_keeps_its_details_when_pickled(documents: Collection) -> None:
    etag = documents.put("a", {}).etag
    with pytest.raises(KnotError) as caught:
        documents.put("a", {}, if_absent=True)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (copy.kind, copy.status, copy.body["etag"]) == ("precondition-failed", 412, etag)
    assert str(copy) == str(caught.value)


def test_the_package_does_not_import_pytest() -> None:
    program = "import sys, knot_client.testing; print('pytest' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"
