"""The supervisor with real, small processes."""

import sys
from pathlib import Path

import psutil
import pytest

from hydra_node.system import supervisor
from hydra_node.system.processes import python_command
from hydra_node.system.supervisor import Child, PidFile, ProcessFailedError, ProcessIdentity
from tests.support.systems import has_mode

SECONDS = 30
PRELUDE = """
import json, os, signal, subprocess, sys, time
def say(**fields): print(json.dumps({"event": "hello", **fields}), flush=True)
"""
LASTS = "say(); time.sleep(600)"


def start(folder: Path, code: str, secret: bytes = b"") -> Child:
    return supervisor.start("it", python_command("-S", "-c", PRELUDE + code), folder / "log", secret=secret)


def alive(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_recorded_process_is_found_and_stopped(tmp_path: Path) -> None:
    child, path = start(tmp_path, LASTS), tmp_path / "record"
    record = PidFile(child.identity, {"port": 7})
    record.save(path)
    assert supervisor.find(path, dict[str, int]) == record
    assert supervisor.stop(path)
    assert child.process.wait(SECONDS) != 0
    assert not supervisor.stop(path)


def test_a_stranger_with_a_reused_pid_is_left_alone(tmp_path: Path) -> None:
    stranger = start(tmp_path, LASTS)
    stranger.wait_for_event("hello", SECONDS)
    earlier = ProcessIdentity(stranger.process.pid, started="long ago")
    PidFile(earlier, None).save(tmp_path / "record")
    assert not supervisor.stop(tmp_path / "record")
    earlier.stop()
    assert stranger.identity.running
    stranger.stop()


@pytest.mark.parametrize("then", ["", "time.sleep(600)"], ids=["parent-ended", "parent-runs"])
def test_processes_that_ignore_sigterm_are_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str) -> None:
    monkeypatch.setattr(supervisor, "STOP_SECONDS", 0.3)
    deaf = "signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    sleeper = python_command("-S", "-c", "import time; time.sleep(600)")
    child = start(tmp_path, f"{deaf}; say(pid=subprocess.Popen({sleeper}, process_group=0).pid); {then}")
    descendant = child.wait_for_event("hello", SECONDS)["pid"]
    assert alive(descendant) or (sys.platform == "win32" and not then)  # there, it ends with its parent
    child.stop()
    assert not alive(child.process.pid)
    assert supervisor.poll(lambda: not alive(descendant), SECONDS if sys.platform == "win32" else 0)


def test_a_stopped_process_can_clean_up(tmp_path: Path) -> None:
    code = """
from hydra_node.system.processes import on_stop_request
on_stop_request(lambda *_: sys.exit(7))
say(pid=os.getpid())
while True: time.sleep(0.1)
"""
    child = supervisor.start("it", python_command("-c", PRELUDE + code), tmp_path / "log")
    assert child.wait_for_event("hello", SECONDS)["pid"] == child.identity.pid  # not that of a launcher
    child.stop()
    assert child.process.returncode == 7


def test_only_a_background_process_outlives_its_killed_starter(tmp_path: Path) -> None:
    code = """
from hydra_node.system.processes import python_command, spawn
tie = f"from hydra_node.system.processes import end_with_parent; end_with_parent({os.getpid()})"
sleep = "import time; print(flush=True); time.sleep(600)"
tied = spawn(python_command("-c", f"{tie}; {sleep}"), stdout=subprocess.PIPE)
tied.stdout.readline()
say(tied=tied.pid, free=spawn(python_command("-c", sleep), outlives=True).pid)
time.sleep(600)
"""
    starter = supervisor.start("the starter", python_command("-c", PRELUDE + code), tmp_path / "log")
    pids = starter.wait_for_event("hello", SECONDS)
    starter.process.kill()
    starter.process.wait(SECONDS)
    assert supervisor.poll(lambda: not alive(pids["tied"]), SECONDS)
    assert alive(pids["free"])
    psutil.Process(pids["free"]).kill()


def test_a_secret_arrives_on_standard_input_and_the_log_is_private(tmp_path: Path) -> None:
    child = start(tmp_path, "say(length=len(sys.stdin.read()))", secret=b"password")
    assert child.wait_for_event("hello", SECONDS)["length"] == 8
    assert has_mode(tmp_path / "log", 0o600)
    child.stop()


def test_a_failure_quotes_only_its_own_run(tmp_path: Path) -> None:
    start(tmp_path, "say()").process.wait(SECONDS)
    with pytest.raises(ProcessFailedError, match=r"it exited with status 1 .*log \| the cause$"):
        start(tmp_path, "sys.exit('the cause')").wait_for_event("hello", SECONDS)


def test_an_event_is_read_only_once_it_is_complete(tmp_path: Path) -> None:
    child = start(tmp_path, "")
    child.process.wait(SECONDS)
    with (tmp_path / "log").open("ab", buffering=0) as log:
        log.write(b'{plain text}\n{"event": ')
        assert child.new_events() == []
        log.write(b'"hello"}\n')
    assert child.new_events() == [{"event": "hello"}]


def test_a_process_that_is_not_ready_in_time_is_stopped(tmp_path: Path) -> None:
    child = start(tmp_path, LASTS)
    with pytest.raises(ProcessFailedError, match="not ready within"):
        child.wait_for_event("goodbye", 0.1)
    assert not child.identity.running


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux signals the death of a parent")
def test_a_process_ends_with_its_killed_starter_and_no_code_runs_in_the_fork(tmp_path: Path) -> None:
    code = f"""
from pathlib import Path
from hydra_node.system import supervisor
os.register_at_fork(after_in_child=lambda: os._exit(1))  # stands for a lock that another thread holds
command = ["sh", "-c", "echo '{{\\"event\\": \\"hello\\"}}'; exec sleep 600"]
child = supervisor.start("it", command, Path({str(tmp_path / "inner")!r}), outlives=False)
child.wait_for_event("hello", {SECONDS})
say(pid=child.identity.pid)
time.sleep(600)
"""
    starter = supervisor.start("the starter", python_command("-c", PRELUDE + code), tmp_path / "log")
    pid = starter.wait_for_event("hello", SECONDS)["pid"]
    assert alive(pid)
    starter.process.kill()
    starter.process.wait(SECONDS)
    assert supervisor.poll(lambda: not alive(pid), SECONDS)
