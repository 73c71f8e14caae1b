"""The workers that replay parts of a job beside the verifier's own sandbox, and how many fit on this machine."""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Self

import psutil

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.runner.verification import CertifiedJob, ReplayTask
from hydra_node.system.memory import MEMORY_SHARE

Advance = Callable[[TrainState, ReplayTask], Awaitable[TrainState]]
"""Has a worker replay a task from a state, which stays unchanged. Returns the state reached, or raises HydraError."""
StartWorker = Callable[[], contextlib.AbstractAsyncContextManager[Advance]]
"""Starts a worker, which runs until the context ends. Raises HydraError."""


@dataclass(frozen=True, slots=True)
class ReplayWorker:
    """A job's `model` and training `samples` in a sandbox of their own, on any machine. All methods block."""

    model: Model
    samples: SampleSource

    @classmethod
    def open(cls, sandbox: JobSandbox, ipfs: IpfsClient, spec: TrainingSpec, threads: int = 1) -> Self:
        """Load a job into `sandbox`. Raises like `JobSandbox.open`."""
        return cls(*sandbox.open(ipfs, spec, WorkerOptions(threads=threads)))

    def advance(self, state: TrainState, task: ReplayTask) -> TrainState:
        """Replay a task on a copy of `state`, and return the copy. A worker only stops before a false step."""
        reached = copy.deepcopy(state)
        task.run(self.model, self.samples, reached)
        return reached


@contextlib.asynccontextmanager
async def local_worker(certified: CertifiedJob) -> AsyncIterator[Advance]:
    """Run a worker on this machine, with as many threads as the job's own model has. See `StartWorker`."""
    threads = certified.model.threads
    with JobSandbox() as sandbox:
        worker = await asyncio.to_thread(ReplayWorker.open, sandbox, certified.ipfs, certified.spec, threads)
        yield lambda state, task: asyncio.to_thread(worker.advance, state, task)


def count_fitting(bytes_each: int) -> int:
    """Return how many more workers fit in this machine's free memory, leaving a share to its other programs."""
    return int(MEMORY_SHARE * psutil.virtual_memory().available) // bytes_each
