"""Calibration of a job's audit tolerance, and the check that a machine can meet it."""

import contextlib
from collections.abc import Iterator

import numpy as np
import torch

from hydra_node.errors import HydraError
from hydra_node.training.config.spec import MAX_TOLERANCE, Tolerance
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.diloco import contribution, typical_share
from hydra_node.training.engine.randomness import RandomModelError, forbid_randomness
from hydra_node.training.engine.verification import (
    MAX_LOCAL_ERROR,
    PERTURBATION,
    REJECT_MARGIN,
    Array,
    OutOfRangeError,
    Reference,
    probe,
    relative_error,
    within_range,
)

BATCH_SIZES = (2, 8, 32)  # a larger batch is tried only if the smaller one is ill-conditioned
SKETCH_SIZE = 16
HEADROOM = 20  # accept threshold over measured error: other machines and later steps are noisier
MAX_LOCAL_ACCEPT = 4e-3
MAX_LOCAL_SENSITIVITY = 1e-2  # beyond it, skipping a tenth of the local steps could pass for rounding
AMPLIFICATION = 10  # of the error of single gradients by local steps
MAX_ACCEPT = 3e-3  # larger float32 errors are specific to a batch, and covered by its sensitivity


class UnauditableJobError(HydraError):
    """Audits could not distinguish honest gradients of this job from false ones."""


def calibrate(model: FlatModel, samples: SampleSource) -> Tolerance:
    """Derive a job's tolerance from the rounding error of its gradients.

    Args:
        model: The job's model. Its parameters are left unchanged.
        samples: The training split.

    Returns:
        The value for `TrainingSpec.tolerance`; the default if the job has no audits.

    Raises:
        UnauditableJobError: Gradients are not reproducible, or rounding error is too close to the effect of cheating.
    """
    spec = model.task.spec
    floor = spec.min_tolerance
    if not spec.audit_rate:
        return floor
    if spec.local:
        check_calibration(model, samples)
        change = check_local_steps(model, samples, MAX_LOCAL_SENSITIVITY)
        accept = float(f"{min(max(change, floor.accept), MAX_LOCAL_ACCEPT):.0e}")
        return Tolerance(accept=accept, reject=round(5 * accept, 6))
    with _calibration_state(model):
        for count in BATCH_SIZES:
            error, reference = _measure(model, samples.draw_first(spec, count), floor)
            accept = float(f"{min(HEADROOM * error, MAX_ACCEPT):.0e}")
            tolerance = Tolerance(accept=accept, reject=round(10 * accept, 6)) if accept > floor.accept else floor
            undetected = tolerance.reject + REJECT_MARGIN * reference.sensitivity(2)
            if undetected <= MAX_TOLERANCE:
                return tolerance
    raise UnauditableJobError(
        f"the model is so sensitive to rounding that a gradient error of {undetected:.0%} would not prove cheating",
        expected=f"at most {MAX_TOLERANCE:.0%}",
        remedy="normalize the inputs or train only the head",
    )


def check_local_steps(model: FlatModel, samples: SampleSource, limit: float = MAX_LOCAL_ERROR) -> float:
    """Compute a contribution at the peak learning rate twice, the second time from perturbed weights.

    Args:
        model: The job's model, with its initial weights.
        samples: The training split.
        limit: The largest acceptable difference.

    Returns:
        The relative L2 difference; 0 for a job without audited local steps.

    Raises:
        UnauditableJobError: It exceeds `limit`.
    """
    spec = model.task.spec
    if not (spec.local and spec.audit_rate):
        return 0.0
    step = min(spec.steps - 1, spec.optimizer.warmup // spec.inner_steps)
    batch = samples.select(Sampler(spec.seed, len(samples)), [(0, typical_share(spec))])
    delta = contribution(model, batch, step).vector
    if not (change := next(probe(model, batch, delta, b"calibration", PERTURBATION, step=step))) <= limit:
        raise UnauditableJobError(
            f"{spec.inner_steps} local steps amplify rounding errors to {change:.1%}, so audits could not verify them",
            expected=f"at most {limit:.0%}",
            remedy="the job needs fewer --local-steps, a larger --batch or a lower --lr",
        )
    return change


def check_calibration(model: FlatModel, samples: SampleSource) -> None:
    """Check that this machine's gradients would pass the job's audits, if it has any.

    Args:
        model: The job's model on the device to check. Its parameters are left unchanged.
        samples: The training split.

    Raises:
        UnauditableJobError: Gradients are not reproducible within the job's tolerance.
    """
    spec = model.task.spec
    if not spec.audit_rate:
        return
    share = AMPLIFICATION if spec.local else 1
    tolerance = Tolerance(accept=spec.tolerance.accept / share, reject=spec.tolerance.reject)
    with _calibration_state(model):
        _, reference = _measure(model, samples.draw_first(spec, BATCH_SIZES[0]), tolerance)
    expected = np.array(spec.gradient_sketch)
    if expected.size and relative_error(_sketch(reference, expected.size), expected) > tolerance.accept:
        raise UnauditableJobError(
            "this machine's software computes a different gradient than the sponsor's",
            remedy=f"install the sponsor's versions ({spec.provenance.software or 'unknown'}), and of any plug-in",
        )


def gradient_sketch(model: FlatModel, samples: SampleSource) -> tuple[float, ...]:
    """Return the value for `TrainingSpec.gradient_sketch`; empty if the job has no audits."""
    spec = model.task.spec
    if not spec.audit_rate:
        return ()
    with _calibration_state(model):
        reference = Reference(model, samples.draw_first(spec, BATCH_SIZES[0]), b"calibration")
    return tuple(_sketch(reference, SKETCH_SIZE).tolist())


def _sketch(reference: Reference, size: int) -> Array:
    """Return a count sketch of the gradient (Charikar et al. 2002), which roughly preserves L2 distances."""
    stream, sums = np.random.PCG64(0), []
    for part in (reference.gradient[start::size] for start in range(size)):
        signs = np.asarray(stream.random_raw(len(part) // 8 + 1)).view(np.int8)[: len(part)] < 0
        sums.append(np.where(signs, part, -part).sum())
    return np.array(sums)


@contextlib.contextmanager
def _calibration_state(model: FlatModel) -> Iterator[None]:
    """Randomize all-zero matrices such as LoRA's B, which hide the gradients of other layers, and batch samples."""
    zeros = [weight.data for weight in model.trainable.values() if weight.dim() > 1 and not weight.any()]
    size, random = model.micro_batch_size, np.random.default_rng(0)
    try:
        model.micro_batch_size = max(2, size)
        for weight in zeros:
            weight.copy_(torch.from_numpy(random.normal(0.0, 1e-3, weight.shape)))
        yield
    finally:
        model.micro_batch_size = size
        for weight in zeros:
            weight.zero_()


def _measure(model: FlatModel, batch: Samples, tolerance: Tolerance) -> tuple[float, Reference]:
    """Audit this machine's own gradient; return its relative error and the reference."""
    buffers = {name: buffer.clone() for name, buffer in model.module.named_buffers()}
    gradient = model.gradient(batch).vector
    if not np.isfinite(gradient).all():
        raise UnauditableJobError("the model's gradient is not finite", remedy="check the weights and the input scale")
    if changed := [name for name, old in buffers.items() if not torch.equal(old, model.module.get_buffer(name))]:
        raise UnauditableJobError(
            f"training changes the buffer {changed[0]}, which auditors cannot reproduce{_layers(model, 'BatchNorm')}",
            remedy="keep such layers in eval mode, or use GroupNorm or LayerNorm",
        )
    if relative_error(model.gradient(batch).vector, gradient) > tolerance.accept:
        raise UnauditableJobError(
            f"the same samples give a different gradient each time{_layers(model, 'Drop', 'RReLU')}",
            remedy="remove random layers, or use hydra_node.training.models.dropout.Dropout",
        )
    try:
        with forbid_randomness(), within_range(model):
            model.backward(batch)
    except (RandomModelError, OutOfRangeError) as refusal:
        raise UnauditableJobError(refusal.what, remedy=refusal.remedy or "choose another model") from refusal
    try:
        reference = Reference(model, batch, b"calibration")
    except (RuntimeError, ValueError) as failure:
        raise UnauditableJobError(
            f"the model fails on single samples in float64{_layers(model, 'BatchNorm')}: {failure}",
            remedy="use layers that support both, and leave memory for a float64 copy of the model",
        ) from failure
    error = relative_error(gradient, reference.gradient)
    if not reference.accepts(error, tolerance):
        raise UnauditableJobError(
            f"the gradient depends on the batch's composition or on this device{_layers(model, 'BatchNorm')}",
            expected=f"a relative error of at most {tolerance.accept:g}, got {error:.2g}",
            remedy="remove layers that mix samples, or use a device with full float32 precision",
        )
    return error, reference


def _layers(model: FlatModel, *kinds: str) -> str:
    """Name, for an error message, the first layers in training mode whose class name contains one of `kinds`."""
    classes = {name: type(layer).__name__ for name, layer in model.module.named_modules() if layer.training}
    found = [f"{name}: {label}" for name, label in classes.items() if any(kind in label for kind in kinds)]
    return f" (layer {', '.join(found[:3])})" if found else ""
