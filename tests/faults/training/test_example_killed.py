"""examples/digits.py as a person runs it: processes that come late, are killed and come back."""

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


def states(folder: Path) -> list[int]:
    """When each state in it was written."""
    return [file.stat().st_mtime_ns for file in folder.glob("job-*/state-*")]


class Member:
    """A process of the example, and the digest of its model after each step.

    All that it prints is read at once: one whose output nobody takes stands still, and the others wait for it.
    """

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.models: dict[int, str] = {}
        self.address = ""
        self.news = asyncio.Event()
        self.reader = asyncio.create_task(self.read())

    @classmethod
    async def start(cls, folder: Path, *options: str) -> "Member":
        arguments = [str(EXAMPLE), "--steps", "1000000", "--folder", str(folder), *options]
        return cls(await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE))

    async def read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if found := LINE.match(line.decode()):
                self.models[int(found[1])] = found[2]
            elif line.startswith(b"address"):
                self.address = line.decode().split()[1]
                # it trains as fast as it can, which would keep those that only begin from the processor
                os.setpriority(os.PRIO_PROCESS, self.process.pid, 19)
            self.news.set()
        self.news.set()

    async def until(self, reached: Callable[[], bool]) -> None:
        while not reached():
            assert not self.reader.done(), f"ended with {await self.process.wait()}"
            self.news.clear()
            await self.news.wait()

    async def steps(self, count: int) -> None:
        """Waits until it has taken so many more steps."""
        wanted = len(self.models) + count
        await self.until(lambda: len(self.models) >= wanted)

    async def keeps_another_state(self, folder: Path) -> None:
        """Waits until it has written one into its folder that is newer than this call."""
        before = states(folder)
        await self.until(lambda: states(folder) > before)

    async def end(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        await self.reader


@contextlib.asynccontextmanager
async def alike() -> AsyncIterator[list[Member]]:
    """The members that a test starts: killed at its end, and the same model after each step in all that took it."""
    members: list[Member] = []
    try:
        yield members
    finally:
        for member in members:
            await member.end()
    for step in {step for member in members for step in member.models}:
        assert len({member.models[step] for member in members if step in member.models}) == 1, f"step {step}"


async def test_members_have_the_same_model_after_each_step_whoever_is_killed(tmp_path: Path) -> None:
    async with alike() as members:
        members.append(first := await Member.start(tmp_path / "a"))
        await first.until(lambda: first.address != "")
        await first.steps(5)
        members.append(second := await Member.start(tmp_path / "b", "--bootstrap", first.address))
        await asyncio.gather(first.steps(10), second.steps(10))
        members.append(third := await Member.start(tmp_path / "c", "--bootstrap", first.address))
        await asyncio.gather(*(member.steps(10) for member in members))
        assert min(second.models) > 1 < min(third.models), "a late one began anew"

        second.process.kill()
        await asyncio.gather(first.steps(10), third.steps(10))
        members.append(back := await Member.start(tmp_path / "b", "--bootstrap", first.address))
        await asyncio.gather(back.steps(10), first.steps(10), third.steps(10))
        assert min(back.models) > max(second.models), "the training began anew"


async def test_two_find_each_other_though_both_were_started_anew(tmp_path: Path) -> None:
    """By the same commands, the first one without anybody's address."""
    async with alike() as members:
        members.append(first := await Member.start(tmp_path / "a"))
        await first.until(lambda: first.address != "")
        again = tmp_path / "b", "--bootstrap", first.address
        members.append(second := await Member.start(*again))
        await second.steps(10)
        second.process.kill()
        members.append(second := await Member.start(*again))
        await second.steps(1)
        first.process.kill()
        members.append(back := await Member.start(tmp_path / "a"))
        await asyncio.gather(back.steps(10), second.steps(10))
        assert min(back.models) > max(first.models), "the training began anew"


async def test_all_are_killed_at_once_and_go_on_where_they_were(tmp_path: Path) -> None:
    """As after a power cut: from what was on the disks, once all of them are back."""
    folders = [tmp_path / name for name in "abc"]
    async with alike() as members:
        members.append(first := await Member.start(folders[0]))
        await first.until(lambda: first.address != "")
        for folder in folders[1:]:
            members.append(await Member.start(folder, "--bootstrap", first.address))
        await asyncio.gather(*(member.steps(10) for member in members))
        for member, folder in zip(members, folders, strict=True):
            await member.keeps_another_state(folder)
        await asyncio.gather(*(member.end() for member in members))
        # what is taken again after the last state may have another result
        members[:] = [await Member.start(folders[0])]
        members += [await Member.start(folder, "--bootstrap", first.address) for folder in folders[1:]]
        await asyncio.gather(*(member.steps(10) for member in members))
        assert min(min(member.models) for member in members) > 10, "the training began anew"
