"""Which browser gets which micro-batch. Pure; times are in seconds, and sizes in a graph's counted operations.

The gateway never waits, so a result is useful only if it arrives while the gateway still has other work. `plan` is list
scheduling by earliest finish time (Topcuoglu, Hariri and Wu 2002), which stops at that moment.
"""

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

MAX_IN_FLIGHT = 2  # assignments that a browser holds, so that it computes one while it uploads the other
MARGIN = 1.1  # on a predicted time, because a late result wastes a phone's work
SMOOTHING = 0.5  # the weight of a new measurement


def smoothed(estimate: float, measured: float) -> float:
    """Return an exponential moving average. An `estimate` of zero stands for none."""
    if not estimate:
        return measured
    return estimate + SMOOTHING * (measured - estimate)


@dataclass(frozen=True, slots=True)
class BrowserSpeed:
    """A device's measured speed and link.

    Attributes:
        compute: The seconds for one counted operation.
        round_trip: The seconds for receiving the parameters and sending a result.
        upload: The seconds for sending a result.
    """

    compute: float
    round_trip: float
    upload: float

    @classmethod
    def of_trial(cls, size: int, computing: float, elapsed: float) -> Self:
        """Return the pace of a device that answered after `elapsed`, of which it spent `computing` on the gradient."""
        round_trip = elapsed - computing
        return cls(computing / size, round_trip, round_trip / 2)

    def after_idle(self, size: int, computing: float, elapsed: float, *, had_parameters: bool) -> Self:
        """Learn from a result for which the device had nothing else to do."""
        pace = replace(self, compute=smoothed(self.compute, computing / size))
        if had_parameters:
            return replace(pace, upload=smoothed(self.upload, elapsed - computing))
        round_trip = smoothed(self.round_trip, elapsed - computing)
        return replace(pace, round_trip=round_trip, upload=min(self.upload, round_trip))

    def after_queue(self, size: int, computing: float, gap: float) -> Self:
        """Learn from a result that came `gap` after the one before it. The slower of the two stages sets that gap."""
        is_link_bound = gap > MARGIN * computing
        upload = gap if is_link_bound else min(self.upload, gap)
        return replace(self, compute=smoothed(self.compute, computing / size), upload=smoothed(self.upload, upload))

    def finish(self, size: int, backlog: float, *, has_parameters: bool) -> float:
        """Return how long from now a result takes, if the device's earlier ones take `backlog`."""
        computing = size * self.compute
        transfer = self.upload if has_parameters else self.round_trip
        return max(computing + transfer, backlog + max(computing, self.upload))


class MeasuredBrowser(NamedTuple):
    """A browser whose speed is known, so that the scheduler can give it work.

    Attributes:
        pace: The browser's speed and link.
        backlog: The seconds until the browser should have answered its current assignments.
        has_parameters: Whether the browser has been sent the parameters of this gradient.
        room: How many assignments the browser can take now.
    """

    pace: BrowserSpeed
    backlog: float
    has_parameters: bool
    room: int


class PlannedAssignment(NamedTuple):
    """The indices of a micro-batch and of the candidate that gets it now, and the time until it should `finish`."""

    batch: int
    candidate: int
    finish: float


def plan(
    sizes: Sequence[int], candidates: Sequence[MeasuredBrowser], own_pace: float, own_backlog: float
) -> Iterator[PlannedAssignment]:
    """Yield the assignments to send now.

    Candidates without room take part too. Otherwise a slow device would get what a fast one could still deliver sooner.

    Args:
        sizes: The counted operations of each unassigned micro-batch, largest first.
        candidates: The browsers. Of two equal ones, the first is preferred.
        own_pace: The gateway's time for one operation.
        own_backlog: The seconds that the gateway needs for its current micro-batch and for the checks that are due.
    """
    if not sizes:
        return
    states = list(candidates)

    def finish(index: int, size: int) -> float:
        state = states[index]
        return state.pace.finish(size, state.backlog, has_parameters=state.has_parameters)

    def is_in_time(index: int, size: int) -> bool:
        return MARGIN * finish(index, size) <= own_finish - own_pace * size

    own_finish = own_backlog + own_pace * sum(sizes)
    queue = sorted((finish(index, sizes[0]), index) for index in range(len(states)))
    room = sum(state.room for state in states)
    remaining = list(range(len(sizes)))
    while queue and room and remaining:
        _, index = heapq.heappop(queue)
        state = states[index]
        if not is_in_time(index, sizes[remaining[-1]]):
            room -= state.room
            continue
        # A window of 30 seconds may be too much for a slow device, which can still deliver the short clips.
        batch = next(each for each in remaining if is_in_time(index, sizes[each]))
        size = sizes[batch]
        arrival = finish(index, size)
        if state.room:
            room -= 1
            yield PlannedAssignment(batch, index, arrival)
        own_finish -= own_pace * size
        remaining.remove(batch)
        states[index] = MeasuredBrowser(state.pace, arrival, True, max(0, state.room - 1))
        heapq.heappush(queue, (finish(index, size), index))
