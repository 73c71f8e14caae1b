"""The bound on false reports: a worker gets more than an equal share only if the leader has seen it be that fast."""

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed
from hydra_node.batching.estimator import History

_TOLERANCE = 1.25  # times the proven speed, so that an honest worker's share can grow
_PROOF_STEPS = 8


class ProvenSpeed(WorkerIndexed):
    """How many samples each worker has delivered in how many seconds, by the leader's clock."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._samples = History(shape)
        self._seconds = History(shape)

    def observe(self, samples: IntArray, seconds: FloatArray) -> None:
        """Note a step's local batches, padding included, and their times. A batch without a time proves no speed."""
        seconds = np.where(seconds > 0, seconds, np.inf)
        self._samples.append(np.where(samples > 0, samples, np.nan))
        self._seconds.append(np.where(samples > 0, seconds, np.nan))

    def justified(self, sizes: IntArray, has_room: BoolArray) -> FloatArray:
        """Return the most samples that each worker's speed justifies, compared with those who could take them instead.

        Args:
            sizes: The local batches that the policy has chosen.
            has_room: Mask of the workers that could take more.
        """
        # Uploads do not count, because the leader cannot time them: a false report would prove a false speed.
        speeds = np.nan_to_num(self._samples.values[:_PROOF_STEPS] / self._seconds.values[:_PROOF_STEPS])
        # A worker's best step counts against the others' latest. So a pause does not cost it its share, and it can
        # take over at once from one that has slowed down.
        own = _TOLERANCE * speeds.max(axis=0)
        rivals = _sum_of_others(has_room * speeds[0])
        contested = sizes + _sum_of_others(np.where(has_room, sizes, 0.0))
        samples: FloatArray = contested * np.divide(own, own + rivals, out=np.ones(self.shape), where=rivals > 0)
        return samples


def _sum_of_others(values: FloatArray) -> FloatArray:
    others: FloatArray = values.sum(axis=-1, keepdims=True) - values
    return others
