"""What an idle machine holds. It must not grow from job to job."""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from tests.rehearsal.machines import WINDOWS, Friends, Machine

SAMPLES, SAMPLE_SECONDS = 30, 4.0  # long enough for idle sandboxes to end
RETAINED_TAGS = ("inputs/", "audit/")  # what a validator has promised to serve for 30 days


class Footprint(NamedTuple):
    """Sizes are in bytes.

    Attributes:
        memory: That of all processes, without mapped files.
        open_files: Those of all processes, including sockets.
        disk: What is outside retention.
        history: The copy of the chain's events and of the wallet's transactions, which a node keeps for good.
    """

    memory: int
    open_files: int
    disk: int
    history: int

    def __str__(self) -> str:
        disk = f"{self.disk / 1e6:.2f} MB of disk, {self.history / 1e6:.2f} MB of history"
        return f"{self.memory / 1e6:.0f} MB of memory, {self.open_files} open files, {disk}"


async def idle_footprints(friends: Friends, machines: Sequence[Machine]) -> dict[Machine, Footprint]:
    """Return the least of several measurements, because even an idle node opens connections for a moment."""
    samples = []
    for _ in range(SAMPLES):
        await asyncio.sleep(SAMPLE_SECONDS)
        samples.append({machine: await asyncio.to_thread(_of_processes, friends, machine) for machine in machines})
    footprints = {}
    for machine in machines:
        memory, open_files = zip(*(sample[machine] for sample in samples), strict=True)
        disk, history = await asyncio.to_thread(_of_files, friends, machine)
        footprints[machine] = Footprint(min(memory), min(open_files), disk, history)
    return footprints


def _of_processes(friends: Friends, machine: Machine) -> tuple[int, int]:
    memory = open_files = 0
    for process in friends.processes(machine):
        with contextlib.suppress(psutil.NoSuchProcess):
            info = process.memory_info()
            memory += info.rss - info.shared
            open_files += _open_files_under_wine(process) if machine is WINDOWS else process.num_fds()
    return memory, open_files


def _open_files_under_wine(process: psutil.Process) -> int:
    """Leave out Wine's own: four pipes for each thread, and in its server one file for each test of a held lock."""
    if process.name().startswith("wineserver"):
        return 0
    return len(process.open_files()) + len(process.net_connections())


def _of_files(friends: Friends, machine: Machine) -> tuple[int, int]:
    home = friends.home(machine)
    store = BlockStore(friends.node_folder(machine) / "store")
    pins = [pin for pin in store.pins() if tags.read(store, pin)[0].startswith(RETAINED_TAGS)]
    retained = {cid.digest.hex() for pin in pins for cid in store.walk(pin)}
    sizes = {path: _size_on_disk(path) for path in home.rglob("*") if path.name not in retained}
    history = sum(size for path, size in sizes.items() if path.is_relative_to(home / "hydra" / "accounts"))
    return sum(sizes.values()) - history, history


def _size_on_disk(path: Path) -> int:
    try:
        return 512 * path.lstat().st_blocks
    except FileNotFoundError:
        return 0
