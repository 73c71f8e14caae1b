"""The lowering of connectionist temporal classification (Graves et al. 2006), the loss of `functional.ctc_loss`.

A transcript of L labels has 2L + 1 *states*: its labels, with a blank around each. The loss sums over all paths through
the states, frame by frame. A graph has no loops, so each frame adds nodes. To keep those few, the sums from the start
and from the end advance together, and the backward pass needs no recursion of its own.
"""

from collections.abc import Sequence

from hydra_node.compute.exact.builder import UnsupportedOperatorError, Value, concat, equal, scatter_add, where
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.lowering.indexing import flip, gather_elements
from hydra_node.compute.exact.lowering.pointwise import maximum
from hydra_node.compute.exact.lowering.registry import lowers

_NEVER = -1e30
"""The logarithm of a probability of zero. With minus infinity, subtracting a maximum would give NaN."""


@lowers("_ctc_loss")
def ctc_loss(
    log_probs: Value,
    targets: Value,
    frames: Value | Sequence[int],
    labels: Value | Sequence[int],
    blank: int,
    _zero_infinity: bool,
) -> tuple[Value, Value]:
    """Return each sample's loss (B,), and the probability (B, T, states) that a frame is in a state.

    torch passes the second result only to the backward operator.
    """
    if not (isinstance(frames, Value) and isinstance(labels, Value) and targets.rank == 2):
        raise UnsupportedOperatorError(
            "the model passes lists of lengths, or joined targets, to ctc_loss",
            remedy="pass the lengths as tensors, and the targets as one padded row for each sample",
        )
    length, samples, _ = log_probs.shape
    builder = log_probs.builder
    symbols = _state_symbols(targets, blank)
    states = symbols.shape[1]
    position = builder.range(states)
    last = 2 * labels.reshape((samples, 1))
    at_end = where(equal(position, last), 0.0, _NEVER)

    # A padding frame keeps every path in the last blank.
    heard = gather_elements(log_probs, 2, symbols.expand((length, samples, states)))
    is_frame = builder.range(length, 2) < frames.reshape((samples, 1))
    emitted = where(is_frame, where(position <= last, maximum(heard, _NEVER), _NEVER), at_end)

    at_start = where(equal(position, 0), 0.0, _NEVER).expand((samples, states))
    sums = _sum_paths(
        concat([at_start, flip(at_end, [1])], 0),
        concat([emitted, flip(emitted, [0, 2])], 1),
        concat([symbols, flip(symbols, [1])], 0),
    )
    through = (sums.narrow(1, 0, samples) + flip(sums.narrow(1, samples, samples), [0, 2]) + emitted).move(0, 1)
    # Each frame's states add up to the same total. Dividing by the frame's own keeps rounding errors from adding up.
    totals = _log_sum_exp(through, 2)
    loss = -totals.narrow(1, 0, 1).reshape((samples,))
    return where(loss < -_NEVER / 2, loss, float("inf")), (through - totals).apply(Operator.EXP)


@lowers("_ctc_loss_backward")
def ctc_loss_backward(gradient: Value, log_probs: Value, targets: Value, frames: Value, *results: object) -> Value:
    """Return the gradient as torch defines it, which assumes that `log_probs` come from a softmax."""
    _, loss, occupancy, blank, zero_infinity = results
    assert isinstance(loss, Value) and isinstance(occupancy, Value) and isinstance(blank, int)
    length, samples, classes = log_probs.shape
    builder = log_probs.builder
    rows = _state_symbols(targets, blank) + builder.range(samples, 1) * classes
    expected = scatter_add(occupancy.move(1, 2), rows, samples * classes).reshape((samples, classes, length)).move(2, 0)
    difference = (log_probs.apply(Operator.EXP) - expected) * gradient.reshape((samples, 1))
    is_possible = (loss < float("inf")).reshape((samples, 1))
    difference = where(is_possible, difference, 0.0 if zero_infinity else float("nan"))
    return where(builder.range(length, 2) < frames.reshape((samples, 1)), difference, 0.0)


def _state_symbols(targets: Value, blank: int) -> Value:
    """Return the class (B, 2 L + 1) that each state emits."""
    position = targets.builder.range(2 * targets.shape[1] + 1)
    labels = gather_elements(targets, 1, (position // 2).expand((targets.shape[0], *position.shape)))
    return where(equal(position & 1, 1), labels, blank)


def _sum_paths(start: Value, emitted: Value, symbols: Value) -> Value:
    """Return the log probability (T, B, states) of entering each state at each frame, before that frame's emission."""
    length, samples, states = emitted.shape
    builder = start.builder

    def predecessors(row: Value, padding: float) -> Value:
        """Return (B, 3, states): the values of the state before the previous one, the previous one, and the same."""
        padded = concat([builder.constant(padding, row.kind).expand((samples, 2)), row], 1)
        return padded.strided((samples, 3, states), (states + 2, 1, 1))

    # A path may skip the blank between two labels only if they differ.
    is_repeated = equal(predecessors(symbols, 0), symbols.reshape((samples, 1, states)))
    penalty = where(is_repeated & equal(builder.range(3, 1), 0), _NEVER, 0.0)
    sums = []
    row = start
    for frame in range(length):
        sums.append(_log_sum_exp(penalty + predecessors(row, _NEVER), 1).reshape((1, samples, states)))
        row = (sums[-1] + emitted.narrow(0, frame, 1)).reshape((samples, states))
    return concat(sums, 0)


def _log_sum_exp(values: Value, axis: int) -> Value:
    peak = values.max([axis])
    return (values - peak).apply(Operator.EXP).sum([axis]).apply(Operator.LOG) + peak
