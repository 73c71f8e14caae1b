"""Estimate how much computation the gradients of a model need (decision 0081). Imports torch."""

import contextlib
import hashlib
import math
from dataclasses import replace

import numpy as np
import torch

from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.jobs.planning.estimate import PROBE_SAMPLES
from hydra_node.training.config.spec import MAX_TOLERANCE
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import IGNORE_INDEX, InvalidSamplesError, Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel, ModelFailedError, model_errors
from hydra_node.training.engine.randomness import forbid_randomness
from hydra_node.training.engine.verification import PERTURBATION, REJECT_MARGIN, probe

BLOCK_ROWS, SKETCH_COLUMNS = 32, 48
MAX_NOISE = 0.04  # with more noise, the capacity of honest models would fluctuate too much
OVERHEAD = 4096  # the fixed cost of a gradient, in parameters, which exempts tiny models
MAX_PROBES = 6  # on small batches, probes of one state can differ by a factor of three


def margin(model: FlatModel, samples: SampleSource, seed: bytes, floor: float) -> float:
    """Return the bits by which the capacity exceeds `floor`. Negative only if MAX_PROBES probes are all below it.

    A probe on which the model fails counts as below, since that may be due to its state. NaN if all are invalid.
    """
    margins = []
    for number in range(MAX_PROBES):
        try:
            with model_errors():
                margins.append(measure(model, samples, seed + bytes(number)) - floor)
        except ModelFailedError:
            margins.append(-math.inf)
        if margins[-1] >= 0:
            break
    return max((each for each in margins if not math.isnan(each)), default=math.nan)


def measure(model: FlatModel, samples: SampleSource, seed: bytes) -> float:
    """Return the capacity: log2 of the number of parameters whose gradients are independent and not negligible.

    The probe batch has random labels, so that a converged model keeps its capacity. NaN if its samples are invalid.
    """
    spec = model.task.spec
    if (batch := _probe_batch(model, samples, seed, 0)) is None:
        return math.nan
    with forbid_randomness():
        model.backward(batch)
    gradients = [each.grad for each in model.trainable.values() if each.grad is not None]
    norm = math.hypot(*(float(each.norm()) for each in gradients))
    noise = min(spec.tolerance.reject, MAX_NOISE) * norm / math.sqrt(model.size)
    matrices = [each.flatten(1) for each in gradients if each.dim() > 1 and 0 < norm < math.inf]
    return math.log2(OVERHEAD + sum(_rank(each, noise, seed) * _rank(each.T, noise, seed) for each in matrices))


def is_ill_conditioned(model: FlatModel, samples: SampleSource, seed: bytes, size: int) -> bool:
    """Return whether the model has become so sensitive to rounding that calibration would refuse it.

    The thresholds would then admit almost any vector. This must hold for MAX_PROBES batches of at least `size` samples.
    """
    spec = model.task.spec
    for each in (seed + bytes(number) for number in range(MAX_PROBES)):
        if (batch := _probe_batch(model, samples, each, size)) is None:
            continue
        with contextlib.suppress(ModelFailedError), model_errors(), forbid_randomness():  # as in `margin`
            changes = probe(model, batch, model.gradient(batch).vector, each, PERTURBATION)
            if spec.tolerance.reject + REJECT_MARGIN * max(next(changes), next(changes)) <= MAX_TOLERANCE:
                return False
    return True


def _probe_batch(model: FlatModel, samples: SampleSource, seed: bytes, size: int) -> Samples | None:
    """Draw at least `size` samples and give them random labels. Returns None if they are invalid."""
    spec = model.task.spec
    order = Sampler(int.from_bytes(hashlib.sha256(seed).digest()[:7]), len(samples))
    try:
        batch = samples.draw(order, [(0, min(spec.global_batch, max(size, PROBE_SAMPLES)))])
    except (InvalidSamplesError, *INVALID_DATA):
        return None
    labels = (order.keys(0, batch.labels.size) % np.uint64(spec.classes)).astype(np.int64).reshape(batch.labels.shape)
    return replace(batch, labels=np.where(batch.labels == IGNORE_INDEX, IGNORE_INDEX, labels))


def _rank(matrix: torch.Tensor, noise: float, seed: bytes) -> float:
    """Sum the effective ranks of blocks of similar rows. Unlike the rank, this is not limited by the batch size."""
    size = matrix.shape[1] * SKETCH_COLUMNS
    projection = torch.tensor(np.frombuffer(hashlib.shake_128(seed).digest(size), np.int8)).to(matrix) + 0.5
    sketch = (matrix @ projection.view(-1, SKETCH_COLUMNS)).cpu().double() / (noise * float(projection.norm()))
    sketch = sketch[(sketch[:, 0].abs() / sketch.norm(dim=1)).argsort(stable=True)]  # parallel rows become neighbors
    blocks = torch.nn.functional.pad(sketch, (0, 0, 0, -len(sketch) % BLOCK_ROWS)).view(-1, BLOCK_ROWS, SKETCH_COLUMNS)
    power = torch.linalg.svdvals(blocks).square()
    return float((power / (1 + power)).sum())
