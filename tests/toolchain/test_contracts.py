"""The contracts' suites that other tools run. One module keeps them in sequence, since they share a build directory."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.seeds import SEED

pytestmark = pytest.mark.timeout(3600)


def script(name: str, *arguments: str) -> None:
    subprocess.run([sys.executable, ROOT / "scripts" / name, *arguments], cwd=ROOT, check=True)


@pytest.fixture(autouse=True)
def _fresh_home() -> None:
    """Install the compiler's wrapper and pick free ports."""
    script("brownie_home.py")


@pytest.mark.smoke
def test_functions_attacks_and_invariants() -> None:
    script("forge.py", "test", "--fuzz-seed", str(SEED))


def test_deployment_scripts_and_jobs_on_another_chain() -> None:
    home = ROOT / ".home"
    environment = {**os.environ, "HOME": str(home), "PATH": f"{home / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    command = [ROOT / ".venv-contracts" / "bin" / "brownie", "test", "tests/contracts", "--network", "hydra-anvil"]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)


def test_removing_a_defense_fails_a_test() -> None:
    script("planted_bugs.py")


def test_coverage() -> None:
    script("coverage.py")


@pytest.mark.skipif(not (ROOT / ".venv-slither").exists(), reason="Slither is not installed; `make verify` installs it")
def test_static_analysis() -> None:
    script("slither.py")
