"""The supervisor with real processes."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import psutil
import pytest

from hydra_node.devnet.supervisor import ParticipantFailedError, Supervisor

SAYS = 'import json, sys; print(json.dumps({"event": "hello", "n": 7}), flush=True); sys.stdin.read()\n'
STUBBORN = (
    "import signal, time, json\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    'print(json.dumps({"event": "deaf"}), flush=True)\n'
    "while True: time.sleep(60)\n"
)
CHILD = (
    "import signal, time, json, os\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    "print(json.dumps({'event': 'child', 'pid': os.getpid()}), flush=True)\n"
    "while True: time.sleep(60)\n"
)
PARENT = f"import subprocess, sys, time\nsubprocess.Popen([sys.executable, '-c', {CHILD!r}])\n"
LASTING = "import time\nprint('not json', flush=True)\ntime.sleep(600)\n"
FAILS = "import sys; sys.stderr.write('the cause of it\\n'); sys.exit(3)\n"

FAILS_TWICE = (
    "import json, pathlib, sys\n"
    "lives = pathlib.Path(sys.argv[1])\n"
    "lives.write_text(lives.read_text() + 'x' if lives.exists() else 'x')\n"
    "print(json.dumps({'event': 'life', 'n': len(lives.read_text())}), flush=True)\n"
    "sys.exit(len(lives.read_text()) < 3)\n"
)


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


def alive(pid: int) -> bool:
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


async def test_wait_for_sees_past_events(tmp_path: Path) -> None:
    heard: list[str] = []
    supervisor = Supervisor(tmp_path, lambda name, event: heard.append(f"{name}:{event['event']}"))
    async with supervisor.running():
        speaker = await supervisor.start("speaker", python(SAYS))
        for _ in range(2):
            event = await speaker.wait_for(lambda e: e.get("event") == "hello", "a greeting", 30)
            assert event["n"] == 7
        assert await speaker.wait_exit(30) == 0
    assert heard == ["speaker:hello"]


async def test_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        deaf = await supervisor.start("deaf", python(STUBBORN))
        await deaf.wait_for(lambda e: e.get("event") == "deaf", "its event", 30)
        assert deaf.process is not None
        pid = deaf.process.pid
        assert alive(pid)
    assert not alive(pid)


@pytest.mark.parametrize("parent_code", [PARENT, PARENT + "time.sleep(600)\n"], ids=["parent-ended", "parent-runs"])
async def test_children_are_killed_with_their_participant(tmp_path: Path, parent_code: str) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        parent = await supervisor.start("parent", python(parent_code))
        child = int((await parent.wait_for(lambda e: e.get("event") == "child", "its child", 30))["pid"])
        assert alive(child)
    assert not alive(child)


async def test_restart_uses_the_same_command(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        first = await supervisor.start("lasting", python(LASTING))
        assert first.process is not None
        before = first.process.pid
        await supervisor.kill("lasting")
        again = await supervisor.restart("lasting")
        assert again.process is not None
        assert again.process.pid != before
        assert again.starts == 2


async def test_early_exit_is_reported_with_its_cause(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        failing = await supervisor.start("failing", python(FAILS))
        with pytest.raises(ParticipantFailedError, match=r"failing exited.*before an event.*the cause of it"):
            await failing.wait_for(lambda _e: True, "an event", 30)


async def test_wait_for_times_out(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        silent = await supervisor.start("silent", python(LASTING))
        with pytest.raises(ParticipantFailedError, match="silent timed out waiting for an event"):
            await silent.wait_for(lambda _e: True, "an event", 0.2)


TELLS_MEMORY = Path(f"/proc/{os.getpid()}/smaps_rollup").exists()


@pytest.mark.skipif(not TELLS_MEMORY, reason="this system does not tell proportional memory")
async def test_process_memory_is_tracked(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        speaker = await supervisor.start("speaker", python(SAYS))
        await speaker.wait_exit(30)
        assert supervisor._memory_now() > 10_000_000


async def test_keep_alive_restarts_until_done(tmp_path: Path) -> None:
    """Waits for an event or for exit continue across restarts."""
    supervisor = Supervisor(tmp_path)
    async with supervisor.running():
        worker = await supervisor.start("worker", [*python(FAILS_TWICE), str(tmp_path / "lives")])
        persisting = asyncio.create_task(supervisor.keep_alive("worker", lambda ended: ended.exit_status == 0))
        await asyncio.sleep(0)  # it has begun
        await worker.wait_for(lambda event: event.get("n") == 3, "its third start", 60)
        assert await worker.wait_exit(60) == 0
        await persisting
    assert worker.starts == 3
