"""A sole trainer that steers its model with false updates and never claims them."""

from collections.abc import Callable, Collection
from typing import Any

import numpy as np
from msgspec import structs

from hydra_node.training.config.spec import SgdSpec, TrainingSpec
from hydra_node.training.data.samples import Samples
from tests.support.validator.audit_rounds import Audits
from tests.support.validator.training_round import Swarm, Vector, identities

Edit = Callable[[list[Vector]], None]
"""Changes a model's parameter tensors in place."""


class Saboteur:
    """Trains honestly, except for the updates of `send` and `steer`."""

    def __init__(self, job: TrainingSpec, data: Samples, **more: Any) -> None:
        self.swarm = Swarm(job, data, identities(1), lambda step, _, honest: self.false.get(step, honest), **more)
        self.peer = self.swarm.peers[0]
        self.false: dict[int, Vector] = {}

    def edited(self, vector: Vector, edit: Edit) -> Vector:
        shapes, vector = self.swarm.model.task.shapes().values(), vector.copy()
        parts = np.split(vector, np.cumsum([shape.numel() for shape in shapes])[:-1])
        edit([part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)])
        return vector

    def send(self, result: Vector) -> None:
        self.false[self.swarm.state.step] = result.astype(np.float32)
        self.swarm.train(1)

    def spike(self, edit: Edit) -> None:
        """Send one update, which `edit` builds from zeros."""
        self.send(self.edited(np.zeros_like(self.swarm.state.parameters), edit))

    def steer(self, target: Vector) -> None:
        """Move to `target` in two SGD steps, the second of which cancels the momentum."""
        state, settings = self.swarm.state, self.swarm.job.optimizer
        assert isinstance(settings, SgdSpec)
        self.send((state.parameters - target) / settings.lr - settings.momentum * state.optimizer.slots["velocity"])
        self.send(-settings.momentum * state.optimizer.slots["velocity"])

    def change(self, edit: Edit) -> None:
        self.steer(self.edited(self.swarm.state.parameters, edit))

    def train_until(self, step: int) -> None:
        self.swarm.train(step - self.swarm.state.step)

    def post(self, audits: Audits, starts: Collection[int] = ()) -> Audits:
        """Post the segments that begin at `starts`, or all."""
        size = self.swarm.job.round_steps
        for first in starts or range(0, self.swarm.state.step, size):
            entries = [each for each in self.swarm.entries[self.peer] if first <= each.step < first + size]
            entries = [structs.replace(each, contribution=b"") if each.step in self.false else each for each in entries]
            audits.post(self.swarm.posted(self.peer, entries, first, entries[-1].step))
        return audits
