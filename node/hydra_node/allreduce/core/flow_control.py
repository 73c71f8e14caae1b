"""Decides when the leader pauses training, so that peers that are joining (*learners*) can catch up.

A learner must download the result of every step that it has missed. If the steps already fill the members' uplinks,
results are committed faster than they can be sent to it, and it never arrives. So it asks the leader to wait, as a
lagging node does in a replicated database such as Galera.

The request costs nothing, and nobody can check it. Pauses are therefore paid from a token bucket, which all learners
share so that further identities gain nothing.
"""

MIN_PAUSE_BUDGET = 40.0  # seconds
BUDGET_VECTORS = 12  # the longest pause, in vector transfers; a committee restarts after 20 at the earliest
REFILL_RATE = 0.1  # seconds of pause for each second of training
REQUEST_SECONDS = 3.0  # after which a request lapses, unless a heartbeat has renewed it


class FlowControl:
    """Tracks which joining peers have asked the leader to pause between steps, and limits the total pause time."""

    def __init__(self) -> None:
        self._requests: dict[str, tuple[int, float]] = {}  # each learner's height, and when it last asked
        self._spent = 0.0
        self._checked_at = 0.0
        self._is_pausing = False
        self._is_exhausted = False

    def observe(self, peer: str, *, height: int, asks_to_pause: bool, now: float) -> None:
        """Note a heartbeat in which `peer` reports the length of its log, and whether it asks the leader to pause."""
        self._drop_lapsed_requests(now)
        if asks_to_pause:
            self._requests[peer] = height, now
        elif peer in self._requests:
            self._requests[peer] = height, self._requests[peer][1]

    def should_pause(self, height: int, vector_seconds: float, now: float) -> bool:
        """Return whether the leader should delay the next step for a peer that is catching up.

        Call it again at least once per heartbeat until it returns False.

        Args:
            height: The length of a log that contains every committed step.
            vector_seconds: The time to send one step's result over a slow link.
            now: The current time, in seconds.
        """
        budget = max(MIN_PAUSE_BUDGET, BUDGET_VECTORS * vector_seconds)
        elapsed = now - self._checked_at
        self._checked_at = now
        if self._is_pausing:
            self._spent = min(budget, self._spent + elapsed)
        else:
            self._spent = max(0.0, self._spent - REFILL_RATE * elapsed)

        # An empty bucket must fill completely. Otherwise one hopeless learner would use up each second as it accrues,
        # and no pause would ever be long enough for the others.
        if self._spent >= budget:
            self._is_exhausted = True
        elif self._spent == 0:
            self._is_exhausted = False

        self._drop_lapsed_requests(now)
        is_wanted = any(reached < height for reached, _ in self._requests.values())
        self._is_pausing = is_wanted and not self._is_exhausted
        return self._is_pausing

    def _drop_lapsed_requests(self, now: float) -> None:
        oldest = now - REQUEST_SECONDS
        self._requests = {peer: (height, at) for peer, (height, at) in self._requests.items() if at >= oldest}
