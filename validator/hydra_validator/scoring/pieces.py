"""Encoding of items in parallel, on all cores or on a Ray cluster. Each row is the same wherever it is computed."""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from joblib import Parallel, delayed, parallel_config

from hydra_node.datasets.items import Item
from hydra_node.system import ray_cluster

PIECE = 1024  # items
Result = TypeVar("Result")
_threads: ContextVar[ThreadPoolExecutor | None] = ContextVar("threads", default=None)


def map_pieces(compute: Callable[[Sequence[Item]], Result], items: Sequence[Item]) -> list[Result]:
    """Return the results of `compute` for consecutive pieces of the items, on the backend that `using` has chosen."""
    if len(items) <= PIECE:
        return [compute(items)]
    pieces = [items[start : start + PIECE] for start in range(0, len(items), PIECE)]
    threads = _threads.get()
    if threads is not None:
        return list(threads.map(compute, pieces))
    return list(Parallel()(map(delayed(compute), pieces)))


@contextmanager
def using(cluster: str = "") -> Iterator[None]:
    """Return a context in which `map_pieces` runs on all cores, or on the Ray cluster at an address.

    "auto" is the cluster that this machine is part of. Raises HydraError.
    """
    if cluster:
        ray_cluster.connect(cluster)
        from ray.util.joblib import register_ray

        register_ray()
        with parallel_config(backend="ray"):
            yield
        return
    # Not joblib's threads: their pool needs a semaphore in /dev/shm, which a sandbox cannot create.
    with ThreadPoolExecutor(os.cpu_count(), "scoring") as threads:
        token = _threads.set(threads)
        try:
            yield
        finally:
            _threads.reset(token)
