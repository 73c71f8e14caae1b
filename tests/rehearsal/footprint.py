"""What an idle machine holds. It must not grow from job to job."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from tests.rehearsal.machines import WINDOWS, Friends, Machine
from tests.support.growth import Usage, disk_of, usage_of

SAMPLES, SAMPLE_SECONDS = 30, 4.0  # long enough for idle sandboxes to end


class Footprint(NamedTuple):
    """Sizes are in bytes.

    Attributes:
        memory: That of all processes, without mapped files.
        threads: Those of all processes.
        open_files: Those of all processes, including sockets.
        disk: What is outside retention.
        history: The copy of the chain's events and of the wallet's transactions, which a node keeps for good.
    """

    memory: int
    threads: int
    open_files: int
    disk: int
    history: int

    def __str__(self) -> str:
        disk = f"{self.disk / 1e6:.2f} MB of disk, {self.history / 1e6:.2f} MB of history"
        return f"{self.memory / 1e6:.0f} MB of memory, {self.threads} threads, {self.open_files} open files, {disk}"


async def idle_footprints(friends: Friends, machines: Sequence[Machine]) -> dict[Machine, Footprint]:
    """Return the least of several measurements, because even an idle node opens connections for a moment."""
    samples = []
    for _ in range(SAMPLES):
        await asyncio.sleep(SAMPLE_SECONDS)
        samples.append({machine: await asyncio.to_thread(_of_processes, friends, machine) for machine in machines})
    footprints = {}
    for machine in machines:
        least = Usage.least([sample[machine] for sample in samples])
        home = friends.home(machine)
        disk, history = await asyncio.to_thread(
            disk_of, home, friends.node_folder(machine), home / "hydra" / "accounts"
        )
        footprints[machine] = Footprint(*least, disk, history)
    return footprints


def _of_processes(friends: Friends, machine: Machine) -> Usage:
    usages = [usage_of(process, is_under_wine=machine is WINDOWS) for process in friends.processes(machine)]
    return Usage(*map(sum, zip(Usage(0, 0, 0), *usages, strict=True)))
