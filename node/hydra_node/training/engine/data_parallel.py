"""One trainer that is several processes, each with a GPU or a host of its own, started by torchrun.

The first one takes part in the swarm. The others know nothing of peers and chain: they compute their parts of its
gradients. Parameters and samples go out to all, the mean gradient comes back, by `torch.distributed` over gloo.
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

FIRST = 0
PATIENCE = timedelta(days=365)
"""A job may be long in coming."""
_END, _MODEL, _GRADIENT = range(3)


@contextlib.contextmanager
def led() -> Iterator[None]:
    """The first process leads for the duration of the `with`; nothing where torchrun started no others."""
    if int(os.environ.get("WORLD_SIZE", "1")) < 2:
        yield
        return
    distributed.init_process_group("gloo", timeout=PATIENCE)
    try:
        yield
    finally:
        _tell(_END)
        distributed.destroy_process_group()


def model_of(spec: TrainingSpec, device: str) -> FlatModel:
    """The spec's model, for the whole team if there is one."""
    return (DataParallelModel if distributed.is_initialized() else FlatModel).of(spec, _own(device))


class DataParallelModel(FlatModel):
    """The first process's model, whose gradients all compute."""

    @classmethod
    def of(cls, spec: TrainingSpec, device: str = "cpu") -> Self:
        """See FlatModel."""
        document = np.frombuffer(spec.canonical_bytes(), np.uint8).copy()
        _tell(_MODEL, len(document))
        distributed.broadcast(torch.from_numpy(document), FIRST)
        return super().of(spec, device)

    def gradient(self, samples: Samples) -> Gradient:
        """See FlatModel."""
        if samples.keys is None:
            return super().gradient(samples)
        _tell(_GRADIENT, len(samples))
        total = _share(self, samples)
        return Gradient(total[:-1], float(total[-1]))


def follow(device: str = "cpu") -> None:
    """What the others do: they compute for the first process until that lets them go."""
    # A signal to all of them is for the first one, which still has a step to finish with this one's help.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    single_threaded()
    distributed.init_process_group("gloo", timeout=PATIENCE)
    model: FlatModel | None = None
    shape: tuple[int, ...] = ()
    while (told := _tell())[0] != _END:
        kind, count = told
        if kind == _MODEL:
            document = torch.empty(count, dtype=torch.uint8)
            distributed.broadcast(document, FIRST)
            spec = parse(document.numpy().tobytes())
            model, shape = FlatModel.of(spec, _own(device)), spec.shape
        elif model is not None:
            features = np.empty((count, *shape), np.float32)
            _share(model, Samples(features, np.empty(count, np.int64), np.empty(count, np.uint64)))
    distributed.destroy_process_group()


def _own(device: str) -> str:
    """On a host with several GPUs each process has its own."""
    return f"cuda:{os.environ['LOCAL_RANK']}" if device == "cuda" and "LOCAL_RANK" in os.environ else device


def _tell(kind: int = _END, count: int = 0) -> tuple[int, int]:
    """What comes next, and how much of it: said by the first process, heard by the others."""
    said = torch.tensor([kind, count])
    distributed.broadcast(said, FIRST)
    return int(said[0]), int(said[1])


def _share(model: FlatModel, samples: Samples) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    """The mean gradient, then the mean loss, over the first process's samples and at its parameters."""
    assert samples.keys is not None
    parameters = model.vector()
    for array in (parameters, samples.features, samples.labels, samples.keys.view(np.int64)):
        distributed.broadcast(torch.from_numpy(array), FIRST)
    model.load(parameters)
    mine = np.array_split(np.arange(len(samples)), distributed.get_world_size())[distributed.get_rank()]
    part = FlatModel.gradient(model, samples.take(mine))
    total = np.append(part.vector, np.float32(part.loss)) * np.float32(len(mine) / max(1, len(samples)))
    distributed.reduce(torch.from_numpy(total), FIRST)
    return total
