"""Detection of image data that is not scaled to [0, 1]."""

from __future__ import annotations

from typing import Any

from numpy.typing import NDArray

from hydra_node.cli.console.output import Output

SAMPLE_ROWS = 256
MIN_PEAK = 0.1
"""If the brightest pixel is below this value, the images were probably scaled twice."""


def warn(output: Output, features: NDArray[Any]) -> None:
    """Suggest `--scale` if the scaled `features` are images outside the usual range."""
    if warning := check_range(features):
        output.event("unusual_scale", f"{warning}: set --scale to the maximum pixel value")


def check_range(features: NDArray[Any], scale: float = 1.0) -> str:
    """Return a warning if `features` of shape (n, ...) divided by `scale` look wrongly scaled, otherwise "".

    Only images are checked. Images with negative values are assumed to be standardized.
    """
    if features.ndim < 3 or features.min() < 0:
        return ""
    brightest = float(features.max()) / scale
    if MIN_PEAK <= brightest <= 1:
        return ""
    return f"scaled pixels range from 0 to {brightest:g}, but the model expects 0 to 1"
