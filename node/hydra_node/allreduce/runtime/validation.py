"""Local validation of workload outputs, so that errors surface on the member that caused them."""

import dataclasses
import operator
from collections.abc import Mapping
from typing import SupportsIndex

import numpy as np

from hydra_node.allreduce.core.record import MAX_ATTACHMENT_BYTES, Ranges
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.allreduce.errors import InvalidContributionError, InvalidPlannedRangesError
from hydra_node.allreduce.tensor.vectors import DTYPE, MAX_SIZE


def validate_contribution(given: Contribution, step: int) -> Contribution:
    """Return the contribution with built-in integer counts, or raise InvalidContributionError."""
    vector = given.vector
    if (
        not isinstance(vector, np.ndarray)
        or vector.ndim != 1
        or vector.dtype != DTYPE
        or not 0 < len(vector) <= MAX_SIZE
    ):
        shape, kind = getattr(vector, "shape", "none"), getattr(vector, "dtype", type(vector).__name__)
        raise InvalidContributionError(
            f"the contribution to step {step} has shape {shape} and type {kind}",
            expected="a non-empty 1-D float32 array",
        )
    if len(given.attachment) > MAX_ATTACHMENT_BYTES:
        raise InvalidContributionError(
            f"the contribution to step {step} has an attachment of {len(given.attachment)} bytes",
            expected=f"at most {MAX_ATTACHMENT_BYTES}",
        )
    try:
        samples, reported = _count(given.samples), _count(given.telemetry.samples)
    except (TypeError, ValueError) as error:
        raise InvalidContributionError(
            f"the contribution to step {step} reports {given.samples!r} samples", expected="a non-negative integer"
        ) from error
    return dataclasses.replace(given, samples=samples, telemetry=dataclasses.replace(given.telemetry, samples=reported))


def validate_plan(given: Mapping[str, Ranges], step: int) -> dict[str, Ranges]:
    """Return the plan with built-in integer bounds, or raise InvalidPlannedRangesError."""
    try:
        return {peer: tuple((_count(start), _count(stop)) for start, stop in ranges) for peer, ranges in given.items()}
    except (TypeError, ValueError) as error:
        raise InvalidPlannedRangesError(
            f"the plan of step {step} has invalid ranges: {error}",
            expected="(start, stop) pairs of non-negative integers for each member",
        ) from error


def _count(number: SupportsIndex) -> int:
    count = operator.index(number)
    if count < 0:
        raise ValueError(f"{count} is negative")
    return count
