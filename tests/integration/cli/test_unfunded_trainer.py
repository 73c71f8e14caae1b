"""A trainer that could join no job says so at startup."""

from pathlib import Path

import pytest

from tests.support.commands import Command, started, until


@pytest.mark.slow
def test_missing_gas_and_stake_are_reported_before_any_job(
    home: Path, hydra: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_KEYSTORE", str(tmp_path))
    assert hydra("wallet", "new", "broke").returncode == 0
    with started(home, "stake-and-train", "--wallet", "broke") as trainer:
        until(trainer.stdout, "trainer_started")
        trainer.kill()
        _, warnings = trainer.communicate()
    assert "no ether for gas" in warnings and "--stake '100 HYDRA'" in warnings
