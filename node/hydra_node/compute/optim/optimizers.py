"""Optimizers on a flat vector that give the same bits on every processor.

IEEE 754 rounds +, -, *, / and the square root correctly, so the order of operations fixes the result. Nothing else is
used: `pow` and `cos` differ between math libraries.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from hydra_node.compute.optim import muon
from hydra_node.compute.spec import AdamWSpec, BlockMuonSpec, EngineSpec, MuonSpec, OptimizerSpec, SgdSpec

Vector = npt.NDArray[np.float32]
Shapes = Mapping[str, tuple[int, ...]]


@dataclass(eq=False)
class Optimizer:
    """SGD, AdamW or Muon with a learning rate schedule, for parameters in one flat vector. Its state starts as zeros.

    Attributes:
        settings: The algorithm, its learning rate and its schedule.
        size: The length of the parameter vector.
        steps: The length of the learning rate schedule, in steps.
        max_grad_norm: The limit on the L2 norm of each gradient; 0 disables it.
        shapes: The shape of each parameter by its name, in the order of the vector. Only Muon reads the shapes.
        slots: The optimizer's state, such as the momentum, in vectors of `size` elements.
    """

    settings: OptimizerSpec
    size: int
    steps: int
    max_grad_norm: float = 0.0
    shapes: Shapes = field(default_factory=dict)

    def __post_init__(self) -> None:
        names = ["velocity"] if isinstance(self.settings, SgdSpec) else ["mean", "square"]
        self.slots: dict[str, Vector] = {name: np.zeros(self.size, np.float32) for name in names}

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        """Take optimizer step number `step`, from zero: clip the `gradient`, and update `parameters` in place."""
        vectors = (parameters, gradient, *self.slots.values())
        assert all(vector.shape == (self.size,) for vector in vectors), "compiled loops do not check their indices"
        if self.max_grad_norm:
            gradient = _clip(gradient, self.max_grad_norm)
        settings = self.settings
        match settings:
            case SgdSpec():
                self._sgd(settings, step, parameters, gradient)
            case MuonSpec():
                self._muon(settings, step, parameters, gradient)
            case AdamWSpec():
                self._adamw(settings, step, parameters, gradient, self.slots["mean"], self.slots["square"])

    def _scheduled_lr(self, settings: OptimizerSpec, step: int) -> float:
        lr = settings.lr * min(1.0, (step + 1) / (settings.warmup + 1))
        if settings.schedule == "linear":
            lr *= max(0, self.steps - step) / self.steps
        if settings.schedule == "trapezoid":  # Hägele et al. 2024, arXiv 2405.18392
            lr *= min(1.0, 2 * max(0, self.steps - step) / self.steps)
        return lr

    def _sgd(self, settings: SgdSpec, step: int, parameters: Vector, gradient: Vector) -> None:
        """Update `parameters` in place by SGD with momentum (Polyak 1964), as `torch.optim.SGD` does."""
        from hydra_node.compute.optim import loops  # loads Numba, which an idle node does not need

        lr = self._scheduled_lr(settings, step)
        factors = loops.SgdFactors(np.float32(lr), np.float32(settings.momentum), np.float32(settings.weight_decay))
        loops.sgd(parameters, gradient, self.slots["velocity"], factors)

    def _adamw(self, settings: AdamWSpec, step: int, parameters: Vector, gradient: Vector, *slots: Vector) -> None:
        """Apply AdamW's update (Loshchilov and Hutter 2019, algorithm 2) to some parameters and their two `slots`."""
        from hydra_node.compute.optim import loops

        lr = self._scheduled_lr(settings, step)
        updates = step + 1
        factors = loops.AdamWFactors(
            beta1=np.float32(settings.beta1),
            rest1=np.float32(1.0 - settings.beta1),
            beta2=np.float32(settings.beta2),
            rest2=np.float32(1.0 - settings.beta2),
            # Not `beta2**updates`, because the last bit of `pow` differs between math libraries.
            correction=np.float32(1.0 / (1.0 - _power(settings.beta2, updates))),
            eps=np.float32(settings.eps),
            decay=np.float32(1.0 - lr * settings.weight_decay),
            step_size=np.float32(lr / (1.0 - _power(settings.beta1, updates))),
        )
        mean, square = slots
        loops.adamw(parameters, gradient, mean, square, factors)

    @np.errstate(all="ignore")
    def _muon(self, settings: MuonSpec, step: int, parameters: Vector, gradient: Vector) -> None:
        """Apply AdamW's update, which also updates the momentum, and then replace it for the matrices of adapters."""
        lr = self._scheduled_lr(settings, step)
        if isinstance(settings, BlockMuonSpec):
            blocks = muon.select_blocks(self.shapes)
        else:
            blocks = [(name, (muon.WHOLE, muon.WHOLE)) for name in muon.select_matrices(self.shapes)]
        parts = defaultdict[str, list[tuple[slice, slice]]](list)
        for name, part in blocks:
            parts[name].append(part)
        vectors = (parameters, gradient, self.slots["mean"], self.slots["square"])
        tensors = [unflatten(each, self.shapes or {"": (self.size,)}) for each in vectors]
        decay, beta, rest = map(np.float32, (1.0 - lr * settings.weight_decay, settings.beta1, 1.0 - settings.beta1))
        for name in tensors[0]:  # one at a time, so that the intermediate results stay in the processor's cache
            weights, slope, mean, square = (each[name] for each in tensors)
            starts = [weights[part] * decay for part in parts[name]]
            self._adamw(settings, step, *(each[name].reshape(-1) for each in tensors))
            for part, start in zip(parts[name], starts, strict=True):
                lookahead = mean[part] * beta + slope[part] * rest
                direction = muon.orthogonalize(muon.equalize(lookahead, square[part], settings.eps))
                weights[part] = start - direction * np.float32(lr * muon.rate_factor(name))


def build(spec: EngineSpec, shapes: Shapes) -> Optimizer:
    """Create the optimizer that a job's spec asks for, in its initial state, given the parameters' `shapes`."""
    return Optimizer(spec.optimizer, spec.parameters, spec.steps, spec.max_grad_norm, shapes)


def norm(vector: Vector) -> float:
    """Return the L2 norm, with the same bits on every machine. It is finite if and only if all elements are."""
    from hydra_node.compute.optim import loops

    return math.sqrt(loops.sum_of_squares(vector))


def canonicalize(vector: Vector) -> None:
    """Give every NaN the same bits, in place. IEEE 754 leaves them to the processor, and digests would differ."""
    if np.isnan(vector.max()):
        vector[np.isnan(vector)] = np.nan


def unflatten(vector: Vector, shapes: Shapes, prefix: str = "") -> dict[str, Vector]:
    """Return consecutive parts of a flat vector as views with the given shapes. `prefix` is put before each name."""
    views = {}
    start = 0
    for name, shape in shapes.items():
        stop = start + math.prod(shape)
        views[prefix + name] = vector[start:stop].reshape(shape)
        start = stop
    return views


def _clip(gradient: Vector, max_norm: float) -> Vector:
    """Scale a gradient like `torch.nn.utils.clip_grad_norm_`, except that a non-finite one counts as zero."""
    length = norm(gradient)
    if not math.isfinite(length):
        return np.zeros_like(gradient)
    if length > max_norm:
        return gradient * np.float32(max_norm / length)
    return gradient


def _power(base: float, exponent: int) -> float:
    """Return base ** exponent by repeated squaring, which is bitwise reproducible."""
    result = 1.0
    square = base
    while exponent:
        if exponent & 1:
            result *= square
        square *= square
        exponent >>= 1
    return result
