"""`examples/sponsor_module.py` pays for the training of its own module on a devnet."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.enums import Role
from tests.support.commands import PASSWORD, Command, client_of, started
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def run_example(home: Path, *arguments: str) -> str:
    environment = os.environ | {"HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD, "HYDRA_WALLET": "me"}
    command = [sys.executable, str(ROOT / "examples" / "sponsor_module.py"), "--steps=40", "--trainers=1", *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_example_pays_once_and_gets_a_trained_module(home: Path, hydra: Command) -> None:
    for name in ("vera", "tom"):
        assert hydra("wallet", "new", name).returncode == 0
        assert hydra("devnet", "fund", name).returncode == 0
    validator = client_of(home, "vera")
    stake(validator, Role.VALIDATOR, 300 * 10**18)
    plan = run_example(home, "--dry-run")
    assert "RowMixer" in plan and "rounding: moves the gradient 0." in plan
    assert validator.escrow.job_count() == 0

    with (
        started(home, "run", "--wallet", "vera", module="hydra_validator"),
        started(home, "stake-and-train", "--wallet", "tom", "--stake", "100 HYDRA"),
    ):
        first = run_example(home)
    assert float(first.split()[-1]) > 0.75
    again = run_example(home)
    assert "has already opened job 1" in again and again.split()[-1] == first.split()[-1]
    assert validator.escrow.job_count() == 1
