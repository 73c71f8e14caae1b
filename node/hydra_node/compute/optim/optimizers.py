"""Optimizers on a flat vector that give the same bits on every processor and with any number of threads.

IEEE 754 rounds +, -, *, / and the square root correctly, so the order of operations fixes the result. Nothing else is
used: `pow` and `cos` differ between math libraries.
"""

import math
from collections.abc import Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt

from hydra_node.compute.optim import loops
from hydra_node.compute.optim.muon import Matrix, orthogonalize
from hydra_node.compute.spec import AdamWSpec, LocalSteps, MuonSpec, OptimizerSpec, SgdSpec, TrainingSpec

Vector = npt.NDArray[np.float32]

ADAMW_UPDATE_RMS = 0.2  # typical value at a learning rate of 1 (Liu et al. 2025)


class Optimizer(Protocol):
    """An optimizer over a flat parameter vector. `slots` holds its state, in vectors of the same length."""

    slots: dict[str, Vector]

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        """Apply the gradient of `step` (zero-based) to `parameters` in place."""


def create(
    settings: OptimizerSpec,
    size: int,
    steps: int,
    *,
    hidden: Sequence[Matrix] = (),
    max_grad_norm: float = 0.0,
    threads: int = 1,
    first_step: int = 0,
) -> Optimizer:
    """Create an optimizer with zeroed state.

    Args:
        settings: The algorithm, its learning rate and its schedule.
        size: The length of the parameter vector.
        steps: The length of the schedule.
        hidden: The matrices that Muon orthogonalizes, in the order of the vector. Other optimizers ignore them.
        max_grad_norm: Limit on the L2 norm of each gradient; 0 disables it.
        threads: The CPU threads to use.
        first_step: The step of the first update, from which AdamW's bias correction counts.

    Returns:
        The optimizer.
    """
    optimizer: Optimizer
    match settings:
        case SgdSpec():
            optimizer = Sgd(settings, steps, size, threads)
        case AdamWSpec():
            optimizer = AdamW(settings, steps, size, threads, first_step)
        case MuonSpec():
            optimizer = Muon(settings, steps, size, hidden, threads=threads, first_step=first_step)
    if max_grad_norm:
        return Clipped(optimizer, max_grad_norm)
    return optimizer


def build(spec: TrainingSpec, hidden: Sequence[Matrix] = (), threads: int = 1) -> Optimizer:
    """Create the optimizer of a job's replicated state: the spec's optimizer, or the outer optimizer with DiLoCo."""
    if spec.local is None:
        return build_inner(spec, hidden, threads)
    outer = OuterOptimizer(spec.local, spec.parameters, threads)
    if spec.max_grad_norm:
        return Clipped(outer, spec.local.steps * _max_inner_distance(spec))
    return outer


def build_inner(spec: TrainingSpec, hidden: Sequence[Matrix] = (), threads: int = 1, first_step: int = 0) -> Optimizer:
    """Create the optimizer that a spec names, starting at `first_step`. See `create`."""
    return create(
        spec.optimizer,
        spec.parameters,
        spec.steps * spec.inner_steps,
        hidden=hidden,
        max_grad_norm=spec.max_grad_norm,
        threads=threads,
        first_step=first_step,
    )


def _max_inner_distance(spec: TrainingSpec) -> float:
    """Return how far one full-size inner step moves the parameters."""
    settings = spec.optimizer
    if isinstance(settings, SgdSpec):
        return settings.lr * spec.max_grad_norm / (1 - settings.momentum)
    return settings.lr * math.sqrt(spec.parameters)


def norm(vector: Vector) -> float:
    """Return the L2 norm, with the same bits on every machine. It is finite if and only if all elements are."""
    return math.sqrt(loops.sum_of_squares(vector))


def canonicalize(vector: Vector) -> None:
    """Give every NaN the same bits, in place. IEEE 754 leaves them to the processor, and digests would differ."""
    if np.isnan(vector.max()):
        vector[np.isnan(vector)] = np.nan


class Clipped:
    """Applies `torch.nn.utils.clip_grad_norm_` (Pascanu et al. 2013) first. A non-finite gradient counts as zero."""

    def __init__(self, optimizer: Optimizer, max_norm: float) -> None:
        self.slots = optimizer.slots
        self._optimizer = optimizer
        self._max_norm = max_norm

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        length = norm(gradient)
        if not math.isfinite(length):
            gradient = np.zeros_like(gradient)
        elif length > self._max_norm:
            gradient = gradient * np.float32(self._max_norm / length)
        self._optimizer.update(step, parameters, gradient)


class OuterOptimizer:
    """DiLoCo's outer optimizer: SGD with Nesterov momentum on the pseudo-gradient."""

    def __init__(self, settings: LocalSteps, size: int, threads: int = 1) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings
        self._threads = threads

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        sgd_step(
            parameters,
            gradient,
            self.slots["velocity"],
            lr=self._settings.lr,
            momentum=self._settings.momentum,
            nesterov=True,
            threads=self._threads,
        )


class Sgd:
    """SGD with momentum and L2 weight decay."""

    def __init__(self, settings: SgdSpec, steps: int, size: int, threads: int = 1) -> None:
        self.slots: dict[str, Vector] = {"velocity": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps
        self._threads = threads

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        sgd_step(
            parameters,
            gradient,
            self.slots["velocity"],
            lr=scheduled_lr(self._settings, step, self._steps),
            momentum=self._settings.momentum,
            weight_decay=self._settings.weight_decay,
            threads=self._threads,
        )


class AdamW:
    """AdamW (Loshchilov and Hutter 2019, algorithm 2). Bias correction counts from `first_step`."""

    def __init__(
        self, settings: AdamWSpec | MuonSpec, steps: int, size: int, threads: int = 1, first_step: int = 0
    ) -> None:
        self.slots: dict[str, Vector] = {"mean": np.zeros(size, np.float32), "square": np.zeros(size, np.float32)}
        self._settings = settings
        self._steps = steps
        self._threads = threads
        self._first_step = first_step

    def update(self, step: int, parameters: Vector, gradient: Vector, part: slice = slice(None)) -> None:
        settings = self._settings
        lr = scheduled_lr(settings, step, self._steps)
        updates = step + 1 - self._first_step
        factors = loops.AdamWFactors(
            beta1=np.float32(settings.beta1),
            rest1=np.float32(1.0 - settings.beta1),
            beta2=np.float32(settings.beta2),
            rest2=np.float32(1.0 - settings.beta2),
            correction=np.float32(1.0 / (1.0 - _power(settings.beta2, updates))),
            eps=np.float32(settings.eps),
            decay=np.float32(1.0 - lr * settings.weight_decay),
            step_size=np.float32(lr / (1.0 - _power(settings.beta1, updates))),
        )
        vectors = (parameters, gradient, self.slots["mean"], self.slots["square"])
        loops.run(loops.adamw, [vector[part] for vector in vectors], factors, self._threads)


class Muon:
    """Orthogonalized Nesterov momentum for the `hidden` matrices, and AdamW for all other parameters.

    Follows Jordan et al. 2024 (https://kellerjordan.github.io/posts/muon), with updates scaled to AdamW's RMS so that
    both share a learning rate (Liu et al. 2025, arXiv 2502.16982, section 2.2).
    """

    def __init__(
        self, settings: MuonSpec, steps: int, size: int, hidden: Sequence[Matrix], *, threads: int, first_step: int
    ) -> None:
        self._adamw = AdamW(settings, steps, size, threads, first_step)
        self.slots = self._adamw.slots
        self._settings = settings
        self._steps = steps
        self._hidden = hidden
        self._threads = threads

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        done = 0
        for matrix in self._hidden:
            self._adamw.update(step, parameters, gradient, slice(done, matrix.start))
            self._update_matrix(step, matrix, parameters, gradient)
            done = matrix.stop
        self._adamw.update(step, parameters, gradient, slice(done, None))

    @np.errstate(all="ignore")
    def _update_matrix(self, step: int, matrix: Matrix, parameters: Vector, gradient: Vector) -> None:
        momentum = np.float32(self._settings.momentum)
        velocity = matrix.view(self.slots["mean"])
        velocity *= momentum
        velocity += matrix.view(gradient)
        update = orthogonalize(matrix.view(gradient) + velocity * momentum, self._threads)

        lr = scheduled_lr(self._settings, step, self._steps)
        step_size = lr * ADAMW_UPDATE_RMS * math.sqrt(max(matrix.rows, matrix.columns))
        weights = matrix.view(parameters)
        weights *= np.float32(1.0 - lr * self._settings.weight_decay)
        weights -= update * np.float32(step_size)


def sgd_step(
    parameters: Vector,
    gradient: Vector,
    velocity: Vector,
    *,
    lr: float,
    momentum: float,
    weight_decay: float = 0.0,
    nesterov: bool = False,
    threads: int = 1,
) -> None:
    """Apply `torch.optim.SGD`'s update in place (momentum: Polyak 1964; Nesterov: Sutskever et al. 2013)."""
    factors = loops.SgdFactors(np.float32(lr), np.float32(momentum), np.float32(weight_decay), nesterov)
    loops.run(loops.sgd, (parameters, gradient, velocity), factors, threads)


def scheduled_lr(settings: OptimizerSpec, step: int, steps: int) -> float:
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
