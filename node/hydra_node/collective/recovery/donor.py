"""Helping those who catch up: entries when they ask, and new ones once committed."""

import math
from collections.abc import Callable, Iterable

from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.messages import Message
from hydra_node.collective.protocol.record import ViewRecord

BATCH_BYTES = 4 * 1024 * 1024
FOLLOW_BEATS = 10
TRAVEL_BEATS = 600
"""How long what comes after a state is kept for somebody to whom it may still be on its way."""


class Donor:
    """Knows who follows this member's log; each question gets one answer of about BATCH_BYTES at most."""

    def __init__(self, context: Context, send: Callable[[Iterable[str], Message], None]) -> None:
        self._context = context
        self._send = send
        self._followers: dict[str, float] = {}
        self._told: dict[str, int] = {}
        self._needs: dict[str, int] = {}

    def followers(self, now: float) -> tuple[str, ...]:
        """Peers that are catching up with this one's help."""
        recent = now - FOLLOW_BEATS * self._context.options.beat
        return tuple(peer for peer, at in self._followers.items() if at >= recent)

    def follow(self, peer: str, now: float) -> None:
        """From now on `peer` is told of what is committed; it says so again every beat."""
        self._followers[peer] = now

    def gone(self, peer: str) -> None:
        """A closed connection ends it."""
        self._followers.pop(peer, None)
        self._told.pop(peer, None)
        self._needs.pop(peer, None)

    def answer(self, own: Log, peer: str, height: int, is_member: bool) -> None:
        """Sends the entries from `height` on, or says that they are kept no longer."""
        entries = own.since(height, BATCH_BYTES)
        if not entries and not is_member:
            # two that catch up must not take each other for the swarm
            return
        if entries is None:
            self._send((peer,), msg.Behind(height=own.height))
        else:
            self._needs[peer], self._told[peer] = height, height + len(entries)
            self._send((peer,), msg.Committed(height=own.height, payload=msg.pack_entries(entries)))

    def pass_on(self, own: Log, entry: Entry, now: float) -> None:
        """Tells the followers of a new entry, if they were sent all before it: others could not use it yet.

        A follower that is a member now hears of the next ones as such.
        """
        height = entry.record.height
        near = [peer for peer in self.followers(now) if self._told.get(peer) == height]
        if near:
            self._send(near, msg.Committed(height=own.height, payload=msg.pack_entries([entry])))
            self._told |= dict.fromkeys(near, height + 1)
        # A member whose state differs contributes nothing until it has the one that it was given.
        record = entry.record
        for peer in own.view.members if isinstance(record, ViewRecord) else record.contributors:
            self.gone(peer)
        own.needed_from = min((self._needs.get(peer, math.inf) for peer in self.followers(now)), default=math.inf)

    def reserve(self, peer: str, own: Log, height: int, now: float) -> None:
        """Keeps the entries from `height` on for `peer`, which will ask for them when it has the state before them."""
        self._followers[peer] = now + TRAVEL_BEATS * self._context.options.beat
        self._needs[peer] = height
        self._told.pop(peer, None)
        own.needed_from = min(own.needed_from, height)
