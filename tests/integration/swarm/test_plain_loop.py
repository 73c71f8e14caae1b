"""`hydra_node.Swarm` matches plain PyTorch training and keeps all replicas identical."""

import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hydra_node
from hydra_node.compute.data.sampler import Sampler
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.swarm.errors import CallOrderError
from tests.support.training.positions import trained_positions

GENERATOR = torch.Generator().manual_seed(5)
FEATURES = torch.rand(300, 12, generator=GENERATOR)
LABELS = (FEATURES.sum(1) > 6).long()
DATASET = TensorDataset(FEATURES, LABELS)

Optimizer = Callable[[nn.Module], torch.optim.Optimizer]


def make_model(seed: int = 0) -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 2))


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-2)


def nesterov(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=1e-2, momentum=0.9, nesterov=True, weight_decay=1e-3)


def halving(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
    return torch.optim.lr_scheduler.StepLR(optimizer, step_size=10, gamma=0.5)


def train(swarm: hydra_node.Swarm, model: nn.Module, make_optimizer: Optimizer = adamw, **options: Any) -> None:
    optimizer = make_optimizer(model)
    scheduler = halving(optimizer)
    for features, labels in swarm.batches(DATASET, **options):
        loss = nn.functional.cross_entropy(model(features), labels)
        loss.backward()  # type: ignore[no-untyped-call]  # torch's own
        swarm.step(optimizer, scheduler)
        optimizer.zero_grad()


def values(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


@pytest.mark.parametrize("make_optimizer", [adamw, nesterov])
def test_single_member_matches_plain_torch(make_optimizer: Optimizer) -> None:
    job = hydra_node.SwarmJob("alone", steps=25, global_batch=40, seed=3)
    model = make_model()
    with hydra_node.Swarm.join(job) as swarm:
        # Accumulate gradients over micro-batches, as on a machine with little memory.
        train(swarm, model, make_optimizer, micro_batch_size=16)
    assert swarm.steps == 25
    assert trained_positions(swarm.sampler_state) == ((0, 1000),)

    plain = make_model()
    optimizer = make_optimizer(plain)
    scheduler = halving(optimizer)
    sampler = Sampler(3, len(DATASET))
    for step in range(25):
        indices = sampler.indices(40 * step, 40 * step + 40)
        nn.functional.cross_entropy(plain(FEATURES[indices]), LABELS[indices]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    assert torch.allclose(values(model), values(plain), rtol=0, atol=2e-5)


@pytest.mark.slow
def test_replicas_match_despite_different_initialization_and_late_join() -> None:
    ends: list[tuple[bytes, torch.Tensor]] = []
    arrived = threading.Event()

    def member(seed: int, **more: Any) -> None:
        job = hydra_node.SwarmJob("together", steps=200, global_batch=30, min_trainers=2, **more)
        model = make_model(seed)
        with hydra_node.Swarm.join(job) as swarm:
            train(swarm, model)
        ends.append((swarm.digest, values(model)))

    job = hydra_node.SwarmJob("together", steps=200, global_batch=30, min_trainers=2)
    model = make_model()
    with hydra_node.Swarm.join(job) as swarm:
        others = [
            threading.Thread(target=member, args=(seed,), kwargs={"bootstrap": (swarm.address,)}) for seed in (1, 2)
        ]
        others[0].start()
        optimizer = adamw(model)
        scheduler = halving(optimizer)
        for features, labels in swarm.batches(DATASET):
            nn.functional.cross_entropy(model(features), labels).backward()  # type: ignore[no-untyped-call]
            swarm.step(optimizer, scheduler)
            if swarm.steps >= 5 and not arrived.is_set():
                arrived.set()
                others[1].start()
    ends.append((swarm.digest, values(model)))
    for other in others:
        other.join(60)
    assert len(ends) == 3
    assert len({digest for digest, _ in ends}) == 1
    assert all(torch.equal(model, ends[0][1]) for _, model in ends)


@pytest.mark.slow
def test_folder_is_locked_and_cleaned_up_after_the_last_step(tmp_path: Path) -> None:
    folders = [tmp_path / "first", tmp_path / "second"]
    job = hydra_node.SwarmJob("at home", steps=30, global_batch=30, min_trainers=2)

    def second(address: str) -> None:
        with hydra_node.Swarm.join(replace(job, bootstrap=(address,)), folder=folders[1]) as swarm:
            train(swarm, make_model())

    with hydra_node.Swarm.join(job, folder=folders[0]) as swarm:
        with (
            pytest.raises(DirectoryBusyError, match="choose another folder"),
            hydra_node.Swarm.join(job, folder=folders[0]),
        ):
            pass
        other = threading.Thread(target=second, args=(swarm.address,))
        other.start()
        train(swarm, make_model())
        assert list(folders[0].glob("job-*"))
    other.join(60)
    assert [list(folder.glob("job-*")) for folder in folders] == [[], []]


def test_missing_step_call_raises() -> None:
    with (
        hydra_node.Swarm.join(hydra_node.SwarmJob("forgetful", steps=5, global_batch=4)) as swarm,
        pytest.raises(CallOrderError, match="not followed by a step"),
    ):
        for _ in swarm.batches(DATASET):
            pass
