"""What a workload answers, checked before the others hear of it: they could not say whose mistake it was."""

import dataclasses
import operator
from collections.abc import Mapping
from typing import SupportsIndex

import numpy as np

from hydra_node.collective.errors import InvalidContributionError, InvalidPlannedRangesError
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import Contribution
from hydra_node.collective.tensor.vectors import DTYPE, MAX_SIZE


def contribution(given: Contribution, step: int) -> Contribution:
    """The same with plain integers; raises InvalidContributionError."""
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
            expected="an array of one dimension of float32, not empty",
        )
    try:
        samples, told = _count(given.samples), _count(given.telemetry.samples)
    except (TypeError, ValueError) as error:
        raise InvalidContributionError(
            f"the contribution to step {step} is of {given.samples!r} samples", expected="a whole number, 0 or more"
        ) from error
    return dataclasses.replace(given, samples=samples, telemetry=dataclasses.replace(given.telemetry, samples=told))


def plan(given: Mapping[str, Ranges], step: int) -> dict[str, Ranges]:
    """The same with plain integers; raises InvalidPlannedRangesError."""
    try:
        return {peer: tuple((_count(start), _count(stop)) for start, stop in ranges) for peer, ranges in given.items()}
    except (TypeError, ValueError) as error:
        raise InvalidPlannedRangesError(
            f"the plan of step {step} has ranges that are none: {error}",
            expected="pairs of whole numbers (start, stop) for each member",
        ) from error


def _count(number: SupportsIndex) -> int:
    count = operator.index(number)
    if count < 0:
        raise ValueError(f"{count} is below 0")
    return count
