"""Initial weights keep their distribution and depend only on the seed."""

import pytest
import torch
from torch import nn

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.seeding import seeded

COUNT = 100_000
DRAWS = {
    "uniform_": lambda: torch.empty(COUNT).uniform_(-1, 3),
    "normal_": lambda: torch.empty(COUNT).normal_(std=2),
    "rand": lambda: torch.rand(COUNT),
    "randn": lambda: torch.randn(COUNT),
    "normal": lambda: torch.normal(1.0, 3.0, (COUNT,)),
    "normal of tensors": lambda: torch.normal(torch.full((COUNT,), 2.0)),
    "normal into a tensor": lambda: torch.normal(torch.ones(COUNT), 3.0, out=torch.empty(COUNT)),
    "truncated": lambda: nn.init.trunc_normal_(torch.empty(COUNT), a=-1, b=2),
    "linear": lambda: nn.Linear(4, COUNT).weight.detach().flatten(),
}


@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
def test_a_distribution_is_that_of_torch(draw):
    with seeded(0):
        drawn = draw()
    with torch.random.fork_rng():
        torch.manual_seed(0)
        expected = draw()
    quantiles = torch.tensor([0.02, 0.25, 0.5, 0.75, 0.98])
    tolerance = 0.05 * float(expected.std())
    torch.testing.assert_close(drawn.quantile(quantiles), expected.quantile(quantiles), atol=tolerance, rtol=0)


def test_the_weights_are_the_same_on_every_machine():
    before = torch.get_rng_state()
    with seeded(7):
        frequencies = 1 / 10_000 ** (torch.arange(0, 64, 2) / 64)
        tensors = [nn.Linear(5, 7).weight.detach().flatten(), torch.randn(1000), frequencies]
    assert self_test.digest(torch.cat(tensors).numpy())[:16] == "3efb089b9431816e"
    assert torch.equal(torch.get_rng_state(), before)
