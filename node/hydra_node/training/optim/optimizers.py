"""Optimizers that are bitwise reproducible across processors.

IEEE 754 rounds each float32 +, -, *, / and square root correctly, so the order of operations fixes the result. Bias
corrections use repeated multiplication because `pow` varies between libraries. NumPy is used because its kernels never
fuse multiply-add, whereas torch's do and may take square roots from a vector math library.
"""

import math
from collections.abc import Iterator
from typing import Protocol

import numpy as np
import numpy.typing as npt

from hydra_node.training.config.spec import AdamWSpec, LocalSteps, MuonSpec, SgdSpec, TrainingSpec

Vector = npt.NDArray[np.float32]

BLOCK = 32_768


class Optimizer(Protocol):
    """An optimizer over a flat parameter vector. `slots` holds its state, in vectors of the same length."""

    slots: dict[str, Vector]

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        """Apply the gradient of `step` (zero-based) to `parameters` in place."""


def build(spec: TrainingSpec, size: int) -> Optimizer:
    """Create the optimizer of the replicated state: the spec's optimizer, or the outer optimizer with DiLoCo."""
    optimizer = build_inner(spec, size, 0) if spec.local is None else OuterOptimizer(spec.local, size)
    return Clipped(optimizer, _max_norm(spec, size)) if spec.max_grad_norm else optimizer


def _max_norm(spec: TrainingSpec, size: int) -> float:
    """Return the limit on the aggregated vector: with DiLoCo, the distance that full-size inner steps add up to."""
    settings = spec.optimizer
    if spec.local is None:
        return spec.max_grad_norm
    direction = spec.max_grad_norm / (1 - settings.momentum) if isinstance(settings, SgdSpec) else math.sqrt(size)
    return spec.local.steps * settings.lr * direction


def build_inner(spec: TrainingSpec, size: int, first_step: int) -> Optimizer:
    """Create the spec's optimizer with zeroed state, starting at `first_step`."""
    settings, steps = spec.optimizer, spec.steps * spec.inner_steps
    if isinstance(settings, SgdSpec):
        return Sgd(settings, steps, size)
    assert isinstance(settings, AdamWSpec), "muon cannot update replicated state"
    return AdamW(settings, steps, size, first_step)


class Clipped:
    """Applies `torch.nn.utils.clip_grad_norm_` (Pascanu et al. 2013) first. A non-finite gradient counts as zero."""

    def __init__(self, optimizer: Optimizer, max_norm: float) -> None:
        self.slots = optimizer.slots
        self._optimizer = optimizer
        self._max_norm = max_norm

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        # Reductions choose their order by instruction set, so accumulate elementwise and then sum exactly.
        squares = np.zeros(min(BLOCK, len(gradient)))
        for part in _blocks(len(gradient)):
            squares[: len(gradient[part])] += np.square(gradient[part], dtype=np.float64)
        norm = math.sqrt(math.fsum(squares.tolist()))
        if not math.isfinite(norm):
            gradient = np.zeros_like(gradient)
        elif norm > self._max_norm:
            gradient = gradient * np.float32(self._max_norm / norm)
        self._optimizer.update(step, parameters, gradient)


class OuterOptimizer:
    """DiLoCo's outer optimizer: SGD with Nesterov momentum on the pseudo-gradient."""

    def __init__(self, settings: LocalSteps, size: int) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        lr, momentum = self._settings.lr, self._settings.momentum
        sgd_step(parameters, gradient, self.slots["velocity"], lr=lr, momentum=momentum, nesterov=True)


class Sgd:
    """SGD with momentum on a flat vector."""

    def __init__(self, settings: SgdSpec, steps: int, size: int) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        settings, velocity = self._settings, self.slots["velocity"]
        lr = scheduled_lr(settings, step, self._steps)
        sgd_step(parameters, gradient, velocity, lr=lr, momentum=settings.momentum, weight_decay=settings.weight_decay)


class AdamW:
    """AdamW on a flat vector. Bias correction counts from `first_step`."""

    def __init__(self, settings: AdamWSpec | MuonSpec, steps: int, size: int, first_step: int = 0) -> None:
        self._first_step = first_step
        self.slots: dict[str, Vector] = {"mean": np.zeros(size, np.float32), "square": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps

    def update(self, step: int, parameters: Vector, gradient: Vector, part: slice = slice(None)) -> None:
        settings = self._settings
        adamw_step(
            parameters[part],
            gradient[part],
            self.slots["mean"][part],
            self.slots["square"][part],
            step=step + 1 - self._first_step,
            lr=scheduled_lr(settings, step, self._steps),
            betas=(settings.beta1, settings.beta2),
            eps=settings.eps,
            weight_decay=settings.weight_decay,
        )


def sgd_step(
    parameters: Vector,
    gradient: Vector,
    velocity: Vector,
    *,
    lr: float,
    momentum: float,
    weight_decay: float = 0.0,
    nesterov: bool = False,
) -> None:
    """Apply `torch.optim.SGD`'s update in place (momentum: Polyak 1964; Nesterov: Sutskever et al. 2013)."""
    for part in _blocks(len(parameters)):
        param, buffer, grad = parameters[part], velocity[part], gradient[part]
        if weight_decay:
            grad = grad + param * np.float32(weight_decay)
        buffer *= np.float32(momentum)
        buffer += grad
        direction = grad + buffer * np.float32(momentum) if nesterov else buffer
        param -= direction * np.float32(lr)


def adamw_step(
    parameters: Vector,
    gradient: Vector,
    exp_avg: Vector,
    exp_avg_sq: Vector,
    *,
    step: int,
    lr: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> None:
    """Apply AdamW update `step` (one-based) in place (Loshchilov and Hutter 2019, algorithm 2)."""
    beta1, beta2 = betas
    for part in _blocks(len(parameters)):
        param, avg, avg_sq, grad = parameters[part], exp_avg[part], exp_avg_sq[part], gradient[part]
        avg *= np.float32(beta1)
        avg += grad * np.float32(1.0 - beta1)
        avg_sq *= np.float32(beta2)
        avg_sq += grad * grad * np.float32(1.0 - beta2)
        denom = np.sqrt(avg_sq * np.float32(1.0 / (1.0 - _power(beta2, step))))
        denom += np.float32(eps)
        if weight_decay:
            param *= np.float32(1.0 - lr * weight_decay)
        param -= avg * np.float32(lr / (1.0 - _power(beta1, step))) / denom


def _blocks(size: int) -> Iterator[slice]:
    """Return slices small enough to stay in the CPU cache for a whole update."""
    return (slice(start, start + BLOCK) for start in range(0, size, BLOCK))


def scheduled_lr(settings: SgdSpec | AdamWSpec | MuonSpec, step: int, steps: int) -> float:
    """Return the learning rate at `step` out of `steps`."""
    lr = settings.lr * min(1.0, (step + 1) / (settings.warmup + 1))
    if settings.schedule == "linear":
        lr *= max(0, steps - step) / steps
    return lr


def _power(base: float, exponent: int) -> float:
    """Return base ** exponent by repeated squaring, which is bitwise reproducible."""
    result, square = 1.0, base
    while exponent:
        if exponent & 1:
            result *= square
        square *= square
        exponent >>= 1
    return result
