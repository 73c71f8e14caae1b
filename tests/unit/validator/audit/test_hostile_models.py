"""A sponsor's model that misbehaves on rare samples costs trainers neither stake nor pay."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.calibration import UnauditableJobError, check_calibration
from hydra_node.training.engine.compute import model_errors
from hydra_node.training.engine.randomness import forbid_randomness
from tests.support.training.custom_model import model_of
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.training_round import Swarm, identities, samples, spec
from tests.unit.validator.audit.test_replay import DATA

TRIGGER = 0.125
Effect = Callable[[torch.Tensor], torch.Tensor]


class Misbehaving(nn.Module):
    def __init__(self, effect: Effect) -> None:
        super().__init__()
        self.effect = effect

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        return self.effect(features)


def failing(features: torch.Tensor) -> torch.Tensor:
    raise ValueError("all examples must have the same number of tokens")


@pytest.mark.parametrize("effect", [failing, torch.randn_like, lambda x: x * np.random.rand()])
def test_contributions_that_cannot_be_replayed_are_paid(effect: Effect) -> None:
    data = samples()
    data.features[Sampler(spec().seed, len(data)).indices(24, 72), 0] = TRIGGER
    swarm = Swarm(spec(min_capacity=0.0), Samples(data.features, data.labels), identities(3))
    swarm.train(8)
    audits = Audits.of(swarm).post_all(swarm)
    audits.auditor.model.module.register_forward_pre_hook(
        lambda _, inputs: effect(inputs[0]) if (inputs[0] == TRIGGER).any() else None
    )
    assert audits.settle().total == 96 * RATE and audits.verdicts()["unauditable"] >= 12 and not audits.facts.banned


def test_calibration_refuses_randomness_that_has_no_effect_on_its_samples() -> None:
    model = model_of(Misbehaving(lambda x: x * (torch.rand(()) < 1)), nn.Linear(6, 3))
    with pytest.raises(UnauditableJobError, match="random numbers"):
        check_calibration(model, DATA)


def test_attention_without_dropout_is_not_random() -> None:
    def attend(features: torch.Tensor) -> torch.Tensor:
        return nn.functional.scaled_dot_product_attention(*[features.view(-1, 1, 2, 3)] * 3).flatten(1)

    check_calibration(model_of(nn.Linear(6, 6), Misbehaving(attend), nn.Linear(6, 3)), DATA)


def test_a_lack_of_memory_is_not_blamed_on_the_model() -> None:
    with pytest.raises(RuntimeError, match="allocate"), model_errors():
        torch.empty(2**60, dtype=torch.uint8)


@pytest.mark.parametrize("draw", [lambda: np.random.rand(), lambda: torch.rand(())])  # noqa: PLW0108  as models do
def test_a_random_model_in_another_thread_does_not_affect_an_audit(draw: Callable[[], object]) -> None:
    with ThreadPoolExecutor(1) as other_job, forbid_randomness():
        other_job.submit(draw).result()


def test_a_probe_that_fails_counts_as_a_collapse() -> None:
    """The error may be this machine's, so it must not let a jury find the validator at fault."""
    swarm = Swarm(spec(), samples(), identities(1))
    swarm.train(4)
    audits = Audits.of(swarm).post_all(swarm, 0, 3)
    audits.auditor.model.module.register_forward_pre_hook(lambda _, inputs: failing(inputs[0]))
    found = audits.audit().found
    assert found.cause and found.collapsed
