"""Optimizers whose result is the same bits on every processor.

Everything is float32 arithmetic in which each operation is rounded by itself: + - x / and square root are exact
up to one IEEE rounding on any processor, so the order written here fixes the result. Nothing here is fused, and
bias corrections come from repeated multiplication, because a library's `pow` is not the same everywhere. numpy
rather than torch: its float kernels never fuse a product with a sum, and torch may take a square root from a
vector library.
"""

from collections.abc import Iterator
from typing import Protocol

import numpy as np
import numpy.typing as npt

from hydra_node.training.config.spec import AdamWSpec, LocalSteps, MuonSpec, SgdSpec, TrainingSpec

Vector = npt.NDArray[np.float32]

BLOCK = 32_768


class Optimizer(Protocol):
    """Moves a flat parameter vector; its own vectors are `slots`, all of the parameters' length."""

    slots: dict[str, Vector]

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        """Applies the gradient of `step` (the first is 0) to `parameters` in place."""
        ...


def build(spec: TrainingSpec, size: int) -> Optimizer:
    """What moves the agreed state of `size` parameters, at rest."""
    return inner(spec, size, 0) if spec.local is None else Outer(spec.local, size)


def inner(spec: TrainingSpec, size: int, first: int) -> Optimizer:
    """The spec's own optimizer at rest, whose first update will be that of step `first`."""
    settings, steps = spec.optimizer, spec.steps * (spec.local.steps if spec.local else 1)
    if isinstance(settings, SgdSpec):
        return Sgd(settings, steps, size)
    assert isinstance(settings, AdamWSpec), "no agreed state is moved by muon"
    return AdamW(settings, steps, size, first)


class Outer:
    """SGD with Nesterov momentum on the way that members came by themselves."""

    def __init__(self, settings: LocalSteps, size: int) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        rate, momentum = self._settings.lr, self._settings.momentum
        sgd_step(parameters, gradient, self.slots["velocity"], rate=rate, momentum=momentum, nesterov=True)


class Sgd:
    """The job's SGD on one flat vector."""

    def __init__(self, settings: SgdSpec, steps: int, size: int) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        settings = self._settings
        rate = scheduled_rate(settings, step, self._steps)
        sgd_step(
            parameters,
            gradient,
            self.slots["velocity"],
            rate=rate,
            momentum=settings.momentum,
            weight_decay=settings.weight_decay,
        )


class AdamW:
    """The job's AdamW on one flat vector; its bias corrections count from step `first`."""

    def __init__(self, settings: AdamWSpec, steps: int, size: int, first: int = 0) -> None:
        self._first = first
        self.slots: dict[str, Vector] = {"mean": np.zeros(size, np.float32), "square": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        settings = self._settings
        adamw_step(
            parameters,
            gradient,
            self.slots["mean"],
            self.slots["square"],
            number=step + 1 - self._first,
            rate=scheduled_rate(settings, step, self._steps),
            betas=(settings.beta1, settings.beta2),
            eps=settings.eps,
            weight_decay=settings.weight_decay,
        )


def sgd_step(
    parameters: Vector,
    gradient: Vector,
    velocity: Vector,
    *,
    rate: float,
    momentum: float,
    weight_decay: float = 0.0,
    nesterov: bool = False,
) -> None:
    """velocity = momentum x velocity + gradient; parameters -= rate x velocity, in place (Polyak 1964, as in torch).

    With `nesterov` the parameters move along gradient + momentum x velocity (Sutskever et al. 2013).
    """
    for part in _blocks(len(parameters)):
        moved, speed, slope = parameters[part], velocity[part], gradient[part]
        if weight_decay:
            slope = slope + moved * np.float32(weight_decay)
        speed *= np.float32(momentum)
        speed += slope
        along = slope + speed * np.float32(momentum) if nesterov else speed
        moved -= along * np.float32(rate)


def adamw_step(
    parameters: Vector,
    gradient: Vector,
    mean: Vector,
    square: Vector,
    *,
    number: int,
    rate: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> None:
    """The update `number` (the first is 1), in place.

    Loshchilov and Hutter, Decoupled Weight Decay Regularization, 2019, algorithm 2.
    """
    first, second = betas
    for part in _blocks(len(parameters)):
        moved, average, power, slope = parameters[part], mean[part], square[part], gradient[part]
        average *= np.float32(first)
        average += slope * np.float32(1.0 - first)
        power *= np.float32(second)
        power += slope * slope * np.float32(1.0 - second)
        root = np.sqrt(power * np.float32(1.0 / (1.0 - _power(second, number))))
        root += np.float32(eps)
        if weight_decay:
            moved *= np.float32(1.0 - rate * weight_decay)
        moved -= average * np.float32(rate / (1.0 - _power(first, number))) / root


def _blocks(size: int) -> Iterator[slice]:
    """Pieces that stay in the processor's cache while all operations pass over them."""
    return (slice(start, start + BLOCK) for start in range(0, size, BLOCK))


def scheduled_rate(settings: SgdSpec | AdamWSpec | MuonSpec, step: int, steps: int) -> float:
    """The learning rate of `step` in a job of so many `steps`."""
    rate = settings.lr * min(1.0, (step + 1) / (settings.warmup + 1))
    if settings.schedule == "linear":
        rate *= max(0, steps - step) / steps
    return rate


def _power(base: float, exponent: int) -> float:
    """base ** exponent by squaring: multiplications only, so the same bits everywhere."""
    result, square = 1.0, base
    while exponent:
        if exponent & 1:
            result *= square
        square *= square
        exponent >>= 1
    return result
