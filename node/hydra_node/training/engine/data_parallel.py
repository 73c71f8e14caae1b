"""Data parallelism within one trainer, across the ranks started by torchrun (one per GPU or host).

Only rank 0 talks to peers and the chain. It broadcasts parameters and samples and reduces the gradients over gloo.
"""

import contextlib
import os
import signal
from collections.abc import Iterator
from datetime import timedelta
from typing import Self

import numpy as np
import torch
from torch import distributed

from hydra_node.training.config.spec import TrainingSpec, parse
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, Gradient, single_threaded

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


def build_model(spec: TrainingSpec, device: str) -> FlatModel:
    """Build the spec's model, data-parallel if a process group is initialized."""
    return (DataParallelModel if distributed.is_initialized() else FlatModel).of(spec, _local_device(device))


class DataParallelModel(FlatModel):
    """Rank 0's model, which shards gradient computation across all ranks."""

    @classmethod
    def of(cls, spec: TrainingSpec, device: str = "cpu") -> Self:
        document = np.frombuffer(spec.canonical_bytes(), np.uint8).copy()
        _broadcast_command(_MODEL, len(document))
        distributed.broadcast(torch.from_numpy(document), ROOT_RANK)
        return super().of(spec, device)

    def gradient(self, samples: Samples) -> Gradient:
        if samples.keys is None:
            return super().gradient(samples)
        _broadcast_command(_GRADIENT, len(samples))
        total = _reduce_gradient(self, samples)
        return Gradient(total[:-1], float(total[-1]))


def run_worker(device: str = "cpu") -> None:
    """Compute gradient shards on a nonzero rank until rank 0 sends the stop command."""
    # Only rank 0 handles signals: it needs the workers to finish its current step.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    single_threaded()
    distributed.init_process_group("gloo", timeout=TIMEOUT)
    model: FlatModel | None = None
    shape: tuple[int, ...] = ()
    while (command := _broadcast_command())[0] != _STOP:
        kind, count = command
        if kind == _MODEL:
            document = torch.empty(count, dtype=torch.uint8)
            distributed.broadcast(document, ROOT_RANK)
            spec = parse(document.numpy().tobytes())
            model, shape = FlatModel.of(spec, _local_device(device)), spec.shape
        elif model is not None:
            features = np.empty((count, *shape), np.float32)
            _reduce_gradient(model, Samples(features, np.empty(count, np.int64), np.empty(count, np.uint64)))
    distributed.destroy_process_group()


def _local_device(device: str) -> str:
    return f"cuda:{os.environ['LOCAL_RANK']}" if device == "cuda" and "LOCAL_RANK" in os.environ else device


def _broadcast_command(kind: int = _STOP, count: int = 0) -> tuple[int, int]:
    """Broadcast the next command and its payload size from rank 0."""
    command = torch.tensor([kind, count])
    distributed.broadcast(command, ROOT_RANK)
    return int(command[0]), int(command[1])


def _reduce_gradient(model: FlatModel, samples: Samples) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    """Compute this rank's shard and reduce. On rank 0, return the mean gradient with the mean loss appended."""
    assert samples.keys is not None
    parameters = model.vector()
    for array in (parameters, samples.features, samples.labels, samples.keys.view(np.int64)):
        distributed.broadcast(torch.from_numpy(array), ROOT_RANK)
    model.load(parameters)
    shard = np.array_split(np.arange(len(samples)), distributed.get_world_size())[distributed.get_rank()]
    part = FlatModel.gradient(model, samples.take(shard))
    total = np.append(part.vector, np.float32(part.loss)) * np.float32(len(shard) / max(1, len(samples)))
    distributed.reduce(torch.from_numpy(total), ROOT_RANK)
    return total
