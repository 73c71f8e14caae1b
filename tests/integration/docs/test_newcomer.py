"""A new user joins a running network with the few commands in the documentation."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands import PASSWORD, TITLE, run_in, save, started, until
from tests.support.hosting import Hosted, hosted
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
MAX_SUBMIT_COMMANDS, MAX_TRAIN_COMMANDS = 4, 2
pytestmark = pytest.mark.slow


def documented_commands(page: str, heading: str) -> list[list[str]]:
    """Return the arguments of each command under a documentation heading."""
    section = (DOCS / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n## ")[0]
    blocks = "".join(re.findall(r"```bash\n(.*?)```", section, re.DOTALL))
    return [shlex.split(line)[1:] for line in blocks.splitlines()]


@contextlib.contextmanager
def run_confirmed(home: Path, arguments: list[str], *, ends: bool = False) -> Iterator[Iterator[str]]:
    """Run a command, confirm its prompt and yield its output lines. Unless it `ends`, interrupt it on exit."""
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD, "COLUMNS": "400"}
    with subprocess.Popen(
        [sys.executable, "-m", "hydra_node", *arguments],
        cwd=home,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as run:
        assert run.stdin is not None and run.stdout is not None
        run.stdin.write("y\n")
        run.stdin.close()
        try:
            yield run.stdout
            if ends:
                rest = run.stdout.read()
                assert run.wait() == 0, rest
            else:
                run.send_signal(signal.SIGINT)
                assert run.wait(30) == 130
        finally:
            run.kill()


def assert_prints(lines: Iterator[str], *wanted: str) -> None:
    """Assert that the output contains all `wanted` strings, in order."""
    seen: list[str] = []
    for words in wanted:
        for line in lines:
            seen.append(line)
            if words in line:
                break
        else:
            raise AssertionError(f"{words!r} not found in output: {''.join(seen)}")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture
def campaign(host: Hosted, tmp_path: Path) -> str:
    """An open campaign with a long commit phase."""
    reference = ("--reference", save(tmp_path / "reference.npz", 0, 100), "--scale", "16", "--title", TITLE)
    terms = ("--reward", "100 HYDRA", "--commit-seconds", "900", "--no-wait", "--yes")
    created = run_in(host.home, "campaign", "create", *reference, *terms, timeout=400)
    assert created.returncode == 0, created.stderr
    return str(host.owner.campaigns()[-1].number)


@pytest.fixture
def newcomer(host: Hosted, tmp_path: Path) -> Iterator[tuple[Path, int]]:
    """Join the network as documented. Yield the new HYDRA_HOME and the number of commands used."""
    commands = documented_commands("how-to/join-and-leave.md", "Join a network")
    assert commands == [["join", "GROUP_LINK"]]
    done = run_in(tmp_path, "join", host.network.invite(uses=1).link, "--yes")
    assert done.returncode == 0, done.stderr
    yield tmp_path, len(commands)
    run_in(tmp_path, "volunteer", "stop")


def test_first_submission(campaign: str, newcomer: tuple[Path, int]) -> None:
    home, count = newcomer
    save(home / "my-digits.npz", 100, 150)
    listing, showing, submitting, looking = documented_commands(
        "how-to/contribute-data.md", "Submit from the command line"
    )
    assert TITLE in run_in(home, *listing).stdout
    shown = run_in(home, *showing[:-1], campaign).stdout
    assert f"title: {TITLE}" in shown and "commit until: " in shown
    question = f"Submit 50 items for this group only, not to be published, to '{TITLE}'?"
    with run_confirmed(home, [campaign if word == "1" else word for word in submitting], ends=True) as lines:
        assert_prints(lines, question, "you may go offline")
    assert "revealed" in run_in(home, *looking).stdout
    assert count + 3 <= MAX_SUBMIT_COMMANDS


def test_first_training_job(host: Hosted, newcomer: tuple[Path, int]) -> None:
    folder, count = newcomer
    (training,) = documented_commands("how-to/volunteer.md", "Train in a terminal")[:1]
    job = ("job", "create", "--model=cnn", "--data", save(folder / "own.npz", 0, 200), "--reward", "20 HYDRA")
    with started(host.home, *job, "--steps", "2", "--min-trainers", "1") as sponsor:
        number = until(sponsor.stdout, "job_created")[-1]["job"]
        with run_confirmed(folder, training) as lines:
            assert_prints(lines, "Stake up to 500 HYDRA", "staked 500 HYDRA", f"joined job {number}", "trained 2 steps")
    assert count + 1 <= MAX_TRAIN_COMMANDS
