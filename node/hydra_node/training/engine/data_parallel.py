"""Data parallelism within one trainer, across the ranks started by torchrun (one per GPU or host).

Only rank 0 talks to peers and the chain. It broadcasts parameters and samples and reduces the gradients over gloo.
"""

import contextlib
import io
import os
import signal
from collections.abc import Iterator
from datetime import timedelta
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import distributed

from hydra_node.training.config.spec import parse
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, Gradient, single_threaded
from hydra_node.training.tasks.base import Task
from hydra_node.training.tasks.registry import load_task

ROOT_RANK = 0
TIMEOUT = timedelta(days=365)  # workers may idle indefinitely while rank 0 waits for a job
_STOP, _MODEL, _GRADIENT = range(3)


@contextlib.contextmanager
def process_group() -> Iterator[None]:
    """Open the process group on rank 0 and stop the workers on exit. Does nothing with a world size of 1."""
    if int(os.environ.get("WORLD_SIZE", "1")) < 2:
        yield
        return
    distributed.init_process_group("gloo", timeout=TIMEOUT)
    try:
        yield
    finally:
        _broadcast_command(_STOP)
        distributed.destroy_process_group()


def build_model(task: Task, device: str) -> FlatModel:
    """Build a task's model, data-parallel if a process group is initialized."""
    return (DataParallelModel if distributed.is_initialized() else FlatModel).of(task, _local_device(device))


class DataParallelModel(FlatModel):
    """Rank 0's model, which shards gradient computation across all ranks."""

    @classmethod
    def of(cls, task: Task, device: str = "cpu", *, dtype: torch.dtype = torch.float32) -> Self:
        # Build first, so that an invalid job fails here and not in the workers.
        model = super().of(task, device, dtype=dtype)
        files = [part for name, file in task.files.items() for part in (name.encode(), file.read_bytes())]
        _broadcast_command(_MODEL, len(task.files))
        for part in (task.spec.canonical_bytes(), *files):
            _broadcast_bytes(part)
        return model

    def gradient(self, samples: Samples) -> Gradient:
        if samples.keys is None:
            return super().gradient(samples)
        _broadcast_command(_GRADIENT, self.micro_batch_size)
        for array in (samples.features, samples.labels, samples.keys):
            np.save(buffer := io.BytesIO(), array)
            _broadcast_bytes(buffer.getvalue())
        total = _reduce_gradient(self, samples)
        return Gradient(total[:-1], float(total[-1]))


class _ReceivedFile(NamedTuple):
    name: str
    data: bytes

    def read_bytes(self) -> bytes:
        return self.data


def run_worker(device: str = "cpu") -> None:
    """Compute gradient shards on a nonzero rank until rank 0 sends the stop command."""
    # Only rank 0 handles signals: it needs the workers to finish its current step.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    single_threaded()
    distributed.init_process_group("gloo", timeout=TIMEOUT)
    model: FlatModel | None = None
    while (command := _broadcast_command())[0] != _STOP:
        kind, count = command
        if kind == _MODEL:
            spec = parse(_broadcast_bytes())
            files = [_ReceivedFile(_broadcast_bytes().decode(), _broadcast_bytes()) for _ in range(count)]
            model = FlatModel.of(load_task(spec, files), _local_device(device))
        elif model is not None:
            model.micro_batch_size = count
            _reduce_gradient(model, Samples(*(np.load(io.BytesIO(_broadcast_bytes())) for _ in range(3))))
    distributed.destroy_process_group()


def _local_device(device: str) -> str:
    return f"cuda:{os.environ['LOCAL_RANK']}" if device == "cuda" and "LOCAL_RANK" in os.environ else device


def _broadcast_command(kind: int = _STOP, count: int = 0) -> tuple[int, int]:
    """Broadcast the next command and its argument from rank 0."""
    command = torch.tensor([kind, count])
    distributed.broadcast(command, ROOT_RANK)
    return int(command[0]), int(command[1])


def _broadcast_bytes(data: bytes = b"") -> bytes:
    """Return rank 0's `data` on every rank."""
    buffer = np.empty(_broadcast_command(count=len(data))[1], np.uint8)
    buffer[: len(data)] = np.frombuffer(data, np.uint8)
    distributed.broadcast(torch.from_numpy(buffer), ROOT_RANK)
    return buffer.tobytes()


def _reduce_gradient(model: FlatModel, samples: Samples) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    """Compute this rank's shard and reduce. On rank 0, return the mean gradient with the mean loss appended."""
    parameters = model.vector()
    distributed.broadcast(torch.from_numpy(parameters), ROOT_RANK)
    model.load(parameters)
    shard = np.array_split(np.arange(len(samples)), distributed.get_world_size())[distributed.get_rank()]
    part = FlatModel.gradient(model, samples.take(shard))
    total = np.append(part.vector, np.float32(part.loss)) * np.float32(len(shard) / max(1, len(samples)))
    distributed.reduce(torch.from_numpy(total), ROOT_RANK)
    return total
