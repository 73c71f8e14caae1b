"""What an idle machine holds. It must not grow from job to job."""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from tests.rehearsal.machines import Friends, Machine

SAMPLES, SAMPLE_SECONDS = 10, 3.0
RETAINED_TAGS = ("inputs/", "audit/")  # what a validator has promised to serve for 30 days


class Footprint(NamedTuple):
    """`memory` is the bytes of all processes that no file backs, and `disk` those of the files outside retention."""

    memory: int
    open_files: int
    disk: int

    def __str__(self) -> str:
        return f"{self.memory / 1e6:.0f} MB of memory, {self.open_files} open files, {self.disk / 1e6:.2f} MB of disk"


async def idle_footprints(friends: Friends, machines: Sequence[Machine]) -> dict[Machine, Footprint]:
    """Return the least of several measurements, because even an idle node opens connections for a moment."""
    samples = []
    for _ in range(SAMPLES):
        await asyncio.sleep(SAMPLE_SECONDS)
        samples.append({machine: await asyncio.to_thread(_of_processes, friends, machine) for machine in machines})
    footprints = {}
    for machine in machines:
        memory, open_files = zip(*(sample[machine] for sample in samples), strict=True)
        footprints[machine] = Footprint(min(memory), min(open_files), await asyncio.to_thread(_disk, friends, machine))
    return footprints


def _of_processes(friends: Friends, machine: Machine) -> tuple[int, int]:
    memory = open_files = 0
    for process in friends.processes(machine):
        with contextlib.suppress(psutil.NoSuchProcess):
            info = process.memory_info()
            memory += info.rss - info.shared
            open_files += process.num_fds()
    return memory, open_files


def _disk(friends: Friends, machine: Machine) -> int:
    store = BlockStore(friends.node_folder(machine) / "store")
    pins = [pin for pin in store.pins() if tags.read(store, pin)[0].startswith(RETAINED_TAGS)]
    retained = {cid.digest.hex() for pin in pins for cid in store.walk(pin)}
    return sum(_size(path) for path in friends.home(machine).rglob("*") if path.name not in retained)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size if path.is_file() else 0
    except FileNotFoundError:
        return 0
