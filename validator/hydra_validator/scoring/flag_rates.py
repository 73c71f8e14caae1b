"""Estimate how many items of a submission are junk from how many a check has flagged, and choose which to reject.

A check flags most junk, but also some honest items, so a single flag proves little. What counts is the excess of flags
over those that an honest submission would get (Rogan and Gladen 1978). Without an excess nothing is rejected, so an
honest submission keeps its hard and unusual items.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.rows import Mask, Values

_CHANCE, _CHANCE_IN_LARGE, _LARGE = 1.5, 2.0, 50
"""Standard deviations of the number of flags that are put down to chance. Below `_LARGE` items, two excuse too much."""
_OVERSHOOT = 1.25  # the ranking is imperfect, so more items go than are estimated to be junk
_RATE_SAMPLE = 500  # items from which a rate is typically estimated
_LEAST_CONTRAST = 0.2  # between the two rates, below which flags say nothing


def select_junk(suspicion: NDArray[Any], flagged: Mask, honest_rate: float | Values, junk_rate: float) -> Mask:
    """Return a mask (n,) of the items of a submission to reject, after an imperfect check has flagged some of them.

    The number of junk items is estimated from the excess of flags over what chance explains. That many of the most
    suspicious items are selected, and a quarter more. If an honest submission could have as many flags, none is.

    Args:
        suspicion: A number (n,) for each item. The highest are rejected first.
        flagged: The mask (n,) of the items that failed the check.
        honest_rate: The chance that an honest item is flagged, for all items or for each (n,).
        junk_rate: The chance that a junk item is flagged.
    """
    selected = np.zeros(len(flagged), np.bool_)
    if not flagged.any():
        return selected
    rates = np.broadcast_to(honest_rate, len(flagged))
    expected = math.fsum(rates)
    contrast = junk_rate - expected / len(flagged)
    if contrast < _LEAST_CONTRAST:
        return selected
    # The rates are estimates themselves, and their error does not average out in a large submission.
    deviation = math.sqrt(math.fsum(rates * (1 - rates)) * max(1, len(rates) / _RATE_SAMPLE))
    chance = _CHANCE_IN_LARGE if len(flagged) >= _LARGE else _CHANCE
    excess = max(0.0, int(flagged.sum()) - expected - chance * deviation)
    count = round(_OVERSHOOT * excess / contrast)
    selected[np.argsort(-suspicion, kind="stable")[:count]] = True
    return selected


def rate(flagged: Mask) -> float:
    """Estimate the chance that an item is flagged from a sample's mask, by Laplace's rule, which never gives 0 or 1."""
    return (int(flagged.sum()) + 1) / (len(flagged) + 2)


def percentile(values: NDArray[Any], percent: int) -> float:
    """Return a percentile of `values` by picking one of them.

    Nothing is interpolated, so all machines agree exactly.
    """
    return float(np.sort(values)[(len(values) - 1) * percent // 100])
