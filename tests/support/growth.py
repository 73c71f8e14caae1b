"""Measure what idle nodes hold after each of many tiny jobs. The slope shows a leak that a total would hide."""

import contextlib
import itertools
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Self

import psutil

from hydra_node import Client, JobRequest, PaymentOptions, TrainingOptions
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.system import supervisor, threads
from tests.support.commands import save

WATCHER = Path(__file__).with_name("watched_process.py")
JOBS = int(os.environ.get("HYDRA_GROWTH_JOBS", "10"))
WARM_UP_JOBS = 2  # which load libraries and fill caches
MAX_SLOPES = {"memory": 1.5e6, "threads": 0.5, "open_files": 0.5, "tasks": 0.5, "disk": 20e3}
"""The most that an idle node may gain with each job. Sizes are in bytes, and allow for caches that still fill."""
RETAINED_TAGS = ("inputs/", "audit/", "results/")  # what a validator has promised to serve


class Usage(NamedTuple):
    """What processes hold. `memory` is in bytes and without mapped files, and `open_files` includes sockets."""

    memory: int
    threads: int
    open_files: int

    @classmethod
    def least(cls, samples: Sequence[Self]) -> Self:
        return cls(*map(min, zip(*samples, strict=True)))


def usage_of(process: psutil.Process, *, is_under_wine: bool) -> Usage:
    with contextlib.suppress(psutil.NoSuchProcess):
        info = process.memory_info()
        open_files = _open_files_under_wine(process) if is_under_wine else process.num_fds()
        return Usage(info.rss - info.shared, process.num_threads(), open_files)
    return Usage(0, 0, 0)


def _open_files_under_wine(process: psutil.Process) -> int:
    """Leave out Wine's own: four pipes for each thread, and in its server one file for each test of a held lock."""
    if process.name().startswith("wineserver"):
        return 0
    return len(process.open_files()) + len(process.net_connections())


def disk_of(home: Path, nodes: Sequence[Path], histories: Sequence[Path]) -> tuple[int, int]:
    """Return the bytes in `home` that its `nodes` do not retain, and apart from them, those in `histories`."""
    retained: set[str] = set()
    for node in nodes:
        store = BlockStore(node / "store")
        pins = [pin for pin in store.pins() if tags.read(store, pin)[0].startswith(RETAINED_TAGS)]
        retained |= {cid.digest.hex() for pin in pins for cid in store.walk(pin)}
    sizes = {path: _size_on_disk(path) for path in home.rglob("*") if path.name not in retained}
    history = sum(size for path, size in sizes.items() if any(map(path.is_relative_to, histories)))
    return sum(sizes.values()) - history, history


def _size_on_disk(path: Path) -> int:
    try:
        return 512 * path.lstat().st_blocks
    except FileNotFoundError:
        return 0


def slope(values: Sequence[float]) -> float:
    """Return the growth from one value to the next, by the Theil-Sen estimator, which ignores a few outliers."""
    pairs = itertools.combinations(enumerate(values), 2)
    return statistics.median((last - first) / (end - start) for (start, first), (end, last) in pairs)


@dataclass(frozen=True)
class Watched:
    """A program that `WATCHER` runs with this `mailbox`, and whose node has the data directory `node` in `home`."""

    name: str
    home: Path
    node: Path
    mailbox: Path
    is_under_wine: bool = False

    def usage(self) -> Usage:
        """Measure the program itself. A sandbox that it forgets shows in its threads and open files."""
        suffix = (self.mailbox.parent.name, self.mailbox.name)
        launched = [
            process
            for process in psutil.process_iter(["cmdline"])
            if any(tuple(word.replace("\\", "/").split("/")[-2:]) == suffix for word in process.info["cmdline"] or ())
        ]
        # Under Wine, a script and a launcher have the same arguments.
        return max(usage_of(process, is_under_wine=self.is_under_wine) for process in launched)

    def disk(self) -> int:
        """Leave out the store's 256 folders, which appear one by one, and the garbage that it collects after a day."""
        store = BlockStore(self.node / "store")
        pinned = {cid.digest.hex() for pin in store.pins() for cid in store.walk(pin)}
        bounded = [path for path in (self.node / "store" / "blocks").rglob("*") if path.name not in pinned]
        total, _ = disk_of(self.home, [self.node], [self.home / "accounts"])
        return total - sum(map(_size_on_disk, bounded))

    def tasks(self) -> int:
        self.mailbox.mkdir(exist_ok=True)
        answer = self.mailbox / "answer"
        answer.unlink(missing_ok=True)
        (self.mailbox / "question").touch()
        assert supervisor.poll(answer.exists, 120), f"{self.name} has stopped"
        return int(answer.read_text(encoding="ascii"))


def tiny_job(data: str, *, seed: int) -> JobRequest:
    training = TrainingOptions(steps=4, batch=16, min_trainers=1, seed=seed)
    return JobRequest(model="cnn", data=data, training=training, reward=20, payment=PaymentOptions(rate="0.1"))


def check_growth(sponsor: Client, nodes: Sequence[Watched], folder: Path) -> None:
    """Pay for tiny jobs, one after the other, and assert that none of the `nodes` exceeds `MAX_SLOPES`."""
    data = save(folder / "digits.npz", 0, 200)
    series = defaultdict[tuple[str, str], list[int]](list)
    for number in range(JOBS):
        assert sponsor.create_job(tiny_job(data, seed=number), wait=True).status().state == "settled"
        for node, figures in _measure_idle(nodes).items():
            print(f"after job {number + 1}, {node.name} holds {figures}", flush=True)
            for name, value in figures.items():
                series[node.name, name].append(value)
    growing = {key: values for key, values in series.items() if slope(values[WARM_UP_JOBS:]) > MAX_SLOPES[key[1]]}
    assert not growing


def _measure_idle(nodes: Sequence[Watched]) -> dict[Watched, dict[str, int]]:
    """Return the least of several measurements, over the time in which nodes clean up and idle threads end."""
    samples = defaultdict[Watched, list[Usage]](list)
    for _ in range(round(1.5 * threads.IDLE_SECONDS)):
        time.sleep(1)
        for node in nodes:
            samples[node].append(node.usage())
    return {node: Usage.least(samples[node])._asdict() | {"tasks": node.tasks(), "disk": node.disk()} for node in nodes}
