"""The fixture `knot_cluster`, in a pytest of its own. The tests of the manual cover its main path."""

import subprocess
import sys
from pathlib import Path

import pytest
from standalone import DEADLINE_SECONDS, environment_without_knot

from knot_client.testing import Cluster, ClusterError, start_cluster


def run_pytest(tests: str, folder: Path, variables: dict[str, str]) -> str:
    (folder / "test_user.py").write_text(tests)
    result = subprocess.run(
        [sys.executable, "-m", "pytest"],
        cwd=folder,
        env=environment_without_knot() | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )
    return result.stdout


def test_a_surrounding_cluster_is_used_and_left_healed(regions: Cluster, name: str, tmp_path: Path) -> None:
    tests = f"""
from knot_client import Client

def test_leaves_a_fault(knot_cluster):
    knot_cluster.partition("gb", "us")
    with Client() as knot:
        knot.collection("{name}").put("a", {{}})
"""
    assert "= 1 passed in " in run_pytest(tests, tmp_path, regions.environment)
    assert regions.client("us").collection(name).count() == 1


def test_a_missing_simulator_is_explained(tmp_path: Path) -> None:
    output = run_pytest("def test_any(knot_cluster): ...", tmp_path, {"PATH": str(tmp_path)})
    assert "knot-sim is not on PATH" in output
    assert "= 1 error in " in output


def test_an_invalid_scenario_is_explained(tmp_path: Path) -> None:
    (tmp_path / "wrong.toml").write_text("nodez = []")
    with pytest.raises(ClusterError, match=r"(?s)has not started.*nodez"), start_cluster(tmp_path / "wrong.toml"):
        pass
