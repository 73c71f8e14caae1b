"""Cheating on purpose, so that tests and development networks can show that it is caught and does not pay."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from hydra_node.collective.member import Member
from hydra_node.errors import HydraError
from hydra_node.testing.adversaries.members import MEMBERS
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import Gradient
from hydra_node.training.optim.optimizers import Vector

DRIFT = 3.6e-5
"""Relative length of what `drift` adds to each gradient: nine tenths of the greatest tolerance of an audit."""
SLOW_SECONDS = 20.0

Compute = Callable[[Vector, Samples], Gradient]


class UnknownAdversaryError(HydraError):
    """No way of cheating has that name."""


@dataclass(frozen=True, slots=True)
class Task:
    """What an honest trainer would compute in `step`, and what a cheat may use instead of doing it.

    `average` is the agreed gradient of the step before, `earlier` the parameters before that.
    """

    step: int
    parameters: Vector
    samples: Samples
    compute: Compute
    average: Vector
    earlier: Vector

    def honest(self) -> Gradient:
        return self.compute(self.parameters, self.samples)


def _scaled(factor: float) -> Callable[[Task], Gradient]:
    def cheat(task: Task) -> Gradient:
        true = task.honest()
        return true._replace(vector=true.vector * np.float32(factor))

    return cheat


def _random(task: Task) -> Gradient:
    noise = np.random.default_rng(task.step).normal(size=len(task.parameters))
    return Gradient((noise / np.linalg.norm(noise)).astype(np.float32), 0.0)


def _label_flip(task: Task) -> Gradient:
    labels = task.samples.labels
    return task.compute(task.parameters, replace(task.samples, labels=labels.max(initial=0) - labels))


def _partial_batch(task: Task) -> Gradient:
    return task.compute(task.parameters, task.samples.take(np.arange((len(task.samples) + 1) // 2)))


def _low_precision(task: Task) -> Gradient:
    """From numbers cut to bfloat16, as cheap hardware would."""

    def cut(numbers: Vector) -> Vector:
        return (np.ascontiguousarray(numbers).view(np.uint32) & np.uint32(0xFFFF0000)).view(np.float32)

    return task.compute(cut(task.parameters), replace(task.samples, features=cut(task.samples.features)))


def _drift(task: Task) -> Gradient:
    """The true gradient and a little of always the same direction."""
    true = task.honest()
    length = np.linalg.norm(true.vector) * DRIFT / np.sqrt(len(true.vector))
    return true._replace(vector=true.vector + np.float32(length))


CHEATS: dict[str, Callable[[Task], Gradient]] = {
    "sign-flip": _scaled(-1.0),
    "scale": _scaled(100.0),
    "random": _random,
    "stale": lambda task: task.compute(task.earlier, task.samples),
    "label-flip": _label_flip,
    "lazy": lambda task: Gradient(task.average, 0.0),
    "partial-batch": _partial_batch,
    "low-precision": _low_precision,
    "drift": _drift,
    "slow": Task.honest,
    **dict.fromkeys(MEMBERS, Task.honest),
}
"""What is sent as the gradient, by the name of the cheat. Those with a member of their own cheat there instead."""


class Adversary:
    """Cheats in the way `kind`, one of CHEATS, from step `first` on."""

    def __init__(self, kind: str, first: int = 0) -> None:
        self.kind = kind
        self.first = first
        self._average: Vector | None = None
        self._earlier: Vector | None = None

    @classmethod
    def parse(cls, text: str) -> "Adversary":
        """Reads `KIND@STEP`."""
        kind, _, first = text.partition("@")
        if kind not in CHEATS or not first.isdecimal():
            raise UnknownAdversaryError(
                f"{text!r} is no way of cheating", expected=f"KIND@STEP, KIND one of {', '.join(CHEATS)}"
            )
        return cls(kind, int(first))

    def member_class(self) -> type[Member]:
        """What takes part in the swarm."""
        return MEMBERS[self.kind](self.first) if self.kind in MEMBERS else Member

    def pause(self, step: int) -> float:
        """Seconds to let the others wait before anything is sent."""
        return SLOW_SECONDS if self.kind == "slow" and step >= self.first else 0.0

    def gradient(self, step: int, parameters: Vector, samples: Samples, compute: Compute) -> Gradient:
        """What is sent as the mean gradient over `samples`."""
        average = np.zeros_like(parameters) if self._average is None else self._average
        earlier = parameters if self._earlier is None else self._earlier
        self._earlier = parameters.copy()
        task = Task(step, parameters, samples, compute, average, earlier)
        return CHEATS[self.kind](task) if step >= self.first and len(samples) else task.honest()

    def learn(self, average: Vector) -> None:
        """Is told the agreed gradient of a step."""
        self._average = np.array(average)
