"""The simulated cluster as a gymnasium environment: `gymnasium.make("HeteroCluster-v0", scenario="mix", workers=8)`.

    import gymnasium
    import hydra_node.testing.batching.environment  # registers it

An action corrects the water-filling shares of one step, which is what the policy network does; the reward is minus the
logarithm of the step's time over that of the best shares there were.
"""

from typing import Any

import gymnasium
import numpy as np

from hydra_node.batching import network
from hydra_node.batching.features import FEATURES, Outlook
from hydra_node.batching.residual import Residual, corrected
from hydra_node.batching.water_filling import Floats, whole_shares
from hydra_node.errors import HydraError
from hydra_node.testing.batching.cluster import SCENARIOS, Cluster

STEPS = 400


class UnknownScenarioError(HydraError):
    """The cluster has no scenario of that name."""


class HeteroCluster(gymnasium.Env[Floats, Floats]):
    """One cluster and one step of training after the other.

    Observations are what the leader knows of each worker, (workers, FEATURES); a worker that is away is all zeros.
    Actions are (workers, 2): the change of the logarithm of a worker's share, and a number above `network.LEAVE_OUT` to
    leave the worker out. All zeros is water-filling.
    """

    def __init__(self, scenario: str = "mix", workers: int = 8, batch: int = 512, steps: int = STEPS) -> None:
        if scenario not in SCENARIOS:
            raise UnknownScenarioError(f"no scenario is called {scenario!r}", expected=f"one of {', '.join(SCENARIOS)}")
        self.observation_space = gymnasium.spaces.Box(-4.0, 4.0, (workers, FEATURES), np.float64)
        self.action_space = gymnasium.spaces.Box(-network.STRONGEST, network.STRONGEST, (workers, 2), np.float64)
        self._scenario, self._workers, self._batch, self._steps = SCENARIOS[scenario], workers, batch, steps

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Floats, dict[str, Any]]:
        """Draws new machines; the first step has been done, with equal shares."""
        super().reset(seed=seed)
        seed = int(self.np_random.integers(2**62)) if seed is None else seed
        self._cluster = Cluster([self._scenario], [seed], self._workers, self._batch)
        self._policy = Residual((1, self._workers), network.zeros())
        self._done = 0
        self._work(np.ones((1, self._workers)))
        return self._outlook.features[0], {}

    def step(self, action: Floats) -> tuple[Floats, float, bool, bool, dict[str, Any]]:
        """Does a step with corrected shares; `info` has its `seconds` and the `best_seconds` that were possible."""
        costs = self._cluster.costs
        best = float(costs.best_seconds(self._batch)[0])
        wishes = corrected(self._outlook, action[None, :, 0], action[None, :, 1])
        seconds = self._work(wishes)
        reward = -float(np.log(seconds / best))
        info = {"seconds": seconds, "best_seconds": best}
        return self._outlook.features[0], reward, False, self._done > self._steps, info

    def _work(self, shares: Floats) -> float:
        """Does a step and looks at what comes after it."""
        whole = whole_shares(self._batch, shares)
        seconds, seen = self._cluster.work(whole)
        self._policy.observe(whole, seen.compute_seconds, seen.overhead_seconds)
        self._outlook: Outlook = self._policy.outlook(self._batch, self._cluster.costs.present)
        self._done += 1
        return float(seconds[0])


gymnasium.register("HeteroCluster-v0", entry_point="hydra_node.testing.batching.environment:HeteroCluster")
