"""The demos' supervision of real processes."""

import sys
from pathlib import Path

import psutil
import pytest

from examples.demo.supervision import Supervisor
from hydra_node.system.supervisor import ProcessFailedError

pytestmark = pytest.mark.slow

SAYS = 'import json, sys; print(json.dumps({"event": "hello", "n": 7}), flush=True); sys.stdin.read()\n'
CHILD = (
    "import signal, time, json, os\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    "print(json.dumps({'event': 'child', 'pid': os.getpid()}), flush=True)\n"
    "while True: time.sleep(60)\n"
)
PARENT = (
    "import subprocess, sys, time\n"
    f"child = subprocess.Popen([sys.executable, '-c', {CHILD!r}], stdout=subprocess.PIPE, text=True)\n"
    "print(child.stdout.readline(), flush=True)\n"
)
LASTING = "import time\nprint('not json', flush=True)\ntime.sleep(600)\n"
REPEATS = 'import time\nwhile True: print(\'{"event": "retry"}\', flush=True); time.sleep(0.05)\n'
FAILS = "import sys; sys.stderr.write('the cause of it\\n'); sys.exit(3)\n"


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


def alive(pid: int) -> bool:
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


async def test_a_wait_sees_past_events(tmp_path: Path) -> None:
    heard: list[str] = []
    supervisor = Supervisor(tmp_path, lambda name, event: heard.append(f"{name}:{event['event']}"))
    async with supervisor.running():
        speaker = await supervisor.launch("speaker", python(SAYS))
        for _ in range(2):
            assert (await supervisor.event("speaker", "hello"))["n"] == 7
        await supervisor.exits("speaker")
        assert speaker.process.returncode == 0
    assert heard == ["speaker:hello"]


@pytest.mark.parametrize("parent_code", [PARENT, PARENT + "time.sleep(600)\n"], ids=["parent-ended", "parent-runs"])
async def test_children_are_killed_with_their_participant(tmp_path: Path, parent_code: str) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        await supervisor.launch("parent", python(parent_code))
        child = int((await supervisor.event("parent", "child"))["pid"])
        assert alive(child)
    assert not alive(child)


async def test_restart_uses_the_same_command_and_keeps_the_events(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        worker = await supervisor.launch("worker", python(SAYS + LASTING))
        await supervisor.event("worker", "hello")
        before = worker.process.pid
        await supervisor.kill_and_restart("worker")
        await supervisor.until(lambda: len(worker.events) == 2, "a second greeting")
        assert not alive(before) and alive(worker.process.pid)


async def test_a_failure_ends_any_wait_with_its_cause(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        await supervisor.launch("silent", python(LASTING))
        await supervisor.launch("failing", python(FAILS))
        with pytest.raises(ProcessFailedError, match=r"failing exited.*3 before hello.*the cause of it"):
            await supervisor.event("silent", "hello")
        supervisor.may_fail.add("failing")
        await supervisor.exits("failing")


async def test_exit_without_the_awaited_event_is_a_failure(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        await supervisor.launch("speaker", python(SAYS))
        with pytest.raises(ProcessFailedError, match="speaker exited with status 0 before goodbye"):
            await supervisor.event("speaker", "goodbye")


@pytest.mark.parametrize("code", [LASTING, REPEATS], ids=["silent", "retrying"])
async def test_a_wait_without_progress_times_out(tmp_path: Path, code: str) -> None:
    supervisor = Supervisor(tmp_path)
    supervisor.stall_seconds = 0.5
    async with supervisor.running():
        await supervisor.launch("stuck", python(code))
        with pytest.raises(ProcessFailedError, match=r"no progress .* waiting for hello from stuck"):
            await supervisor.event("stuck", "hello")


@pytest.mark.skipif(sys.platform != "linux", reason="this system does not tell proportional memory")
async def test_process_memory_is_tracked(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        assert await supervisor.until(lambda: supervisor.peak_memory, "a measurement") > 10_000_000
