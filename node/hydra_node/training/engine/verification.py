"""Comparison of a submitted contribution with a recomputed one (see docs/explanation/audit.md).

Honest rounding error has no fixed bound: a ReLU input near zero may change sign, and a vanishing gradient suffers
cancellation. The job's thresholds are therefore widened by the *sensitivity* of the batch: how far its gradient moves
when the weights are perturbed by somewhat more than rounding error.

With DiLoCo, "gradient" stands for the pseudo-gradient, and each computation replays the local steps of an outer `step`.
Without a `step`, these functions use a single gradient in either mode.
"""

import contextlib
import hashlib
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from hydra_node.collective.tensor.codec import CODECS, Codec
from hydra_node.collective.tensor.packing import input_distance, quantize
from hydra_node.training.config.spec import MAX_TOLERANCE, Tolerance, TrainingSpec
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel, Gradient, ModelFailedError
from hydra_node.training.engine.diloco import contribution
from hydra_node.training.engine.profiler import check_reference_memory
from hydra_node.training.optim.optimizers import Vector

# Largest relative change of a weight in a probe. Its effect is about 40 times that of rounding.
PERTURBATION = 2.0**-16
PROBES = 8  # a pair misses a ReLU flip with a probability of a few percent, so four pairs almost never do
ACCEPT_MARGIN, REJECT_MARGIN = 2, 4  # multiples of the sensitivity that are added to the thresholds
GROSS_ERROR = 0.25  # larger relative errors are first tested with fewer, larger perturbations
GROSS_PROBES, GROSS_SCALE = 4, 32
CONFIRMING_PROBES = 16  # of a contradiction; an effect that they all miss rarely survives a trainer's self-audit
MAX_LOCAL_ERROR = 0.03  # accepted at any sensitivity; skipping a tenth of the local steps causes more
MAX_MAGNITUDE = 2.0**40  # of weights and activations; no sum of their products overflows in any order
_MIN_NORM = 1e-25  # smaller gradients underflow in float32
_BLOCK = 1 << 16

Array = NDArray[np.floating]


class OutOfRangeError(ModelFailedError):
    """The model computes values so large that the order of a sum could decide whether it overflows."""


class Comparison(NamedTuple):
    """The verdict on a gradient, and its relative L2 error."""

    verdict: Literal["verified", "inconclusive", "diverged", "contradicted"]
    error: float


class Submission(NamedTuple):
    """A contribution as it was signed, with the codec and the `rounding_key` that it must have been quantized with."""

    vector: Vector
    codec: Codec = CODECS["fp32"]
    key: int = 0

    def like(self, vector: Array) -> "Submission":
        """Return what a trainer that computed `vector` would have submitted instead."""
        return self._replace(vector=quantize(cast("Vector", vector), self.codec, self.key))

    def error(self, reference: Array) -> float:
        """Return the relative L2 error before quantization; infinity if any element is not finite."""
        distance, norm = input_distance(self.vector, reference, self.codec, self.key), _norm(reference)
        return distance / max(norm, _MIN_NORM) if math.isfinite(distance + norm) else math.inf


def verify(
    model: FlatModel,
    batch: SampleSource,
    submitted: Submission,
    seed: bytes,
    replayed: Vector | None = None,
    *,
    step: int = 0,
) -> Comparison:
    """Judge a contribution. Clear cases are decided in float32, all others in float64.

    Args:
        model: The job's model, holding the parameters that the contribution was computed from. Left unchanged.
        batch: The samples that it was computed on.
        submitted: The contribution, of shape (model.size,).
        seed: Selects the perturbations. Must be common to all auditors and unpredictable for trainers and sponsors.
        replayed: This machine's unquantized contribution, if it has been computed already.
        step: The step that it belongs to.

    Returns:
        The verdict and the error.
    """
    spec = model.task.spec
    replayed = contribution(model, batch, step).vector if replayed is None else replayed
    error = submitted.error(replayed)
    if error <= min(spec.tolerance.accept / 2, _max_error(spec)):
        return Comparison("verified", error)
    changes = probe(model, batch, replayed, seed, GROSS_SCALE * PERTURBATION, step=step)
    bounds = (spec.tolerance.reject + REJECT_MARGIN * change for change in itertools.islice(changes, GROSS_PROBES))
    if error > GROSS_ERROR and all(error > 2 * bound for bound in bounds):
        found = Comparison("contradicted", error)
    else:
        found = Reference(model, batch, seed, step).compare(submitted, replayed, spec.tolerance)
    probes = itertools.islice(
        perturbed_gradients(model, batch, seed + b"confirm", PERTURBATION, step), CONFIRMING_PROBES
    )
    # Quantized like the submission, because a sponsor could place a gradient exactly on the rounding boundaries.
    changes = (submitted.like(each).error(replayed) for each in probes)
    if found.verdict == "contradicted" and not all(2 * change < error for change in changes):
        found = Comparison("inconclusive", found.error)
    # A chaotic trajectory excuses any vector, but one that is this far off need not have been computed at all.
    diverged = spec.local and found.verdict == "inconclusive" and found.error > MAX_TOLERANCE
    return Comparison("diverged", found.error) if diverged else found


def _max_error(spec: TrainingSpec) -> float:
    return MAX_LOCAL_ERROR if spec.local else math.inf


class Reference:
    """The float64 gradient of a batch at the model's current parameters, on which all machines agree."""

    def __init__(self, model: FlatModel, batch: SampleSource, seed: bytes, step: int | None = None) -> None:
        check_reference_memory(spec := model.task.spec)
        device = "cpu" if model.device.type == "mps" else str(model.device)  # MPS has no float64
        double = FlatModel.of(model.task, device, dtype=torch.float64)
        double.load(model.vector())
        double.micro_batch_size = model.micro_batch_size
        self.gradient = _gradient(double, batch, 0, step)
        self._max_error = _max_error(spec)
        self._probe = partial(probe, double, batch, seed=seed, size=PERTURBATION, step=step)
        self._probes: Iterator[float] | None = None
        self._changes: list[float] = []

    def sensitivity(self, probes: int = PROBES) -> float:
        """Return the largest relative change of the gradient in the first `probes` probes, computed on demand."""
        while len(self._changes) < probes:
            if self._probes is None:
                self.gradient = self.gradient.copy()  # probes overwrite the model's buffer
                self._probes = self._probe(self.gradient)
            self._changes.append(next(self._probes))
        return max(self._changes[:probes], default=0.0)

    def accepts(self, error: float, tolerance: Tolerance) -> bool:
        """Return whether a relative error is within the accept threshold, using as few probes as possible."""
        bounds = (tolerance.accept + ACCEPT_MARGIN * self.sensitivity(probes) for probes in range(PROBES + 1))
        return error <= self._max_error and any(error <= bound < math.inf for bound in bounds)

    def compare(self, submitted: Submission, replayed: Vector, tolerance: Tolerance) -> Comparison:
        """Judge `submitted`; `replayed` is this machine's gradient in float32."""
        error, own_error = submitted.error(self.gradient), relative_error(replayed, self.gradient)
        if self.accepts(error, tolerance):
            return Comparison("verified", error)
        # If this machine's own honest result fails, the probes have missed a source of error.
        noise = self.sensitivity() if self.accepts(own_error, tolerance) else max(self.sensitivity(), 4 * own_error)
        return Comparison("contradicted" if error > tolerance.reject + REJECT_MARGIN * noise else "inconclusive", error)


@contextlib.contextmanager
def within_range(model: FlatModel) -> Iterator[None]:
    """Raise OutOfRangeError if a weight, or an input or output of a layer with weights, exceeds MAX_MAGNITUDE."""

    def check(*values: object) -> None:
        for value in values:
            if isinstance(value, torch.Tensor) and value.is_floating_point() and value.numel():
                low, high = torch.aminmax(value.detach())
                if not -MAX_MAGNITUDE <= float(low) <= float(high) <= MAX_MAGNITUDE:
                    raise OutOfRangeError(
                        f"the model's weights or activations exceed {MAX_MAGNITUDE:.0e}",
                        remedy="normalize the inputs or lower the learning rate",
                    )

    check(*model.module.parameters())
    layers = [layer for layer in model.module.modules() if any(True for _ in layer.parameters(recurse=False))]
    hooks = [layer.register_forward_hook(lambda _, inputs, output: check(*inputs[:1], output)) for layer in layers]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


def relative_error(vector: Array, reference: Array) -> float:
    """Return the relative L2 distance, without model-sized temporaries; infinity if any element is not finite."""
    return Submission(cast("Vector", vector)).error(reference)


def _norm(vector: Array) -> float:
    with np.errstate(invalid="ignore", over="ignore"):
        blocks = (vector[start : start + _BLOCK] for start in range(0, len(vector), _BLOCK))
        return math.sqrt(sum(float(np.square(block, dtype=np.float64).sum()) for block in blocks))


def probe(
    model: FlatModel, batch: SampleSource, gradient: Array, seed: bytes, size: float, *, step: int | None = None
) -> Iterator[float]:
    """Yield the relative change of `gradient` under random relative perturbations of the weights of up to `size`.

    Each perturbation is applied with both signs, so that one of the two crosses a nearby discontinuity.
    """
    return (relative_error(each, gradient) for each in perturbed_gradients(model, batch, seed, size, step))


def perturbed_gradients(
    model: FlatModel, batch: SampleSource, seed: bytes, size: float, step: int | None = None
) -> Iterator[Array]:
    """Yield the gradients of `probe`. Each is valid until the model computes another."""
    for pair in itertools.count():
        for sign in (1, -1):
            with _perturbed(model.module, seed + bytes([pair]), sign * size):
                gradient = _gradient(model, batch, sign, step)
            yield gradient


@contextlib.contextmanager
def _perturbed(module: torch.nn.Module, seed: bytes, size: float) -> Iterator[None]:
    """Perturb all weights, frozen ones included: a rounded dot product is the exact one of perturbed weights."""
    tensors = [tensor.data for tensor in (*module.parameters(), *module.buffers()) if tensor.is_floating_point()]
    originals = [tensor.to("cpu", torch.float32, copy=True) for tensor in tensors]
    # Unlike torch's generators, raw PCG64 output is the same on every machine.
    stream = np.random.PCG64(int.from_bytes(hashlib.sha256(seed).digest()))
    try:
        for tensor in tensors:
            noise = np.asarray(stream.random_raw(tensor.numel() // 4 + 1)).view(np.int16)[: tensor.numel()]
            tensor.addcmul_(tensor, torch.from_numpy(noise).to(tensor).view(tensor.shape), value=size / 2**15)
        yield
    finally:
        for tensor, original in zip(tensors, originals, strict=True):
            tensor.copy_(original)


def _gradient(model: FlatModel, batch: SampleSource, sign: int, step: int | None) -> Array:
    backward = partial(_backward, model, sign)
    return (backward(batch.read_all()) if step is None else contribution(model, batch, step, backward)).vector


def _backward(model: FlatModel, sign: int, batch: Samples) -> Gradient:
    # Halving the micro-batches makes room for float64, and exposes a model whose samples affect each other.
    size = model.micro_batch_size
    model.micro_batch_size = max(1, min(size, len(batch)) // 2)
    try:
        with _ProbeMode(next(model.module.parameters()).dtype, sign):
            return model.backward(batch)
    finally:
        model.micro_batch_size = size


class _ProbeMode(TorchFunctionMode):
    """Redirects casts to float32 (as in transformers' RMSNorm) to `dtype`, and perturbs the loss unless `sign` is 0."""

    def __init__(self, dtype: torch.dtype, sign: int) -> None:
        self._dtype = dtype
        self._sign = sign

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.Tensor.float:
            return args[0].to(self._dtype)
        args = [self._dtype if value is torch.float32 else value for value in args]
        kwargs = {name: self._dtype if value is torch.float32 else value for name, value in (kwargs or {}).items()}
        result = func(*args, **kwargs)
        if func is functional.cross_entropy and self._sign:
            # The gradient p - 1 of a confident prediction inherits the absolute rounding error of the softmax sum,
            # which no change of the weights reproduces. This term shifts the 1 instead.
            kwargs.pop("label_smoothing", None)
            return result + self._sign * 2.0**-22 * math.sqrt(args[0].shape[1]) * functional.nll_loss(*args, **kwargs)
        return result
