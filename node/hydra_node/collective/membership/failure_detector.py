"""Who of the view is there: what is heard of each member, and which runs of it have ended."""

from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.record import View

LOST_BEATS = 3
"""How many times as long as usual a member must be silent to count as gone."""
FADING = 0.99
"""What is left of a long gap in what is heard of a member when it is heard the next time."""


class FailureDetector:
    """Keeps `context.down`: members that were silent for too long, or whose run has ended.

    How long is too long follows from the gaps seen before: on a quiet machine a stopped member is missed after three
    beats, on a busy one later, but never later than after `silence` seconds. `wake_at` is when to look again, `now` the
    time of the newest event.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._heard: dict[str, float] = {}
        self._gaps: dict[str, float] = {}
        self._runs: dict[str, int] = {}
        self._fallen: dict[str, int] = {}
        self.now = float("-inf")
        self.wake_at = float("-inf")

    def time(self, now: float) -> None:
        """Notices that this process was stopped or starved: that it heard nobody then says nothing about them."""
        if now - self.now > self._context.options.beat * 1.5:
            self._heard = dict.fromkeys(self._heard, now)
        self.now = now

    def heard(self, peer: str, now: float) -> None:
        """A sign of life. Who is not of the view has little to say, so its gaps say nothing of it as a member."""
        if peer not in self._heard:
            return
        # a silence in which it counted as gone is not its usual one: the next time it is missed as soon
        gap = 0.0 if peer in self._context.down else now - self._heard[peer]
        self._gaps[peer] = max(gap, FADING * self._gaps.get(peer, 0.0))
        self._heard[peer] = now

    def enter(self, view: View, now: float) -> None:
        """From now on these runs count. One that is new among them is there: what is known is of an earlier one."""
        runs = dict(zip(view.members, view.incarnations, strict=True))
        known = {peer for peer, run in runs.items() if run == self._runs.get(peer) or run < self._fallen.get(peer, 0)}
        self._heard = {peer: self._heard.get(peer, now) if peer in known else now for peer in runs}
        self._gaps = {peer: gap for peer, gap in self._gaps.items() if peer in known}
        self._context.down &= known
        self._runs = runs
        self.wake_at = now

    def begin(self, now: float) -> None:
        """This member has a vote from now on: others had no reason to speak to it before."""
        self._heard = dict.fromkeys(self._heard, now)
        self._gaps.clear()

    def watch(self, view: View, now: float) -> bool:
        """Counts as gone who has said nothing for too long; whether there is somebody new among them."""
        if now < self.wake_at:
            return False
        others = [peer for peer in view.members if peer != self._context.me]
        missed = {peer for peer in others if now >= self._missed_at(peer, now)} - self._context.down
        self._context.down |= missed
        there = (self._missed_at(peer, now) for peer in others if peer not in self._context.down)
        self.wake_at = min(there, default=now + self._context.options.silence)
        return bool(missed)

    def _missed_at(self, peer: str, now: float) -> float:
        options = self._context.options
        usual = max(options.beat, self._gaps.get(peer, 0.0))
        return self._heard.setdefault(peer, now) + min(options.silence, LOST_BEATS * usual)

    def note_run(self, view: View, peer: str, incarnation: int) -> None:
        """A member that says something is alive; a new run of it means that the old one, who voted, is not."""
        known = view.incarnation(peer)
        if known is None:
            return
        if incarnation > known:
            self._context.down.add(peer)
            self._fallen[peer] = incarnation
        elif incarnation == known and self._fallen.get(peer, 0) <= known:
            self._context.down.discard(peer)
