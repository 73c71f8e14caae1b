"""Decide which browser computes which micro-batch, from the measured speed of each browser and of its connection.

The gateway never waits, so a result is useful only if it arrives while the gateway still has other work. `plan` is list
scheduling by earliest finish time (Topcuoglu, Hariri and Wu 2002), which stops at that moment. The functions are pure.
Times are in seconds, and the size of a micro-batch is the number of arithmetic operations in its gradient.
"""

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

MAX_IN_FLIGHT = 2  # assignments that a browser holds, so that it computes one while it uploads the other
MARGIN = 1.1  # on a predicted time, because a late result wastes a phone's work
SMOOTHING = 0.5  # the weight of a new measurement


def smoothed(estimate: float, measured: float) -> float:
    """Update an exponential moving average with a new measurement.

    An `estimate` of zero means that there is none yet.
    """
    if not estimate:
        return measured
    return estimate + SMOOTHING * (measured - estimate)


@dataclass(frozen=True, slots=True)
class BrowserSpeed:
    """An estimate of how fast a browser computes and transfers gradients, for scheduling its work.

    Attributes:
        compute: The seconds for one arithmetic operation.
        round_trip: The seconds for receiving the model's weights and sending a gradient.
        upload: The seconds for only sending a gradient.
    """

    compute: float
    round_trip: float
    upload: float

    @classmethod
    def of_trial(cls, size: int, computing: float, elapsed: float) -> Self:
        """Estimate a browser's speed from a single test assignment.

        Args:
            size: The arithmetic operations of the assignment.
            computing: The seconds that the browser has spent on them.
            elapsed: The seconds from sending the assignment to receiving the result.
        """
        round_trip = elapsed - computing
        return cls(computing / size, round_trip, round_trip / 2)

    def after_idle(self, size: int, computing: float, elapsed: float, *, had_parameters: bool) -> Self:
        """Return the speed estimate updated with a result for which the browser had no earlier assignment to finish.

        Args:
            size: The arithmetic operations of the assignment.
            computing: The seconds that the browser has spent on them.
            elapsed: The seconds from sending the assignment to receiving the result. The remainder was spent on
                transfers.
            had_parameters: Whether the browser already had the weights, so that the transfer was only an upload.
        """
        pace = replace(self, compute=smoothed(self.compute, computing / size))
        if had_parameters:
            return replace(pace, upload=smoothed(self.upload, elapsed - computing))
        round_trip = smoothed(self.round_trip, elapsed - computing)
        return replace(pace, round_trip=round_trip, upload=min(self.upload, round_trip))

    def after_queue(self, size: int, computing: float, gap: float) -> Self:
        """Return the speed estimate updated with a result whose assignment had to wait behind an earlier one.

        A browser computes one result while it uploads another, so the slower of these two stages sets the gap between
        results.

        Args:
            size: The arithmetic operations of the assignment.
            computing: The seconds that the browser has spent on them.
            gap: The seconds since the browser's previous result.
        """
        is_link_bound = gap > MARGIN * computing
        upload = gap if is_link_bound else min(self.upload, gap)
        return replace(self, compute=smoothed(self.compute, computing / size), upload=smoothed(self.upload, upload))

    def finish(self, size: int, backlog: float, *, has_parameters: bool) -> float:
        """Predict the seconds from now until the browser's result would arrive, if it got a micro-batch now.

        Args:
            size: The arithmetic operations of the micro-batch.
            backlog: The seconds until the browser has answered its earlier assignments.
            has_parameters: Whether the browser already has this step's weights.
        """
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
    """The scheduler's decision to send a micro-batch to a browser now.

    Attributes:
        batch: The micro-batch's index among the `sizes` given to `plan`.
        candidate: The browser's index among the `candidates`.
        finish: The predicted seconds until the result arrives.
    """

    batch: int
    candidate: int
    finish: float


def plan(
    sizes: Sequence[int], candidates: Sequence[MeasuredBrowser], own_pace: float, own_backlog: float
) -> Iterator[PlannedAssignment]:
    """Choose the micro-batches to send to browsers now: those that should be done before the gateway runs out of work.

    Browsers without room for an assignment take part in the plan too. Otherwise, a slow device would get a micro-batch
    that a fast one could still deliver sooner.

    Args:
        sizes: The arithmetic operations of each unassigned micro-batch, largest first.
        candidates: The browsers. Of two equal ones, the first is preferred.
        own_pace: The gateway's own seconds for one operation.
        own_backlog: The seconds that the gateway needs for its current micro-batch and for the checks that are due.
    """
    if not sizes:
        return
    states = list(candidates)

    def finish(index: int, size: int) -> float:
        state = states[index]
        return state.pace.finish(size, state.backlog, has_parameters=state.has_parameters)

    def is_in_time(index: int, size: int) -> bool:
        # If the browser takes this micro-batch, the gateway runs out of work earlier by the time that it would have
        # needed for it.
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
        # Take the largest micro-batch that is in time. A slow device may be unable to deliver 30 seconds of audio, but
        # short clips.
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
