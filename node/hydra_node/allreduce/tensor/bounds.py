"""Upper limits on the L2 norm of a step's averaged gradient, which anybody can check without recomputing the step.

Audits draw few steps, so most single lies stay in the model. `vectors.clip_factors` bounds a false contribution, but
the member that sums a slice could still sign any sum. By the triangle inequality, a true sum is no longer than its
weighted terms together, and quantization lengthens it by a known factor at most. Members and validators refuse anything
longer.

Machines round norms differently. Each of the three limits below therefore allows a little more than the one before, or
a liar could aim between two of them, and have an honest leader deposed or a committed step refused.
"""

from collections.abc import Sequence

from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.allreduce.tensor.vectors import DTYPE, NORM_SLACK

_MARGIN = 1.002
_UNDERFLOW = 1e-13  # below this norm, float32's errors are no longer relative


def shard_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm that the weighted, quantized sum of gradient slices with these `norms` can have."""
    total = _UNDERFLOW
    for norm, weight in zip(norms, weights, strict=True):  # `sum` rounds differently from Python 3.12 on
        # Owners use float32 weights, and that rounding changes the tiny weight of a huge contribution by much.
        total += norm * float(DTYPE.type(weight))
    return _MARGIN * CODECS[codec].max_growth * total


def vote_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm of an averaged gradient for which a member votes, given the gradients' signed `norms`.

    Slices that are within their `shard_limit` always pass together (Minkowski's inequality), if the leader has compared
    the slices' measured norms with the signed ones.
    """
    return _MARGIN * NORM_SLACK * shard_limit(norms, weights, codec) + 100 * _UNDERFLOW


def audit_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm of an averaged gradient that validators certify, given its terms' signed `norms`."""
    return _MARGIN * vote_limit(norms, weights, codec)
