"""One member of the soak test, given an optional bootstrap address. It trains until killed."""

import asyncio
import gc
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import hydra_node
from harness.processes import emit

MAX_STEPS = 100_000_000
PERIOD = 100
"""Steps between two reports."""


def tasks() -> int:
    """Count the unfinished tasks of all event loops in this process."""
    return sum(type(each) is asyncio.Task and not each.done() for each in gc.get_objects())


def main(*bootstrap: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    features = torch.randn(1000, 8)
    data = TensorDataset(features, (features.sum(dim=1) > 0).long())
    model = nn.Linear(8, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    job = hydra_node.SwarmJob("soak", MAX_STEPS, global_batch=24, bootstrap=bootstrap)
    with hydra_node.Swarm.join(job) as swarm:
        emit(address=swarm.address)
        for given, wanted in swarm.batches(data):
            nn.functional.cross_entropy(model(given), wanted).backward()
            swarm.step(optimizer)
            optimizer.zero_grad()
            if swarm.steps % PERIOD == 0:
                emit(step=swarm.steps, tasks=tasks())


if __name__ == "__main__":
    main(*sys.argv[1:])
