"""Run the commands of docs/tutorials/quickstart.md verbatim."""

import re
import shutil
import signal
import urllib.request
from pathlib import Path

import pytest

from hydra_node.devnet import workers
from hydra_node.system import supervisor
from tests.support.commands import run_in
from tests.support.tutorials import blocks_of, shell_running

INSTALL, FIRST_JOB, RESULT, *_GETTING_PAID = blocks_of("quickstart.md")
GETTING_PAID = [command for block in _GETTING_PAID for command in block]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_first_job_takes_three_commands(tmp_path: Path) -> None:
    (install, activate), (export, dashboard) = INSTALL, RESULT
    assert install == "make install" and len(FIRST_JOB) == 3
    home = tmp_path / "home"
    with shell_running([activate, *FIRST_JOB, export, f"exec {dashboard}"], tmp_path, home) as shell:
        assert shell.stdout is not None
        printed = ""
        while "the dashboard is at" not in printed:
            line = shell.stdout.readline()
            assert line, printed
            printed += line
        link = re.findall(r"http://\S+", printed)[-1]
        origin, _, key = link.partition("#key=")
        asking = urllib.request.Request(origin + "jobs", headers={"Authorization": f"Bearer {key}"})
        with urllib.request.urlopen(asking, timeout=20) as answer:
            assert b'"phase":"settled"' in answer.read()
        shell.send_signal(signal.SIGINT)
        assert shell.wait(30) == 130

        assert 'job 1 "Digit reader": settled' in printed
        assert printed.count("the job is settled at") <= 1 and "audited until" not in printed
        assert "Digit reader" in (tmp_path / "digit-reader" / "README.md").read_text()
        shutil.rmtree(home / "titles")  # as on another machine
        assert "Digit reader" in run_in(home, "job", "list").stdout

        processes = workers.running(home / "devnet")
        assert list(processes) == ["trainer-1", "trainer-2", "validator"]
        assert run_in(home, "devnet", "up").returncode == 0
        assert workers.running(home / "devnet") == processes
        records = [supervisor.find(path, object) for path in home.glob("devnet/workers/*/process.json")]
    assert [record.process.running for record in records] == [False] * len(processes)


def test_getting_paid_takes_at_most_twelve_plain_commands() -> None:
    assert len(GETTING_PAID) <= 12
    assert [command for command in GETTING_PAID if re.search(r"[;&|(]", command)] == []


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_wallet_is_paid_for_data_and_training_on_ganache(tmp_path: Path) -> None:
    assert any("--chain ganache" in command for command in GETTING_PAID)
    with shell_running(GETTING_PAID, tmp_path, tmp_path / "build" / "walkthrough") as shell:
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
