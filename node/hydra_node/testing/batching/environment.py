"""The simulated cluster as a gymnasium environment: `gymnasium.make("HeteroCluster-v0", scenario="mix", workers=8)`.

    import gymnasium
    import hydra_node.testing.batching.environment  # registers it

An action is a correction to one step's water-filling batch sizes, like the policy network's output. The reward is
-log(step time / oracle step time).
"""

from typing import Any

import gymnasium
import numpy as np

from hydra_node.batching import policy_network
from hydra_node.batching.features import FEATURES, Observation
from hydra_node.batching.residual import Residual, apply_corrections
from hydra_node.batching.water_filling import FloatArray, round_sizes
from hydra_node.errors import HydraError
from hydra_node.testing.batching.cluster import SCENARIOS, Cluster

STEPS = 400


class UnknownScenarioError(HydraError):
    """No scenario has the given name."""


class HeteroCluster(gymnasium.Env[FloatArray, FloatArray]):
    """An environment in which each transition is one training step of a simulated cluster.

    Observations have shape (workers, FEATURES), with zeros for absent workers. Actions have shape (workers, 2): a log
    batch size correction and an exclusion score (see `policy_network`). The zero action is water-filling.
    """

    def __init__(self, scenario: str = "mix", workers: int = 8, batch: int = 512, steps: int = STEPS) -> None:
        if scenario not in SCENARIOS:
            raise UnknownScenarioError(f"unknown scenario {scenario!r}", expected=f"one of {', '.join(SCENARIOS)}")
        self.observation_space = gymnasium.spaces.Box(-4.0, 4.0, (workers, FEATURES), np.float64)
        self.action_space = gymnasium.spaces.Box(
            -policy_network.MAX_CORRECTION, policy_network.MAX_CORRECTION, (workers, 2), np.float64
        )
        self._scenario, self._workers, self._batch, self._steps = SCENARIOS[scenario], workers, batch, steps

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[FloatArray, dict[str, Any]]:
        """Sample a new cluster and run one warm-up step with equal local batches."""
        super().reset(seed=seed)
        seed = int(self.np_random.integers(2**62)) if seed is None else seed
        self._cluster = Cluster([self._scenario], [seed], self._workers, self._batch)
        self._policy = Residual((1, self._workers), policy_network.zeros())
        self._done = 0
        self._simulate(np.ones((1, self._workers)))
        return self._observation.features[0], {}

    def step(self, action: FloatArray) -> tuple[FloatArray, float, bool, bool, dict[str, Any]]:
        """Run one step; `info` holds its `seconds` and the oracle's `best_seconds`."""
        costs = self._cluster.costs
        best = float(costs.best_seconds(self._batch)[0])
        targets = apply_corrections(self._observation, action[None, :, 0], action[None, :, 1])
        seconds = self._simulate(targets)
        reward = -float(np.log(seconds / best))
        info = {"seconds": seconds, "best_seconds": best}
        return self._observation.features[0], reward, False, self._done > self._steps, info

    def _simulate(self, sizes: FloatArray) -> float:
        rounded = round_sizes(self._batch, sizes)
        seconds, seen = self._cluster.step(rounded)
        self._policy.observe(rounded, seen.compute, seen.overhead, seen.send)
        self._observation: Observation = self._policy.observation(self._batch, self._cluster.costs.present)
        self._done += 1
        return float(seconds[0])


gymnasium.register("HeteroCluster-v0", entry_point="hydra_node.testing.batching.environment:HeteroCluster")
