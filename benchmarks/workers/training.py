"""One process of `benchmarks.training`. Each input line gives a number of steps to train."""

import sys
import time
from collections.abc import Iterator

import torch
from torch import nn
from torch.utils.data import TensorDataset

import hydra_node
from benchmarks.support.processes import emit
from hydra_node.training.config.model_config import CnnSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.models import factory

BATCH = 256
SAMPLES = 2048


def make() -> tuple[nn.Module, torch.optim.Optimizer, TensorDataset]:
    """Build a small, convolution-bound CNN for 28x28 images, with its optimizer and data."""
    torch.set_num_threads(1)
    family = CnnSpec(family="cnn", channels=(16, 32, 32), depth=2)
    model = factory.build(digits_spec("none", seed=1).model_copy(update={"shape": (28, 28), "model": family}))
    generator = torch.Generator().manual_seed(1)
    images = torch.rand(SAMPLES, 28, 28, generator=generator)
    dataset = TensorDataset(images, torch.randint(0, 10, (SAMPLES,), generator=generator))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3), dataset


def rounds() -> Iterator[int]:
    """Yield each round's step count, and report the round's timing when resumed."""
    for line in sys.stdin:
        started, cpu = time.time(), time.process_time()
        yield int(line)
        emit(started=started, ended=time.time(), cpu=time.process_time() - cpu)


def plain(batch_size: int) -> None:
    """Train with a standard PyTorch loop."""
    model, optimizer, dataset = make()
    order = Sampler(1, SAMPLES)
    done = 0
    emit(address="")
    for steps in rounds():
        for _ in range(steps):
            batch = [dataset[int(index)] for index in order.indices(done * batch_size, (done + 1) * batch_size)]
            images, labels = torch.utils.data.default_collate(batch)
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            optimizer.zero_grad()
            done += 1


def swarm(members: int, bootstrap: list[str]) -> None:
    """Train with `hydra_node.Swarm`."""
    model, optimizer, dataset = make()
    job = hydra_node.SwarmJob(f"bench-{members}", 10**6, BATCH, min_trainers=members, bootstrap=tuple(bootstrap))
    with hydra_node.Swarm.join(job) as member:
        emit(address=member.address)
        turns = rounds()
        until = next(turns)
        for images, labels in member.batches(dataset):
            nn.functional.cross_entropy(model(images), labels).backward()
            member.step(optimizer)
            optimizer.zero_grad()
            if member.steps >= until:
                until += next(turns)


if __name__ == "__main__":
    if sys.argv[1] == "plain":
        plain(BATCH // int(sys.argv[2]))
    else:
        swarm(int(sys.argv[2]), sys.argv[3:])
