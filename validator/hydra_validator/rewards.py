"""Pro-rata reward splitting."""

from collections.abc import Sequence


def split(reward: int, weights: Sequence[int]) -> list[int]:
    """Split `reward` in proportion to `weights`, rounding down so that the sum never exceeds it.

    >>> split(100, [1, 1, 1])
    [33, 33, 33]
    """
    total = sum(weights)
    return [reward * weight // total if total else 0 for weight in weights]
