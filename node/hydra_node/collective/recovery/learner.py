"""Catching up: following the log through one donor."""

import hashlib
from collections.abc import Callable, Iterable

import msgspec

from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.messages import Message, Status

Send = Callable[[Iterable[str], Message], None]

DONOR_BEATS = 4
LONGEST_BEATS = 600
"""A donor that has not answered for so long will not: those who wait for others, too, may be asked for hours."""


class Learner:
    """Follows one donor at a time, not the leader where another is at hand; a silent or lying one is replaced.

    One question is under way at a time: a donor answers each with up to a batch of entries, and passes on by itself
    what is committed later. Once everything that the donor has is applied here, the leader is asked for a place in the
    next view.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._donor: str | None = None
        self._previous: str | None = None
        self._asked_at: float | None = None
        self._patience = DONOR_BEATS * context.options.beat
        self._head: int | None = None
        self._told_ready = False
        self._epoch = 0

    def beat(self, own: Log, discovered: Iterable[str], status: Status, now: float, send: Send) -> None:
        """Asks again, which also tells the donor that this one still follows; another donor if it was silent."""
        if (epoch := max(self._context.rule().epoch, own.view.epoch)) != self._epoch:
            # now somebody is at work, however long others were asked in vain
            self._epoch, self._previous, self._donor = epoch, None, None
            self._patience = DONOR_BEATS * self._context.options.beat
        overdue = self._asked_at is not None and now - self._asked_at > self._patience
        if overdue:
            self._patience = min(2 * self._patience, LONGEST_BEATS * self._context.options.beat)
        if overdue or self._donor is None:
            self._choose(own, discovered)
        self._told_ready = False
        self._ask(status, now, send)
        self.go_on(own, status, now, send)

    def go_on(self, own: Log, status: Status, now: float, send: Send) -> None:
        """Asks for what the donor has and this one lacks, or for a place in the view if that is nothing."""
        if self._head is None or own.height < self._head:
            self._ask(status, now, send)
        elif self._context.settled and not self._told_ready:
            self._told_ready = True
            send(sorted(self._leaders(own)), msgspec.structs.replace(status, ready=True))

    def heard(self, sender: str, head: int, own: Log, grew: bool, now: float) -> None:
        """A message of the donor, whose log reaches `head`: was it the answer, or only something newer?"""
        if sender != self._donor:
            return
        self._head = head
        if self._asked_at is not None and (grew or head <= own.height):
            self._patience = max(DONOR_BEATS * self._context.options.beat, 2 * (now - self._asked_at))
            self._asked_at = None

    def follow(self, peer: str, took: float) -> None:
        """Goes on with one that gave the state, which `took` so many seconds: it keeps what comes after it."""
        self._previous = self._donor = peer
        self._head = self._asked_at = None
        # a result is no larger than a state, and two copies of it would come later than one
        self._patience = max(self._patience, took)

    def behind(self, height: int) -> None:
        """The swarm is at `height` already."""
        if self._head is not None:
            self._head = max(self._head, height)

    def gone(self, peer: str) -> None:
        """A closed connection ends its donations."""
        if peer == self._donor:
            self._donor = self._asked_at = None

    def _ask(self, status: Status, now: float, send: Send) -> None:
        if self._asked_at is None and self._donor is not None:
            self._asked_at = now
            send((self._donor,), msgspec.structs.replace(status, follow=True, ask=True))

    def distrust(self, peer: str) -> None:
        """Never again asks one that sent what does not fit."""
        self._context.distrusted.add(peer)
        self.gone(peer)

    def _leaders(self, own: Log) -> set[str]:
        """Who leads, and who would if that one were gone, which may only seem so from here."""
        others = [peer for peer in own.view.members if peer != self._context.me]
        present = [peer for peer in others if peer not in self._context.down]
        return {*others[:1], *present[:1]}

    def _choose(self, own: Log, discovered: Iterable[str]) -> None:
        """The next donor in turn: members of the newest view known here, its leader last of them, then strangers."""
        me, (leader, *others) = self._context.me, own.view.members
        strangers = set(discovered) - set(own.view.members)
        order = [*in_turn(me, others), leader, *in_turn(me, strangers)]
        order = [peer for peer in order if peer not in self._context.distrusted and peer != me]
        order = [peer for peer in order if peer not in self._context.down] or order
        ruling = self._context.rule()
        if ruling.epoch > own.view.epoch:
            # of the old view only the founder is sure to have gone on
            order = [ruling.founders[-1], *(peer for peer in order if peer != ruling.founders[-1])]
        place = order.index(self._previous) + 1 if self._previous in order else 0
        self._previous = self._donor = order[place % len(order)] if order else None
        self._head = self._asked_at = None


def in_turn(me: str, peers: Iterable[str], salt: int = 0) -> list[str]:
    """A different order for each newcomer and `salt`, so that they do not all ask the same one."""
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{me} {salt} {peer}".encode()).digest())
