"""The small networks that train from scratch."""

import pytest
import torch

from hydra_node.compute.exact.seeding import seeded
from hydra_node.models.builtin import build, network_loss
from hydra_node.models.hyperparameters import FROM_SCRATCH
from hydra_node.models.recipe import SmallModel


@pytest.mark.parametrize("seed", range(8))
def test_a_short_job_learns_an_easy_table_from_any_seed(seed: int) -> None:
    labels = torch.arange(64) % 2
    noise = torch.randn(64, 2, generator=torch.Generator().manual_seed(0))
    batch = {"input": 2.0 * labels[:, None] - 1 + 0.2 * noise, "label": labels}
    with seeded(seed):
        module = build(SmallModel.MLP, (2,), 2)
    optimizer = torch.optim.AdamW(module.parameters(), FROM_SCRATCH.lr / 2)  # the mean of the linear schedule
    for _ in range(20):
        optimizer.zero_grad()
        network_loss(module, batch)["loss"].mean().backward()
        optimizer.step()
    assert network_loss(module, batch)["correct"].float().mean() > 0.95
