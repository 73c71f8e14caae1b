"""A trainer's check of its own gradients before it signs them (decision 0083).

Crafted weights can turn one machine's rounding errors into a different gradient, which auditors would take for
cheating. Only that machine can notice: a secret perturbation of the weights removes the known dependencies.
"""

import secrets

from hydra_node.training.data.samples import SampleSource
from hydra_node.training.engine.compute import FlatModel, ModelFailedError
from hydra_node.training.engine.verification import (
    MAX_LOCAL_ERROR,
    PERTURBATION,
    perturbed_gradients,
    relative_error,
    within_range,
)
from hydra_node.training.optim.optimizers import Vector

SPREAD_MARGIN = 1.5  # a probe is within s of the true gradient and the spread within 2s, so this stays within 4s
SELF_AUDIT_PASSES = 3  # the most gradients that one contribution takes
GRADIENTS_PER_OUTLIER = 500  # both probes can fall on the same side of a ReLU, an estimated once in 2,500 gradients
MAX_CHAOTIC = 3  # consecutive pseudo-gradients that audits might not verify; they pay for as many


class IrreproducibleGradientError(ModelFailedError):
    """The job's gradients depend on this machine's rounding too often."""


class SelfAudit:
    """Checks the gradients of `model`, for one or two more gradients each."""

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        self._gradients = self._outliers = self._chaotic = 0

    def confirm(self, batch: SampleSource, gradient: Vector, step: int = 0) -> Vector:
        """Return a gradient that a second computation agrees with.

        Args:
            batch: The samples that `gradient` was computed on, at the model's current parameters.
            gradient: Of shape (model.size,). Returned unless it is an outlier, which a probe then replaces.
            step: The step that it belongs to. With DiLoCo, `gradient` is the pseudo-gradient.

        Raises:
            IrreproducibleGradientError: There are more outliers than rounding explains in an ordinary model, or the
                local steps have become chaotic.
            OutOfRangeError: The model's values could overflow.
        """
        spec = self._model.task.spec
        if not (spec.audit_rate and len(batch)):
            return gradient
        self._gradients += 1
        probes = perturbed_gradients(self._model, batch, secrets.token_bytes(16), PERTURBATION, step)
        with within_range(self._model):  # an overflow would survive the perturbation
            first = next(probes)
        error = relative_error(gradient, first)
        self._chaotic = self._chaotic + 1 if spec.local and error > MAX_LOCAL_ERROR else 0
        if self._chaotic > MAX_CHAOTIC:
            raise IrreproducibleGradientError(
                f"the local steps amplify rounding errors to {error:.0%}, so audits could not verify and pay them",
                remedy="choose another job",
            )
        if error <= spec.tolerance.accept:
            return gradient
        # Opposite perturbations enclose an ordinary gradient, even one at the kink of a ReLU.
        first, second = first.astype(gradient.dtype), next(probes)
        spread = min(relative_error(first, second), relative_error(second, first))
        if min(error, relative_error(gradient, second)) <= spec.tolerance.accept + SPREAD_MARGIN * spread:
            return gradient
        self._outliers += 1
        if self._outliers > 1 + self._gradients // GRADIENTS_PER_OUTLIER:
            raise IrreproducibleGradientError(
                f"{self._outliers} of {self._gradients} gradients depend on this machine's rounding",
                remedy="the job's weights may be crafted against trainers; choose another job",
            )
        return first
