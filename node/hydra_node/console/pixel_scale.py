"""Pictures that a model would see on another scale than from 0 to 1."""

from __future__ import annotations

from typing import Any

from numpy.typing import NDArray

DIMMEST = 0.1
"""No set of pictures is so dark; one that is scaled twice is."""


def misfit(features: NDArray[Any], scale: float = 1.0) -> str:
    """What is wrong with features (n, ...) once they are divided by `scale`; empty if nothing is.

    Only pictures have such a range, and those below 0 are taken for standardised.
    """
    if features.ndim < 3 or features.min() < 0:
        return ""
    brightest = float(features.max()) / scale
    if DIMMEST <= brightest <= 1:
        return ""
    return f"the model would see pixels from 0 to {brightest:g}, and learns best from 0 to 1"
