"""examples/digits.py with processes that join late, are killed and restart."""

import asyncio
import contextlib
import os
import re
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "digits.py"
LINE = re.compile(r"step (\d+) .* model (\w+)")


def checkpoint_times(folder: Path) -> list[int]:
    """Return the modification time of each checkpoint in `folder`."""
    return [file.stat().st_mtime_ns for file in folder.glob("job-*/state-*")]


class Member:
    """A process running the example, and its model digest after each step.

    Its output is drained continuously: a full pipe would block it and stall the swarm.
    """

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.models: dict[int, str] = {}
        self.address = ""
        self.updated = asyncio.Event()
        self.reader = asyncio.create_task(self.read())

    @classmethod
    async def start(cls, folder: Path, *options: str) -> Member:
        arguments = [str(EXAMPLE), "--steps", "1000000", "--folder", str(folder), *options]
        return cls(await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE))

    async def read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if found := LINE.match(line.decode()):
                self.models[int(found[1])] = found[2]
            elif line.startswith(b"address"):
                self.address = line.decode().split()[1]
                # Lower its priority, or training would starve the processes that are still starting.
                os.setpriority(os.PRIO_PROCESS, self.process.pid, 19)
            self.updated.set()
        self.updated.set()

    async def until(self, reached: Callable[[], bool]) -> None:
        while not reached():
            assert not self.reader.done(), f"ended with {await self.process.wait()}"
            self.updated.clear()
            await self.updated.wait()

    async def steps(self, count: int) -> None:
        """Wait for `count` more steps."""
        wanted = len(self.models) + count
        await self.until(lambda: len(self.models) >= wanted)

    async def wait_for_checkpoint(self, folder: Path) -> None:
        """Wait until a new checkpoint appears in `folder`."""
        before = checkpoint_times(folder)
        await self.until(lambda: checkpoint_times(folder) > before)

    async def end(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        await self.reader


@contextlib.asynccontextmanager
async def consistent_members() -> AsyncIterator[list[Member]]:
    """Collect members, kill them on exit and assert that their digests matched at every step."""
    members: list[Member] = []
    try:
        yield members
    finally:
        for member in members:
            await member.end()
    for step in {step for member in members for step in member.models}:
        assert len({member.models[step] for member in members if step in member.models}) == 1, f"step {step}"


async def test_replicas_stay_identical_across_kills_and_restarts(tmp_path: Path) -> None:
    async with consistent_members() as members:
        members.append(first := await Member.start(tmp_path / "a"))
        await first.until(lambda: first.address != "")
        await first.steps(5)
        members.append(second := await Member.start(tmp_path / "b", "--bootstrap", first.address))
        await asyncio.gather(first.steps(10), second.steps(10))
        members.append(third := await Member.start(tmp_path / "c", "--bootstrap", first.address))
        await asyncio.gather(*(member.steps(10) for member in members))
        assert min(second.models) > 1 < min(third.models), "a late joiner started from scratch"

        second.process.kill()
        await asyncio.gather(first.steps(10), third.steps(10))
        members.append(restarted := await Member.start(tmp_path / "b", "--bootstrap", first.address))
        await asyncio.gather(restarted.steps(10), first.steps(10), third.steps(10))
        assert min(restarted.models) > max(second.models), "training restarted from scratch"


async def test_peers_reconnect_after_both_restart(tmp_path: Path) -> None:
    """Both reuse their original command line, so the first has no bootstrap address."""
    async with consistent_members() as members:
        members.append(first := await Member.start(tmp_path / "a"))
        await first.until(lambda: first.address != "")
        again = tmp_path / "b", "--bootstrap", first.address
        members.append(second := await Member.start(*again))
        await second.steps(10)
        second.process.kill()
        members.append(second := await Member.start(*again))
        await second.steps(1)
        first.process.kill()
        members.append(restarted := await Member.start(tmp_path / "a"))
        await asyncio.gather(restarted.steps(10), second.steps(10))
        assert min(restarted.models) > max(first.models), "training restarted from scratch"


async def test_training_resumes_after_all_members_are_killed(tmp_path: Path) -> None:
    """As after a power failure, training resumes from local checkpoints once all members are back."""
    folders = [tmp_path / name for name in "abc"]
    async with consistent_members() as members:
        members.append(first := await Member.start(folders[0]))
        await first.until(lambda: first.address != "")
        for folder in folders[1:]:
            members.append(await Member.start(folder, "--bootstrap", first.address))
        await asyncio.gather(*(member.steps(10) for member in members))
        for member, folder in zip(members, folders, strict=True):
            await member.wait_for_checkpoint(folder)
        await asyncio.gather(*(member.end() for member in members))
        # Steps repeated after the last checkpoint may give different results.
        members[:] = [await Member.start(folders[0])]
        members += [await Member.start(folder, "--bootstrap", first.address) for folder in folders[1:]]
        await asyncio.gather(*(member.steps(10) for member in members))
        assert min(min(member.models) for member in members) > 10, "training restarted from scratch"
