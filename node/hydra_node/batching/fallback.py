"""Fallback to water-filling when the learned policy underperforms."""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray

STEPS = 50  # horizon of the moving average
_MAX_REGRET = 0.01
_MIN_SECONDS = 1e-9
_MAX_LOG_RATIO = 0.5


class Fallback:
    """Compares the learned plan with water-filling, per swarm.

    Measured costs also give the counterfactual step time of the unused plan, so a disabled policy can recover.
    """

    def __init__(self, swarms: tuple[int, ...]) -> None:
        self.regret: FloatArray = np.zeros(swarms)  # moving average of log(learned step time / baseline step time)
        self.active: BoolArray = np.zeros(swarms, dtype=bool)
        self._plans: tuple[IntArray, IntArray] | None = None

    def choose(self, learned: IntArray, baseline: IntArray) -> IntArray:
        self._plans = learned, baseline
        return np.where(self.active[..., None], baseline, learned)

    def update(self, per_sample: FloatArray, overhead: FloatArray) -> None:
        """Score both plans on the measured cost per sample and overhead, in seconds."""
        if self._plans is None:
            return
        learned, baseline = (
            np.maximum(np.where(plan > 0, overhead + per_sample * plan, 0.0).max(axis=-1), _MIN_SECONDS)
            for plan in self._plans
        )
        # Clip to limit the influence of a single outlier.
        ratio = np.clip(np.log(learned / baseline), -_MAX_LOG_RATIO, _MAX_LOG_RATIO)
        self.regret = self.regret + (ratio - self.regret) / STEPS
        self.active = self.regret > np.where(self.active, 0.0, _MAX_REGRET)
