"""The part of a compute time that does not shrink with the batch.

A worker with a small batch looks slow per sample if much of its time is such a fixed cost. Its estimate tells how much
of that appearance can be believed.
"""

import numpy as np

from hydra_node.batching.arrays import FloatArray, IntArray, WorkerIndexed, quantile

_CANDIDATES = np.geomspace(0.1, 1e6, 48)[:, None]  # fixed costs, in samples
_MARGIN = 7.0  # the excess loss at which a candidate is ruled out
_NOISE = 0.15  # of the log ratio of two compute times
_DECAY = 0.995


class FixedCost(WorkerIndexed):
    """Learns how the compute time follows the batch size, assuming that time ~ fixed cost + samples."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._loss = np.zeros((*shape[:-1], len(_CANDIDATES), shape[-1]))
        self._samples = np.zeros(shape, dtype=np.int64)
        self._compute = np.full(shape, np.nan)

    def observe(self, samples: IntArray, compute: FloatArray) -> None:
        """Score each candidate by how well it predicts the change since the previous step.

        Args:
            samples: Local batch sizes.
            compute: Seconds spent on them; NaN for an idle worker.
        """
        growth = np.log(compute / self._compute)[..., None, :]
        predicted = np.log((_CANDIDATES + samples[..., None, :]) / (_CANDIDATES + self._samples[..., None, :]))
        residual = growth - predicted
        # What all workers have in common, such as their warm-up, says nothing about the batch sizes.
        residual -= quantile(residual[..., None], 0.5)[..., 0]
        # Under the Cauchy loss, a pause counts against all candidates almost alike.
        loss = np.log1p((residual / _NOISE) ** 2)
        self._loss = _DECAY * self._loss + np.nan_to_num(loss)
        self._samples = samples
        self._compute = compute

    def estimates(self) -> tuple[FloatArray, FloatArray]:
        """Return the fixed cost that fits the swarm's times best, and the largest that they allow.

        Both are in samples and have the shape (..., 1). Without evidence, they are the extreme candidates.
        """
        loss = self._loss.sum(axis=-1, keepdims=True)
        fits = loss <= loss.min(axis=-2, keepdims=True) + _MARGIN
        return _CANDIDATES[loss.argmin(axis=-2), 0], np.where(fits, _CANDIDATES, 0.0).max(axis=-2)


def log_cost_at(share: FloatArray, fixed: FloatArray, samples: FloatArray, compute: FloatArray) -> FloatArray:
    """Convert the `compute` seconds of batches of `samples` to the log seconds per sample of a batch of `share`.

    `fixed` is the fixed cost in samples. The arguments are broadcast against each other.
    """
    seconds = compute * (fixed + share) / (fixed + samples)
    log_cost: FloatArray = np.log(seconds / share)
    return log_cost
