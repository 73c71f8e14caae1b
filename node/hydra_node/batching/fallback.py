"""Falls back to water-filling when the learned policy does worse."""

import numpy as np

from hydra_node.batching.water_filling import Floats, Truths, Whole

STEPS = 50
"""The comparison looks back over about so many steps."""

_TOO_SLOW = 0.01
_SHORTEST = 1e-9
_MOST = 0.5


class Guard:
    """Compares two plans for the same steps, for each of many swarms.

    Whichever plan was followed, what the workers measured tells how long the other would have taken, so a policy that
    was dropped can show that it is better again.
    """

    def __init__(self, swarms: tuple[int, ...]) -> None:
        self.loss: Floats = np.zeros(swarms)
        """How much longer steps take with the learned plan: the mean of the logarithm of the ratio."""
        self.fallen: Truths = np.zeros(swarms, dtype=bool)
        self._plans: tuple[Whole, Whole] | None = None

    def choose(self, learned: Whole, plain: Whole) -> Whole:
        """The plan to follow."""
        self._plans = learned, plain
        return np.where(self.fallen[..., None], plain, learned)

    def judge(self, per_sample: Floats, overhead: Floats) -> None:
        """Takes what the step cost each worker, in seconds per sample and seconds."""
        if self._plans is None:
            return
        learned, plain = (
            np.maximum(np.where(plan > 0, overhead + per_sample * plan, 0.0).max(axis=-1), _SHORTEST)
            for plan in self._plans
        )
        # One absurd report must not decide about the policy.
        ratio = np.clip(np.log(learned / plain), -_MOST, _MOST)
        self.loss = self.loss + (ratio - self.loss) / STEPS
        self.fallen = self.loss > np.where(self.fallen, 0.0, _TOO_SLOW)
