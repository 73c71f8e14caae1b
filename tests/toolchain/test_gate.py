"""`make test` hides no failure, and leaves no process behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.gate import run_all
from tests.support.paths import ROOT

GATE = [sys.executable, str(ROOT / "scripts" / "gate.py")]
MAKEFILE = f"""
PYTEST = PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 "{sys.executable}" -m pytest --junitxml=build/junit/$@.xml
_clean: ; echo chatter
_lint: ; echo line too long >&2; exit 1
_good: ; $(PYTEST) -k good
_all: ; $(PYTEST)
_crash: ; $(PYTEST) -k good; exit 1
_daemon: ; setsid --fork sh -c 'echo started; exec sleep 600' >pipe; sleep 600
"""
TESTS = """
import pytest
def test_good(): ...
def test_skipped(): pytest.skip()
def test_wrong(): assert 6 * 7 == 41
def test_broken(missing_fixture): ...
"""


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("Makefile").write_text(MAKEFILE)
    Path("test_it.py").write_text(TESTS)


def gate(*parts: str) -> tuple[int, str]:
    done = subprocess.run([*GATE, *parts], stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stdout


def test_the_output_of_passing_parts_is_only_logged() -> None:
    status, output = gate("good", "clean")
    assert (status, output.splitlines()[-1]) == (0, "1 passed, 0 failed")
    assert "chatter" not in output
    assert "chatter" in Path("build/logs/clean.log").read_text(encoding="utf-8")


def test_every_kind_of_failure_is_counted_and_explained() -> None:
    Path("build/junit").mkdir(parents=True)
    Path("build/junit/_lint.xml").write_text("<testsuite><testcase name='of an earlier run'/></testsuite>")
    status, output = gate("lint", "all", "crash")
    assert (status, output.splitlines()[-1]) == (1, "2 passed, 4 failed, 1 skipped")
    for explanation in ("line too long", "== 41", "'missing_fixture' not found", "FAILED crash"):
        assert explanation in output


def test_signals_work_again_after_the_last_part() -> None:
    handler = signal.getsignal(signal.SIGTERM)
    run_all([])
    assert signal.getsignal(signal.SIGTERM) is handler


@pytest.mark.skipif(sys.platform != "linux", reason="setsid is a command of Linux")
@pytest.mark.timeout(120)
@pytest.mark.parametrize("how", ["Ctrl-C", "kill"])
@pytest.mark.parametrize("parts", [3, 20_000])
def test_an_interruption_ends_even_the_daemons(how: str, parts: int) -> None:
    os.mkfifo("pipe")
    # With many parts, the signal arrives while they are still being queued.
    running = subprocess.Popen([*GATE, *["daemon"] * parts], start_new_session=True)
    with Path("pipe").open("rb") as pipe:
        assert pipe.readline() == b"started\n"
        if how == "Ctrl-C":
            os.killpg(running.pid, signal.SIGINT)
        else:
            running.terminate()
        assert running.wait() == 130
        pipe.read()  # returns only when no daemon holds the other end
