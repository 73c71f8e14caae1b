"""Profiling of a job on this machine: maximum micro-batch size and throughput."""

import time
from typing import NamedTuple

import psutil
import torch

from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import data_parallel
from hydra_node.training.engine.compute import MAX_MICRO_BATCH_SIZE, FlatModel, single_threaded

MEASURE_SECONDS = 0.5
VECTORS = 6  # model-sized buffers alive during a step: optimizer state, contribution, shards, result


class InsufficientMemoryError(HydraError):
    """The model and a single sample exceed the memory limit."""


class Profile(NamedTuple):
    """Measured throughput and the largest micro-batch size that fits in memory."""

    samples_per_s: float
    micro_batch_size: int


def build_model_within_memory(spec: TrainingSpec, samples: Samples, device: str, memory_limit: int | None) -> FlatModel:
    """Build the spec's model with a micro-batch size that keeps this process within `memory_limit` bytes."""
    model = data_parallel.build_model(spec, device)
    if memory_limit is not None:
        probe = samples.draw_first(spec, min(2, len(samples)))
        headroom = memory_limit - psutil.Process().memory_info().rss - VECTORS * 4 * model.size
        # Each saved activation also needs a gradient of the same size.
        model.micro_batch_size = min(
            MAX_MICRO_BATCH_SIZE, headroom // max(1, 2 * activation_bytes(model, probe) // len(probe))
        )
        if model.micro_batch_size < 1:
            raise InsufficientMemoryError(
                f"a model with {model.size:,} parameters does not fit into {memory_limit / 1e6:.0f} MB",
                expected=f"{-headroom / 1e6 + 1:.0f} MB more",
                remedy="raise --memory-limit or train a smaller job",
            )
    return model


def activation_bytes(model: FlatModel, samples: Samples) -> int:
    """Return the activation memory saved for the backward pass, in bytes, excluding parameters."""
    parameters = {parameter.untyped_storage().data_ptr() for parameter in model.module.parameters()}
    saved: dict[int, int] = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in parameters:
            saved[storage.data_ptr()] = storage.nbytes()
        return tensor

    model.module.train()
    with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
        model.losses(samples, 0)
    return sum(saved.values())


def measure(model: FlatModel, spec: TrainingSpec, samples: Samples) -> Profile:
    """Measure single-threaded throughput with doubling batch sizes. Blocks for about half a second."""
    single_threaded()
    model.gradient(samples.draw_first(spec, 1))  # warmup: the first call includes torch's lazy initialization
    count, busy = 1, 0.0
    while True:
        batch = samples.draw_first(spec, count)
        started = time.perf_counter()
        model.gradient(batch)
        busy = time.perf_counter() - started
        if busy >= MEASURE_SECONDS / 2 or count >= min(len(samples), spec.global_batch):
            return Profile(count / max(busy, 1e-9), model.micro_batch_size)
        count = min(2 * count, len(samples), spec.global_batch)
