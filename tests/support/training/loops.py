"""Ordinary training loops, which run in one plain process and on the members of a swarm."""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import TensorDataset, default_collate

from hydra_node import Swarm, SwarmJob

STEPS, BATCH, HUNG_SECONDS = 10, 24, 120
JOB = SwarmJob("loop", STEPS, BATCH, min_trainers=2, shares="equal")
_RANDOM = torch.Generator().manual_seed(0)
IMAGES, LABELS = torch.randn(BATCH * 3, 2, 4, 4, generator=_RANDOM), torch.randint(3, (BATCH * 3,), generator=_RANDOM)


def make_model(*middle: nn.Module, seed: int = 0) -> nn.Sequential:
    model = nn.Sequential(nn.Conv2d(2, 4, 3), *middle, nn.Tanh(), nn.Flatten(), nn.Linear(16, 16), nn.Linear(16, 3))
    generator = torch.Generator().manual_seed(seed)
    for layer in (model[0], model[-2], model[-1]):
        for parameter in layer.parameters():
            nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def cross_entropy(model: nn.Module, batch: Any, _step: int) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


@dataclass
class Loop:
    """A model and the habits with which it is trained. `options` go to `Swarm.step`."""

    model: Any = field(default_factory=make_model)
    make_optimizer: Callable[..., Any] = lambda model: torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=0.1)
    make_scheduler: Callable[..., LRScheduler | None] = lambda optimizer: None
    loss: Callable[[Any, Any, int], Tensor] = cross_entropy
    data: Any = field(default_factory=lambda: TensorDataset(IMAGES, LABELS))
    collate: Callable[[list[Any]], Any] | None = None
    options: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        made = self.make_optimizer(self.model)
        self.optimizers = made if isinstance(made, list) else [made]
        self.scheduler = self.make_scheduler(self.optimizers[0])
        self.scaler = self.options.get("scaler") or torch.amp.GradScaler(enabled=False)

    def backward(self, batch: Any, step: int) -> Tensor:
        self.scaler.scale(loss := self.loss(self.model, batch, step)).backward()
        return loss.detach()

    def train_alone(self, batches: Iterable[Sequence[Any]]) -> Tensor:
        """Train in plain PyTorch on lists of samples, and return the final values."""
        for step, samples in enumerate(batches):
            loss = self.backward((self.collate or default_collate)(list(samples)), step)
            for optimizer in self.optimizers:
                self.scaler.unscale_(optimizer)
            if limit := self.options.get("max_grad_norm"):
                nn.utils.clip_grad_norm_(self.model.parameters(), limit)
            for optimizer in self.optimizers:
                self.scaler.step(optimizer)
                optimizer.zero_grad()
            self.scaler.update()
            if isinstance(self.scheduler, ReduceLROnPlateau):
                self.scheduler.step(loss)
            elif self.scheduler:
                self.scheduler.step()
        return self.values()

    def train(self, swarm: Swarm, after_step: Callable[[Swarm], object] = lambda _: False, **options: Any) -> Tensor:
        """Train as a member until the end or until `after_step` is true, and return the final values."""
        for batch in swarm.batches(self.data, collate=self.collate, **options):
            loss = self.backward(batch, swarm.steps)
            swarm.step(self.optimizers, self.scheduler, monitor=loss, **self.options)
            if after_step(swarm):
                break
        return self.values()

    def values(self) -> Tensor:
        return torch.cat([each.float().reshape(-1) for each in self.model.state_dict().values()])


def start_member(job: SwarmJob, first: Swarm, work: Callable[[Swarm], Any], **options: Any) -> Future[Any]:
    """Run `work` on another member of the swarm of `first`, in a thread that does not outlive the tests."""
    result: Future[Any] = Future()

    def run() -> None:
        try:
            with Swarm.join(replace(job, bootstrap=(first.address,)), **options) as swarm:
                value = work(swarm)
            result.set_result(value)
        except Exception as error:  # noqa: BLE001  # raised by the future
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result


def train_together(loops: Sequence[Loop], job: SwarmJob = JOB, **options: Any) -> Tensor:
    """Train one member per loop, check that they end with the same values, and return those."""
    with Swarm.join(job) as first:
        others = [start_member(job, first, lambda swarm, loop=loop: loop.train(swarm, **options)) for loop in loops[1:]]  # type: ignore[misc]
        values = loops[0].train(first, **options)
    assert all(torch.equal(each.result(HUNG_SECONDS), values) for each in others)
    return values


def distance(found: Tensor, expected: Tensor, start: Tensor) -> float:
    """Return the error relative to how far training moved."""
    return float((found - expected).norm() / (expected - start).norm())
