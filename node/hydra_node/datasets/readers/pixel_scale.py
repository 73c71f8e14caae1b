"""Choose the divisor that brings arrays of pixels to about 0 to 1, for which the built-in networks are tuned.

An array does not say what white is: 1, 16, 255 and 65,535 are all common, and a camera of 12 bits fills only a part of
its 16. The largest value is no answer either, because one hot pixel would darken all pictures. So the divisor is the
power of two that nearly all pictures stay below, which also makes it the same for most samples of one source.
"""

import math
from collections import Counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column

_COVERED_SHARE = 0.95
_USUAL_SCALES = {-1: 1.0, 0: 1.0, 1: 1.0, 7: 255.0, 8: 255.0, 15: 65535.0, 16: 65535.0}
"""The divisor for pictures of about a usual depth, by their number of bits."""
_STANDARDIZED_BITS = range(-1, 4)
_DEVIATIONS = 3
_MAX_BITS = 100  # within the range of float32
_MAX_EXCESS = 8


class PixelRange:
    """How bright the arrays of one column get. Only arrays of two or more dimensions count as pictures.

    A flat array is a row of a table, whose network scales each feature by itself.
    """

    def __init__(self) -> None:
        self._bits = Counter[int]()  # the number of pictures whose peak needs so many bits
        self._is_signed = False

    def add(self, array: NDArray[Any]) -> None:
        """Count one array of numbers."""
        if array.ndim < 2:
            return
        peak = float(array.max())
        if array.min() < 0:
            # Pixels that were standardized one by one have rare, huge values, which say nothing about the others.
            self._is_signed = True
            with np.errstate(over="ignore"):  # conversion rejects such values, with their location
                peak = _DEVIATIONS * math.sqrt(np.square(array, dtype=np.float64).mean())
        if 0 < peak < math.inf:
            self._bits[min(max(math.ceil(math.log2(peak)), -_MAX_BITS), _MAX_BITS)] += 1

    @property
    def scale(self) -> float:
        """The divisor for the column's arrays. It is 1 if they are no pictures, or are already scaled."""
        ascending = sorted(self._bits.elements())
        bits = ascending[int(_COVERED_SHARE * len(ascending))] if ascending else 0
        if self._is_signed and bits in _STANDARDIZED_BITS:
            return 1.0
        return _USUAL_SCALES.get(bits, 2.0**bits)


def has_other_range(own: Column, other: Column) -> bool:
    """Return whether a file's pixels clearly have another range than those of the `other` data, whose scale they get.

    `own` is the file's column with its inferred scale. Dark pictures prove nothing, so a smaller range counts only if
    it consists of fractions where the other data has bytes. Bytes with the scale 1 may have been left unscaled.
    """
    if other.dtype == "uint8" and own.dtype != "uint8" and own.scale == 1:
        return other.scale > _MAX_EXCESS
    is_known = other.scale != 1 or (other.dtype, own.dtype) == ("float32", "uint8")
    return is_known and own.scale > _MAX_EXCESS * other.scale
