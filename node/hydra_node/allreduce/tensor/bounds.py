"""Upper limits on the L2 norm of a step's averaged gradient, which anybody can check without recomputing the step.

Validators recompute only a few steps, so a single false value usually stays in the model, and its size must be limited.
`vectors.clip_factors` limits a false gradient, but the member that sums a slice of the gradients could still sign any
sum. By the triangle inequality, the norm of a true sum is at most the weighted sum of the gradients' norms, and
quantization increases it by at most a known factor. Members and validators refuse a sum with a larger norm.

Machines round norms differently. So `vote_limit` allows a little more than `shard_limit`, and `audit_limit` a little
more than `vote_limit`. Otherwise a liar could choose a norm that passes one check and fails the next, and so have an
honest leader replaced or a committed step refused.
"""

from collections.abc import Sequence

from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.allreduce.tensor.vectors import DTYPE, NORM_SLACK

_MARGIN = 1.002
_UNDERFLOW = 1e-13  # below this norm, float32's errors are no longer relative


def shard_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm that the weighted, quantized sum of gradient slices with these `norms` can have."""
    total = _UNDERFLOW
    for norm, weight in zip(norms, weights, strict=True):  # `sum` compensates its rounding, and gives other bits
        # Owners use float32 weights, and that rounding changes the tiny weight of a huge contribution by much.
        total += norm * float(DTYPE.type(weight))
    return _MARGIN * CODECS[codec].max_growth * total


def vote_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm that a step's averaged gradient may have for a member to vote for the step.

    If each summed slice is within its `shard_limit`, the whole result is within this limit (Minkowski's inequality).
    That requires the leader to have checked each gradient's signed norm against the measured norms of its slices.

    Args:
        norms: The L2 norm that each member has signed for its gradient.
        weights: The factor of each gradient in the average.
        codec: The name of the wire format to which the result is quantized.
    """
    return _MARGIN * NORM_SLACK * shard_limit(norms, weights, codec) + 100 * _UNDERFLOW


def audit_limit(norms: Sequence[float], weights: Sequence[float], codec: str) -> float:
    """Return the largest L2 norm of an averaged gradient that validators certify, given its terms' signed `norms`."""
    return _MARGIN * vote_limit(norms, weights, codec)
