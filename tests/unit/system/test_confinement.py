"""On Linux, code in a sandbox reaches nothing but its grant. tests/attacks/test_sandbox_escapes.py has each role's."""

import contextlib
import fnmatch
import os
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import psutil
import pytest

from hydra_node.machine import diagnostics
from hydra_node.system.sandbox import confinement, landlock, seccomp, wire
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.process import CallLimits, Sandbox, SandboxFailedError, SandboxProcess, call_once
from tests.support import escapes
from tests.support import sandbox as hostile
from tests.support.escapes import Targets
from tests.support.validator.validators import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux confines a sandbox")
AMPLE = CallLimits(300, 2**31)


@pytest.fixture
def targets(monkeypatch: pytest.MonkeyPatch) -> Iterator[Targets]:
    """Decoys in the folder from which the user runs a script."""
    with escapes.decoys() as decoys, monkeypatch.context() as patch:
        patch.chdir(decoys.folder)
        patch.syspath_prepend(decoys.folder)
        patch.setenv("LD_LIBRARY_PATH", decoys.folder, prepend=os.pathsep)
        yield decoys


def test_every_escape_works_without_confinement(targets: Targets) -> None:
    assert escapes.attempt(targets) == list(escapes.actions(targets))


@pytest.mark.parametrize("reach", [DeviceAccess.CPU, DeviceAccess.OPENCL])
def test_no_escape_works_in_a_sandbox(targets: Targets, reach: DeviceAccess) -> None:
    assert call_once(partial(escapes.attempt, targets), AMPLE, SandboxGrant(reach)) == []


async def test_nor_in_an_early_thread_under_the_first_landlock(
    targets: Targets, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    code = tmp_path / "sitecustomize.py"
    code.write_text("from concurrent.futures import *\npool = ThreadPoolExecutor(1)\npool.submit(int).result()")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(landlock, "version", lambda: 1)
    sandbox = Sandbox()
    assert await sandbox.call(partial(escapes.attempt_in_early_thread, targets), AMPLE) == []
    await sandbox.call(partial(escapes.empty_by_reading, str(code)), AMPLE)
    assert code.read_text()
    assert await sandbox.call(partial(escapes.fork), AMPLE) == 0
    sandbox.close(reuse=False)


@pytest.mark.slow
@pytest.mark.parametrize(("missing", "still_fails"), [("seccomp", "read the wallet"), ("Landlock", "use UDP")])
def test_doctor_names_a_missing_layer_and_the_other_one_holds(
    targets: Targets, monkeypatch: pytest.MonkeyPatch, missing: str, still_fails: str
) -> None:
    assert "warning" not in diagnostics.check_sandbox()
    if missing == "seccomp":
        monkeypatch.setattr(seccomp, "LIBRARY", "libmissing.so")
    else:
        monkeypatch.setattr(landlock, "version", lambda: 0)
    assert f"not confined without {missing}" in diagnostics.check_sandbox()
    assert still_fails not in call_once(partial(escapes.attempt, targets), AMPLE)


async def test_a_process_that_a_driver_starts_ends_with_the_child() -> None:
    assert "processes" in confinement.confinement_warning(DeviceAccess.OPENCL)
    sandbox = Sandbox(SandboxGrant(DeviceAccess.OPENCL))
    started = await sandbox.call(partial(escapes.fork), AMPLE)
    sandbox.close(reuse=False)

    def has_ended() -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(started).status() == psutil.STATUS_ZOMBIE
        return True

    await eventually(has_ended, "the end of the process")


async def test_two_jobs_share_neither_a_child_nor_a_cache() -> None:
    with Sandbox(SandboxGrant(serve=bytes.upper)) as first:
        cache = (await first.call(partial(hostile.environment), AMPLE))["NUMBA_CACHE_DIR"]
    with Sandbox(SandboxGrant(serve=bytes.lower)) as second, pytest.raises(SandboxFailedError, match="PermissionError"):
        await second.call(partial(hostile.hang_after_creating, f"{cache}/kernel"), AMPLE)


def test_a_child_has_only_pipes_and_can_be_killed_while_its_parent_serves_it() -> None:
    asked, released = threading.Event(), threading.Event()

    def serve(query: bytes) -> bytes:
        asked.set()
        released.wait()
        return query

    child = SandboxProcess.start(SandboxGrant(serve=serve))
    with ThreadPoolExecutor(1) as thread:
        asking = thread.submit(child.ask, partial(wire.ask_parent, b"block"), AMPLE)
        assert asked.wait(AMPLE.seconds)
        opened = [str(each.readlink()) for each in Path(f"/proc/{child.process.pid}/fd").iterdir()]
        child.kill()
        released.set()
        assert isinstance(asking.exception(), SandboxFailedError)
    assert all(name.startswith(("pipe:", "/proc/")) for name in opened), opened


def test_a_sandbox_for_a_card_gets_only_the_device_files_for_computing(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = {f"/dev/nvidia{ending}" for ending in ("0", "12", "ctl", "-uvm", "-uvm-tools", "-caps")}
    present = [*needed, "/dev/nvidia-modeset", "/dev/nvidia-nvswitchctl"]
    monkeypatch.setattr(confinement.glob, "glob", lambda pattern: fnmatch.filter(present, pattern))
    assert {path for path, _ in confinement._system_rules(DeviceAccess.CUDA)} == needed
    assert confinement._system_rules(DeviceAccess.CPU) == []
