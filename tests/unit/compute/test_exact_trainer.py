"""`ExactTrainer` trains like torch, and reproducibly."""

import copy

import pytest
import torch
from torch import nn

import hydra_node
from harness.exact_trainer import ExactTrainer
from hydra_node.compute.spec import AdamWSpec, SgdSpec
from hydra_node.errors import UnsupportedModelError
from tests.support.exact.architectures import TEXT, from_config
from tests.support.exact.comparison import distance, torch_gradient


def loss(model, batch):
    return (model(batch["x"])[:, 0] - batch["x"].sum(1)) ** 2


def problem(dropout=0.0):
    with hydra_node.seeded(0):
        model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Dropout(dropout), nn.Linear(16, 1))
        return model, torch.randn(30, 10, 4)


def test_the_module_follows_torchs_adamw_on_the_mean_of_unequal_micro_batches():
    model, batches = problem()
    twin = copy.deepcopy(model)
    trainer = ExactTrainer.of(model, loss, AdamWSpec(lr=0.01), steps=len(batches))
    optimizer = torch.optim.AdamW(twin.parameters(), lr=0.01, weight_decay=0)
    for x in batches:
        expected = loss(twin, {"x": x}).mean()
        optimizer.zero_grad()
        expected.backward()
        optimizer.step()
        assert trainer.step({"x": x[:3]}, {"x": x[3:]}) == pytest.approx(expected.item(), rel=0.01)
    torch.testing.assert_close(model.state_dict(), twin.state_dict(), atol=0.003, rtol=0)


def test_only_the_seed_changes_the_digest():
    def digest(**options):
        model, batches = problem(dropout=0.5)
        trainer = ExactTrainer.of(model, loss, SgdSpec(lr=0.01), steps=len(batches), **options)
        for x in batches:
            trainer.step({"x": x})
        return trainer.digest()

    assert digest(threads=1) == digest(threads=3) == digest(device="reference") != digest(seed=1)


def trainer_of(model, loss):
    return ExactTrainer.of(model, loss, SgdSpec(lr=0.01), steps=30)


@pytest.mark.parametrize("micro_batch", [1, 5])
def test_a_loss_that_mixes_samples_trains_only_on_undivided_batches(micro_batch):
    model, batches = problem()
    trainer = trainer_of(model, lambda model, batch: loss(model, {"x": batch["x"] - batch["x"].mean(0)}))
    trainer.step({"x": batches[0]})
    before = trainer.digest()
    with pytest.raises(UnsupportedModelError, match="as one batch"):
        trainer.step(*({"x": part} for part in batches[1].split(micro_batch)))
    assert trainer.digest() == before


def test_a_python_value_that_changes_between_steps_is_noticed():
    model, batches = problem()
    divisor = 1
    trainer = trainer_of(model, lambda model, batch: loss(model, batch) / divisor)
    with pytest.raises(UnsupportedModelError, match="as part of the batch"):
        for x in batches:
            trainer.step({"x": x})
            divisor = 1 + trainer.steps_done // 5
    assert trainer.steps_done == 10


def test_untrained_batch_normalization_is_refused():
    model, batches = problem()
    with pytest.raises(UnsupportedModelError, match="untrained"):
        trainer_of(model.insert(1, nn.BatchNorm1d(16)).eval(), loss).step({"x": batches[0]})


def test_frozen_weights_and_batches_may_have_other_precisions():
    model, batches = problem()
    model[0].requires_grad_(False).bfloat16()
    trainer_of(model, loss).step({"x": batches[0].double()})
    assert model[0].weight.dtype is torch.bfloat16


@pytest.mark.slow
def test_hidden_states_are_the_same_layers_for_every_shape():
    def probe(model, batch):
        return model(batch["ids"], output_hidden_states=True).hidden_states[-2][:, 1, 0]

    with hydra_node.seeded(0):
        model = from_config("SequenceClassification", "bert", **TEXT | {"num_hidden_layers": 3}).eval()
    twin = copy.deepcopy(model)
    trainer = trainer_of(model, probe)
    for length in (4, 6, 9):
        batch = {"ids": torch.arange(1, length)[None]}
        twin.load_state_dict(model.state_dict())
        trainer.step(batch)
        assert distance(trainer.gradient, torch_gradient(twin, probe, batch)[1]) < 0.005
    assert len(model(batch["ids"], output_hidden_states=True).hidden_states) == 4
