"""Single-process training converges in exact arithmetic, as well as in float32."""

import numpy as np
import pytest
import torch

from harness.single_process import train_single
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.spec import TrainingSpec
from tests.support.training.digits import HIDDEN, digits_samples
from tests.support.training.programs import digits_program, mlp


def plain_torch_losses(spec: TrainingSpec, train: Samples) -> list[float]:
    """Train the model of `digits_program` on the job's batches, in float32."""
    module = mlp([64, *HIDDEN, 10], scale=1 / 16)
    optimizer = torch.optim.AdamW(module.parameters(), spec.optimizer.lr, weight_decay=spec.optimizer.weight_decay)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, spec.steps)
    sampler = Sampler(spec.seed, len(train))
    losses = []
    for step in range(spec.steps):
        batch = train.draw(sampler, [(step * spec.global_batch, (step + 1) * spec.global_batch)]).tensors
        loss = torch.nn.functional.cross_entropy(module(torch.tensor(batch["X"])), torch.tensor(batch["y"]).long())
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        schedule.step()
        losses.append(loss.item())
    return losses


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_reaches_target_accuracy_with_900_samples(seed: int) -> None:
    digits = digits_samples()
    indices = np.random.default_rng(seed).permutation(len(digits))
    program = digits_program(seed=seed)
    train = digits.take(indices[:900])
    result = train_single(program, train, digits.take(indices[900:]))
    assert result.test_accuracy >= 0.95
    plain = plain_torch_losses(program.spec, train)
    assert np.mean(result.losses[-20:]) == pytest.approx(np.mean(plain[-20:]), rel=0.01)
