"""The simulated cluster conforms to the Gymnasium API."""

import gymnasium
import numpy as np
import pytest
from gymnasium.utils.env_checker import check_env

import hydra_node.testing.batching.environment
from hydra_node.testing.batching.environment import HeteroCluster, UnknownScenarioError


def test_passes_gymnasium_env_checker() -> None:
    check_env(
        gymnasium.make("HeteroCluster-v0", scenario="mix", workers=6, batch=384).unwrapped, skip_render_check=True
    )


def test_episode_ends_and_reward_is_relative_to_the_oracle() -> None:
    environment = HeteroCluster("jitter", workers=4, batch=256, steps=30)
    environment.reset(seed=5)
    ended, count = False, 0
    while not ended:
        _, reward, _, ended, info = environment.step(np.zeros((4, 2)))
        assert reward == pytest.approx(-np.log(info["seconds"] / info["best_seconds"]))
        assert reward <= 1e-3
        count += 1
    assert count == 30


def test_an_unknown_scenario_names_the_known_ones() -> None:
    with pytest.raises(UnknownScenarioError, match="periodic"):
        HeteroCluster("luck")


def test_import_registers_the_environment() -> None:
    assert hydra_node.testing.batching.environment.__name__ in str(gymnasium.spec("HeteroCluster-v0").entry_point)
