"""The fixtures that pytest finds once this package is installed."""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing

import pytest

from .testing import DEFAULT_SCENARIO, Cluster, ClusterError, Scenario, start_cluster


@pytest.fixture
def knot_scenario() -> Scenario | None:
    """The scenario of `knot_cluster`, as TOML text or a `Path`. Override or parametrize this fixture to set it."""
    return None


@pytest.fixture
def knot_cluster(knot_scenario: Scenario | None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A knot cluster that the test can partition. By default, it has `london` in zone `gb` and `virginia` in `us`.

    Each test gets a new cluster, and fails at teardown if knot has broken a guarantee. If pytest runs under
    `knot-sim exec`, the tests without a scenario share that cluster. `Client()` connects to the test's cluster.
    """
    try:
        with _provide_cluster(knot_scenario) as cluster:
            for name in ("KNOT_SERVER", "KNOT_TOKEN"):
                monkeypatch.setenv(name, cluster.environment[name])
            yield cluster
    except ClusterError as error:
        # The message has all that the user needs, so pytest shows it without a traceback.
        raise pytest.fail.Exception(str(error), pytrace=False) from None


def _provide_cluster(scenario: Scenario | None) -> AbstractContextManager[Cluster]:
    if scenario is not None:
        return start_cluster(scenario)
    if os.environ.get("KNOT_SIM_URL"):
        return closing(Cluster(os.environ))
    return start_cluster(DEFAULT_SCENARIO)
