"""What this machine can do for a job: how many samples fit into its memory, how many it computes in a second."""

import time
from typing import NamedTuple

import psutil
import torch

from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import data_parallel
from hydra_node.training.engine.compute import CHUNK, FlatModel, single_threaded

MEASURE_SECONDS = 0.5
VECTORS = 6
"""Vectors as long as the model that a step holds at once: optimizer, contribution, shards, result."""


class InsufficientMemoryError(HydraError):
    """The model and one sample do not fit into the memory that was allowed."""


class Speed(NamedTuple):
    """Samples a second at a batch of `chunk`, which are as many as fit into the memory at once."""

    samples_per_s: float
    chunk: int


def model_within(spec: TrainingSpec, samples: Samples, device: str, memory_limit: int | None) -> FlatModel:
    """The spec's model, taking so many samples at once that this process stays within `memory_limit` bytes.

    More samples than that add up their gradients. Raises InsufficientMemoryError, and what `FlatModel.of` raises.
    """
    model = data_parallel.model_of(spec, device)
    if memory_limit is not None:
        few = samples.drawn_first(spec, min(2, len(samples)))
        spare = memory_limit - psutil.Process().memory_info().rss - VECTORS * 4 * model.size
        # Each number kept for the way back is once more there as a gradient.
        model.chunk = min(CHUNK, spare // max(1, 2 * saved_bytes(model, few) // len(few)))
        if model.chunk < 1:
            raise InsufficientMemoryError(
                f"the model of {model.size:,} parameters does not fit into {memory_limit / 1e6:.0f} MB",
                expected=f"{-spare / 1e6 + 1:.0f} MB more",
                remedy="raise --memory-limit or train a smaller job",
            )
    return model


def saved_bytes(model: FlatModel, samples: Samples) -> int:
    """How many bytes the way forward over `samples` keeps for the way back, the parameters not counted."""
    parameters = {parameter.untyped_storage().data_ptr() for parameter in model.module.parameters()}
    kept: dict[int, int] = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in parameters:
            kept[storage.data_ptr()] = storage.nbytes()
        return tensor

    model.module.train()
    with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
        model.losses(samples, 0)
    return sum(kept.values())


def measure(model: FlatModel, spec: TrainingSpec, samples: Samples) -> Speed:
    """Computes gradients for about half a second, on one thread as in training, with batches twice as large each time.

    Blocking.
    """
    single_threaded()
    model.gradient(samples.drawn_first(spec, 1))  # the first one waits for what torch prepares, and tells nothing
    count, busy = 1, 0.0
    while True:
        batch = samples.drawn_first(spec, count)
        started = time.perf_counter()
        model.gradient(batch)
        busy = time.perf_counter() - started
        if busy >= MEASURE_SECONDS / 2 or count >= min(len(samples), spec.global_batch):
            return Speed(count / max(busy, 1e-9), model.chunk)
        count = min(2 * count, len(samples), spec.global_batch)
