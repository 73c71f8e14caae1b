"""Run the commands of docs/tutorials/walkthrough.md verbatim."""

import re
from pathlib import Path

import pytest

from tests.support.tutorials import blocks_of, shell_running

COMMANDS = [command for block in blocks_of("walkthrough.md") for command in block]


def test_the_walkthrough_takes_at_most_twelve_plain_commands() -> None:
    assert len(COMMANDS) <= 12
    assert [command for command in COMMANDS if re.search(r"[;&|(]", command)] == []


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_wallet_is_paid_for_data_and_training_on_ganache(tmp_path: Path) -> None:
    assert any("--chain ganache" in command for command in COMMANDS)
    with shell_running(COMMANDS, tmp_path, tmp_path / "build" / "walkthrough") as shell:
        printed, _ = shell.communicate(timeout=840)
    (tmp_path / "printed.txt").write_text(printed)
    assert shell.returncode == 0, printed
    assert "may never start" not in printed
    assert re.search(r"^\d+ of \d+ items accepted", printed, re.MULTILINE)
    assert 'joined job 2 "Digit reader"' in printed
    for_data, for_training = map(float, re.findall(r"^([\d.]+) HYDRA claimed", printed, re.MULTILINE))
    assert for_data > 0 and for_training > 0
    (fee,) = map(float, re.findall(r"items, fee ([\d.]+) HYDRA", printed))
    (balance,) = map(float, re.findall(r"([\d.]+) HYDRA, and .* for gas", printed))
    funded, staked = 1000, 100
    assert balance == pytest.approx(funded - staked - fee + for_data + for_training, abs=0.05)
