"""Runs every snippet of docs/develop/python.md as it is written there."""

import os
import re
import subprocess
import sys
from pathlib import Path

from standalone import DEADLINE_SECONDS, Standalone, environment_without_knot, simulator

SOURCE = Path(__file__).parents[3]
MANUAL = (SOURCE / "docs/develop/python.md").read_text()
BLOCKS = re.findall(r"^```(\w+)\n(.*?)^```$", MANUAL, re.MULTILINE | re.DOTALL)

# A new snippet of another kind fails here, until a test runs it.
INSTALL, SHARE_A_CLUSTER = (text for language, text in BLOCKS if language == "sh")
[FAILING_RUN] = (text for language, text in BLOCKS if language not in ("sh", "python"))
LOSING, TEST, COUNTING, OWN_SCENARIO = (text for _, text in BLOCKS if text.startswith("# "))
PROGRAM = "\n".join(text for language, text in BLOCKS if language == "python" and not text.startswith("# "))


def run(script: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a script with this Python and `knot-sim` on PATH."""
    (folder / "bin").mkdir()
    (folder / "bin/knot-sim").symlink_to(simulator())
    path = os.pathsep.join([str(folder / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
    return subprocess.run(
        ["sh", "-ec", script],
        cwd=folder,
        env=environment_without_knot() | {"PATH": path} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )


def save(folder: Path, *files: str) -> None:
    """Saves each snippet under the name in its first line."""
    for text in files:
        (folder / text.splitlines()[0].removeprefix("# ")).write_text(text)


def test_the_package_installs_from_a_clone(tmp_path: Path) -> None:
    # pip reads the 0 as "no isolation", and so builds with the tools of this environment.
    offline = {"PIP_NO_INDEX": "1", "PIP_NO_DEPS": "1", "PIP_NO_BUILD_ISOLATION": "0"}
    result = run(INSTALL, tmp_path, KNOT_SOURCE=str(SOURCE), PIP_TARGET=str(tmp_path / "site"), **offline)
    assert (tmp_path / "site/knot_client/py.typed").exists(), result.stdout


def test_the_program_prints_what_its_comments_say(standalone: Standalone, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    settings = {"KNOT_TOKEN": standalone.token, "KNOT_CACERT": str(standalone.certificate)}
    result = run("python -W error program.py", tmp_path, KNOT_SERVER=standalone.url, **settings)
    assert result.stdout.splitlines() == re.findall(r"print\(.*\)  # (.*)", PROGRAM)
    assert result.returncode == 0


def test_a_partition_shows_the_lost_update(tmp_path: Path) -> None:
    save(tmp_path, LOSING, TEST)
    command, output = FAILING_RUN.removeprefix("$ ").split("\n", 1)
    result = run(command, tmp_path)
    assert output in result.stdout
    assert re.search(r"= 1 failed in ", result.stdout), result.stdout


def test_an_increment_passes_on_a_shared_cluster_and_on_a_scenario(tmp_path: Path) -> None:
    save(tmp_path, COUNTING, TEST, OWN_SCENARIO)
    result = run(SHARE_A_CLUSTER, tmp_path)
    assert re.search(r"= 2 passed in ", result.stdout), result.stdout
    assert result.returncode == 0, result.stdout
