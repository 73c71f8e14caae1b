"""A trainer that could join no job says so at startup."""

from pathlib import Path

import pytest

from tests.support.commands import Command, started, until


@pytest.mark.slow
def test_missing_gas_and_stake_are_reported_before_any_job(home: Path, hydra: Command, tmp_path: Path) -> None:
    assert hydra("wallet", "new", "broke", "--keystore", str(tmp_path)).returncode == 0
    with started(home, "stake-and-train", "--wallet", "broke", "--keystore", str(tmp_path)) as trainer:
        until(trainer.stdout, "trainer_started")
        trainer.kill()
        _, warnings = trainer.communicate()
    assert "no ether for gas" in warnings and "--stake '100 HYDRA'" in warnings
