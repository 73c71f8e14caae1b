"""Swarms of real processes on real sockets, for tests."""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

PROGRAM = Path(__file__).with_name("collective_process.py")
STEPS = 50
NAMES = ("m0", "m1", "m2", "m3")
DEADLINE = 90.0  # seconds between two events


class Process:
    """A member process and the events it has emitted."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.events: list[dict[str, Any]] = []

    async def until(self, wanted: str, step: int = 0) -> dict[str, Any]:
        """Read events until one of the wanted kind arrives, at or after `step`."""
        assert self.process.stdout is not None
        while line := await asyncio.wait_for(self.process.stdout.readline(), DEADLINE):
            event = json.loads(line)
            self.events.append(event)
            if event["event"] == wanted and event.get("step", step) >= step:
                return event
        raise AssertionError(f"the process ended without {wanted}: {self.events[-3:]}")

    def release(self) -> None:
        """Let a process of `Swarm.load` join."""
        assert self.process.stdin is not None
        self.process.stdin.close()

    async def kill(self) -> None:
        self.process.kill()
        await self.process.wait()

    @property
    def steps(self) -> list[int]:
        return [event["step"] for event in self.events if event["event"] == "step"]


class Swarm:
    """Starts members; all of them are killed at the end."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: list[Process] = []
        self.bootstrap = "-"

    async def start(self, name: str, *, steps: int = STEPS, members: int = 4, seconds: float = 0.05) -> Process:
        process = await self.load(name, steps=steps, members=members, seconds=seconds)
        process.release()
        return process

    async def load(self, name: str, *, steps: int = STEPS, members: int = 4, seconds: float = 0.05) -> Process:
        """Return a process that waits for `release`. On a busy machine, a short job could end during its imports."""
        arguments = (str(self.folder / name), self.bootstrap, str(steps), str(members), str(seconds))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            str(PROGRAM),
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
        loaded = Process(process)
        self.running.append(loaded)
        await loaded.until("loaded")
        return loaded

    async def load_spares(self, *, steps: int = STEPS, seconds: float = 0.05) -> dict[str, Process]:
        """Load a second process for each member of `start_four`, by name, with which to restart it."""
        spares = await asyncio.gather(*(self.load(name, steps=steps, seconds=seconds) for name in NAMES))
        return dict(zip(NAMES, spares, strict=True))

    async def start_four(self, *, steps: int = STEPS, seconds: float = 0.05) -> dict[str, tuple[str, Process]]:
        """Start four members and return their names and processes by peer ID."""
        members = await asyncio.gather(*(self.start(name, steps=steps, seconds=seconds) for name in NAMES))
        event = await asyncio.gather(*(member.until("up") for member in members))
        return {each["peer"]: pair for each, pair in zip(event, zip(NAMES, members, strict=True), strict=True)}


@contextlib.asynccontextmanager
async def swarm_in(folder: Path) -> AsyncIterator[Swarm]:
    """Yield an empty swarm and kill its members afterward."""
    sim = Swarm(folder)
    try:
        entry = await sim.start("bootstrap", steps=0)
        sim.bootstrap = (await entry.until("up"))["address"]
        yield sim
    finally:
        for process in sim.running:
            with contextlib.suppress(ProcessLookupError):
                process.process.kill()
            await process.process.wait()


def assert_converged(done: list[dict[str, Any]], steps: int = STEPS) -> None:
    """Assert that all members finished with the same state."""
    assert all(event["step"] == steps for event in done)
    assert len({event["digest"] for event in done}) == 1
