"""Whatever a function does in a sandbox, its caller goes on and no process is left behind."""

import asyncio
import contextlib
import io
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import psutil
import pytest

from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.system.processes import python_command, spawn
from hydra_node.system.sandbox import process, wire
from hydra_node.system.sandbox.confinement import EMPTY_GRANT, SandboxGrant
from hydra_node.system.sandbox.process import CallLimits, Sandbox, SandboxFailedError, TimeBasis
from tests.support import sandbox as hostile
from tests.support.paths import ROOT
from tests.support.systems import not_under_wine
from tests.support.validator.validators import eventually

AMPLE = CallLimits(300, 2**31)


@pytest.fixture(autouse=True)
def spare_the_warm_children(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "_idle", {})


@pytest.mark.parametrize(
    ("function", "limits", "reason"),
    [
        (hostile.hang, AMPLE._replace(seconds=0.1), "more than 0 s"),
        (hostile.hang, AMPLE._replace(seconds=0.1, clock=TimeBasis.CPU), "0 s of CPU time"),
        (hostile.exhaust_memory, AMPLE._replace(memory=10**8), "more than 100 MB"),
        (hostile.crash, AMPLE, "ended with status"),
        (hostile.fail_to_allocate, AMPLE, "MemoryError"),
        (hostile.lie_about_type, AMPLE, "malformed reply"),
    ],
)
async def test_a_failure_ends_the_child(function: Callable[[], object], limits: CallLimits, reason: str) -> None:
    with Sandbox() as sandbox:
        child = await sandbox.call(partial(hostile.process_id), AMPLE)
        with pytest.raises(SandboxFailedError, match=reason):
            await sandbox.call(partial(function), limits)
        assert not psutil.pid_exists(child)


async def test_an_idle_child_ends_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "MAX_IDLE_SECONDS", 0)
    with Sandbox() as sandbox:
        child = await sandbox.call(partial(hostile.process_id), AMPLE)
    await eventually(lambda: not psutil.pid_exists(child), "the child's end")


async def test_a_verdict_keeps_the_child_and_canceling_replaces_it(tmp_path: Path) -> None:
    with Sandbox(SandboxGrant(folder=tmp_path)) as sandbox:
        child = await sandbox.call(partial(hostile.process_id), AMPLE)
        with pytest.raises(UnsupportedModelError, match="too odd; choose another"):
            await sandbox.call(partial(hostile.reject, "too odd"), AMPLE)
    with Sandbox(SandboxGrant(folder=tmp_path)) as sandbox:
        assert await sandbox.call(partial(hostile.process_id), AMPLE) == child
        hanging = asyncio.create_task(sandbox.call(partial(hostile.hang_after_creating, str(tmp_path / "x")), AMPLE))
        await eventually((tmp_path / "x").exists, "the hang")
        hanging.cancel()
        assert await sandbox.call(partial(hostile.process_id), AMPLE) != child
        assert hanging.cancelled() and not psutil.pid_exists(child)


def test_at_most_one_child_starts_in_advance_and_it_takes_the_next_call() -> None:
    before = set(psutil.Process().children())
    for _ in range(2):
        process.start_in_advance(EMPTY_GRANT, hostile.__name__)
    [started] = set(psutil.Process().children()) - before
    process.call_once(partial(hostile.process_id), AMPLE)
    assert not started.is_running()


def test_a_child_inherits_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HYDRA_PASSWORD", "HYDRA_PASSWORD_FILE", "HYDRA_RPC", "HF_TOKEN", "RAY_AUTH_TOKEN", "TORCH_KEY"):
        monkeypatch.setenv(name, "secret")
    assert "secret" not in process.call_once(partial(hostile.environment), AMPLE).values()


@not_under_wine("does not report the CPU time of another process")
async def test_waiting_uses_up_no_cpu_time_but_cannot_last_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = AMPLE._replace(seconds=0.1, clock=TimeBasis.CPU)
    with Sandbox() as sandbox:
        await sandbox.call(partial(hostile.process_id), AMPLE)
        await sandbox.call(partial(hostile.sleep, 0.4), limits)
        monkeypatch.setattr(process, "STUCK_SECONDS", 0.1)
        with pytest.raises(SandboxFailedError, match="did nothing"):
            await sandbox.call(partial(hostile.sleep, 300), limits)


def test_arrays_keep_their_bits_and_may_exceed_the_limit_on_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "MAX_REPLY_BYTES", 1000)
    values = np.frombuffer(np.random.default_rng(0).bytes(1 << 22), np.float32).reshape(512, -1)
    sent = {"all": values, "strided": values.T[::3], "empty": values[:0], "scalar": np.array(values[0, 0])}
    received = process.call_once(partial(hostile.echo, sent), AMPLE)
    for name, array in sent.items():
        assert (received[name].shape, received[name].tobytes()) == (array.shape, array.tobytes())


@pytest.mark.parametrize("array", [("|O", [1]), ("<f4", [1 << 40]), ("<f4", [-1])])
def test_a_reply_cannot_hold_pointers_or_exhaust_the_parent(array: tuple[str, list[int]]) -> None:
    frames = [b"message", msgspec.msgpack.encode([array])]
    pipe = io.BytesIO(b"".join(len(frame).to_bytes(8) + frame for frame in frames) + bytes(8))
    with pytest.raises(msgspec.DecodeError):
        wire.receive(pipe, 1000, 1000)


def test_a_reply_can_name_only_an_error() -> None:
    forged = wire.Raised([("os", "system"), ("subprocess", "Popen"), ("antigravity", "x")], "true", "", "")
    assert type(forged.error()) is HydraError and "antigravity" not in sys.modules


@pytest.mark.skipif(sys.platform == "darwin", reason="there, a busy orphan lives until its time limit")
async def test_a_hung_child_dies_with_its_killed_parent(tmp_path: Path) -> None:
    program = f"""
import functools, pathlib, sys
sys.path.append({str(ROOT)!r})
from hydra_node.system.sandbox.process import CallLimits, SandboxGrant, call_once
from tests.support.sandbox import hang_after_creating
grant = SandboxGrant(folder=pathlib.Path(sys.argv[1]).parent)
call_once(functools.partial(hang_after_creating, sys.argv[1]), CallLimits(300, 2**31), grant)
"""
    with spawn(python_command("-c", program, str(tmp_path / "x"))) as parent:
        try:
            await eventually((tmp_path / "x").exists, "the hang")
            await eventually((tmp_path / "x").read_bytes, "the child's process ID")
            child = psutil.Process(int((tmp_path / "x").read_bytes()))
        finally:
            parent.kill()

    def has_ended() -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            return child.status() == psutil.STATUS_ZOMBIE
        return True

    await eventually(has_ended, "the end of the child", seconds=30)
