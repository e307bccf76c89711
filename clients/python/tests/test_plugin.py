"""The fixture `knot_cluster`, in a pytest of its own. The tests of the manual cover its main path."""

import subprocess
import sys
from pathlib import Path

import pytest
from standalone import DEADLINE_SECONDS, environment_without_knot, simulator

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


def test_a_lost_write_fails_the_test_at_teardown(tmp_path: Path) -> None:
    tests = """
import shutil
from pathlib import Path

def test_the_disk_forgets_a_write(knot_cluster):
    data = knot_cluster.folder / "london/data"
    knot_cluster.partition("gb", "us")
    with knot_cluster.crash("london"):
        shutil.copytree(data, "earlier")
    knot_cluster.client("london").collection("pages").put("lost", {})
    with knot_cluster.crash("london"):
        shutil.rmtree(data)
        Path("earlier").rename(data)
"""
    # `knot-sim` keeps the folder of a failed run.
    variables = {"KNOT_SIM_BINARY": simulator(), "TMPDIR": str(tmp_path)}
    output = run_pytest(tests, tmp_path, variables)
    assert "= 1 passed, 1 error in " in output
    assert "knot has broken a guarantee" in output
    assert "pages/lost" in output


def test_a_missing_simulator_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("KNOT_SIM_BINARY", str(tmp_path / "missing"))
    with pytest.raises(ClusterError, match="missing, which is not an executable"), start_cluster():
        pass
    monkeypatch.delenv("KNOT_SIM_BINARY")
    with pytest.raises(ClusterError, match="knot-sim is not on PATH"), start_cluster():
        pass


def test_an_invalid_scenario_is_explained(tmp_path: Path) -> None:
    (tmp_path / "wrong.toml").write_text("nodez = []")
    with pytest.raises(ClusterError, match=r"(?s)has not started.*nodez"), start_cluster(tmp_path / "wrong.toml"):
        pass
