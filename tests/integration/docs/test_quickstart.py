"""Run the commands of docs/tutorials/quickstart.md verbatim, until the dashboard prints its URL."""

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


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_first_job_takes_three_commands(tmp_path: Path) -> None:
    (install, activate), first_job, (export, dashboard), _join = blocks_of("quickstart.md")
    assert install == "make install" and len(first_job) == 3
    home = tmp_path / "home"
    with shell_running([activate, *first_job, export, f"exec {dashboard}"], tmp_path, home) as shell:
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
