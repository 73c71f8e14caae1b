"""What an idle machine holds. It must not grow from job to job."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.rehearsal.machines import WINDOWS, Friends, Machine
from tests.support.growth import MAX_SLOPES, Usage, disk_of, slope, usage_of

SAMPLES, SAMPLE_SECONDS = 30, 4.0  # long enough for idle sandboxes to end
MAX_GROWTH = 1.1
NOISE = {"memory": 12e6, "threads": 4, "open_files": 3}
"""By how much two measurements of a machine may differ without a leak. More jobs make the test of the slope sharper."""
DISK_PER_JOB = 1e6
"""Bytes of logs, store folders and uncollected garbage. They exceed MAX_GROWTH in a home that holds no base model."""


class Footprint(NamedTuple):
    """Sizes are in bytes.

    Attributes:
        memory: That of all processes, without mapped files.
        threads: Those of all processes.
        open_files: Those of all processes, including network sockets.
        unix_sockets: Those of all processes. A relayed connection has two, for as long as its peer stays online.
        disk: What is outside retention.
        history: The chain's events, the wallet's transactions and a host's chain, which are kept for good.
    """

    memory: int
    threads: int
    open_files: int
    unix_sockets: int
    disk: int
    history: int

    def __str__(self) -> str:
        disk = f"{self.disk / 1e6:.2f} MB of disk, {self.history / 1e6:.2f} MB of history"
        files = f"{self.open_files} open files, {self.unix_sockets} Unix sockets"
        return f"{self.memory / 1e6:.0f} MB of memory, {self.threads} threads, {files}, {disk}"


async def of_idle(friends: Friends, machines: Sequence[Machine]) -> dict[Machine, Footprint]:
    """Return the least of several measurements, because even an idle node opens connections for a moment."""
    samples = []
    for _ in range(SAMPLES):
        await asyncio.sleep(SAMPLE_SECONDS)
        samples.append({machine: await asyncio.to_thread(_of_processes, friends, machine) for machine in machines})
    footprints = {}
    for machine in machines:
        usages, unix_sockets = zip(*(sample[machine] for sample in samples), strict=True)
        on_disk = await asyncio.to_thread(_on_disk, friends.home(machine))
        footprints[machine] = Footprint(*Usage.least(usages), min(unix_sockets), *on_disk)
    return footprints


def check_growth(
    footprints: Sequence[Mapping[Machine, Footprint]], crashed: Collection[Machine], say: Callable[[str], None]
) -> None:
    """Assert that no machine has grown over consecutive jobs. Of one that has `crashed`, only the disk tells."""
    jobs = len(footprints) - 1
    for machine in footprints[0]:
        series = {name: [getattr(each[machine], name) for each in footprints] for name in Footprint._fields}
        changes = [f"{name} {values[-1] / values[0] - 1:+.0%}" for name, values in series.items() if values[0]]
        say(f"{machine.name} over the last {jobs} jobs: {', '.join(changes)}")
        disk = series["disk"]
        assert disk[-1] <= max(MAX_GROWTH * disk[0], disk[0] + jobs * DISK_PER_JOB), f"{machine.name}'s disk: {disk}"
        if machine in crashed:
            continue
        # Whether two machines are connected depends on whether they have met since their last mishaps.
        sockets = series["unix_sockets"]
        other_machines = len(footprints[0]) - 1
        assert sockets[-1] <= sockets[0] + 2 * other_machines, f"{machine.name}'s Unix sockets: {sockets}"
        for name, noise in NOISE.items():
            values = series[name]
            complaint = f"{machine.name}'s {name} grows from job to job: {values}"
            assert name == "threads" or values[-1] <= MAX_GROWTH * values[0], complaint
            # A share of the total hides a steady leak in a large process.
            assert slope(values) <= MAX_SLOPES[name] + noise / jobs, complaint


def _on_disk(home: Path) -> tuple[int, int]:
    nodes = [store.parent for store in home.glob("hydra/**/nodes/**/store")]
    histories = [*home.glob("hydra/**/accounts"), *home.glob("hydra/host/chain"), *home.glob("hydra/host/treasury")]
    return disk_of(home, nodes, histories)


def _of_processes(friends: Friends, machine: Machine) -> tuple[Usage, int]:
    """Return what a machine's processes hold, and apart from that, the number of their Unix sockets."""
    processes = []
    for process in friends.processes(machine):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name() != "caddy":  # the host's proxy is no part of Hydra
                processes.append(process)
    usages = [usage_of(process, is_under_wine=machine is WINDOWS) for process in processes]
    total = Usage(*map(sum, zip(Usage(0, 0, 0), *usages, strict=True)))
    unix_sockets = 0 if machine is WINDOWS else sum(map(_count_unix_sockets, processes))
    return total._replace(open_files=total.open_files - unix_sockets), unix_sockets


def _count_unix_sockets(process: psutil.Process) -> int:
    """Read the process's own table of sockets, since psutil knows only those of this network namespace."""
    folder = Path("/proc", str(process.pid))
    count = 0
    with contextlib.suppress(OSError):  # it has just exited
        _, *rows = (folder / "net" / "unix").read_text(encoding="latin-1").splitlines()
        sockets = {f"socket:[{row.split()[6]}]" for row in rows}
        for descriptor in (folder / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # it has just been closed
                count += descriptor.readlink().name in sockets
    return count
