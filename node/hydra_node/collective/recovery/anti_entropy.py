"""Anti-entropy: members tell each other how far they are and what they lack (Demers et al. 1987)."""

from collections.abc import Iterable

import msgspec

from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Log

IDLE_BEATS = 6
"""After so long at one height a member looks further afield for somebody who is ahead."""
FAR_BEATS = 20
"""How often it does so anyway where no chain says that another epoch has begun."""


class AntiEntropy:
    """Knows how far the others are. It asks for what this member lacks at once, but only once a beat."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._heights: dict[str, int] = {}
        self._asked = False
        self._grace: float | None = None
        self._due = 0.0
        self._beats = 0
        self._idle_beats = 0
        self._beat_height = 0

    def beat(self) -> None:
        """From now on it may ask again."""
        self._asked = False

    def has_moved(self, height: int) -> bool:
        """Whether the log has grown since the last beat; to be asked once in each."""
        moved = height != self._beat_height
        self._beat_height = height
        self._idle_beats = 0 if moved else self._idle_beats + 1
        self._beats += 1
        return moved

    @property
    def is_idle(self) -> bool:
        """Whether the log has not grown for long."""
        return self._idle_beats >= IDLE_BEATS

    @property
    def looks_afield(self) -> bool:
        """Whether a member is to tell strangers, too, where it stands."""
        return self.is_idle or (not self._context.rule().by_chain and self._beats % FAR_BEATS == 0)

    def enter(self) -> None:
        """The log has another height."""
        self._grace = None

    def status(self, own: Log, slot: Slot | None) -> msg.Status:
        """Where this member stands, and what it lacks there."""
        base = msg.Status(
            incarnation=self._context.incarnation, genesis=own.genesis, height=own.height, view=own.view.number
        )
        return msgspec.structs.replace(base, **slot.lacking()) if slot is not None else base

    def heard(self, peer: str, height: int) -> None:
        """`peer` says how far it is."""
        self._heights[peer] = height

    def behind(self, peers: Iterable[str], height: int) -> tuple[str, ...]:
        """Those of `peers` that are not known to have got as far."""
        return tuple(peer for peer in peers if self._heights.get(peer, 0) < height)

    def ask_members(self, own: Log | None, slot: Slot | None) -> None:
        """Asks all other members, if there is something that this one is known to lack."""
        if self._context.lacking and not self._asked and own is not None and slot is not None:
            self._asked = True
            self._context.send([peer for peer in own.view.members if peer != self._context.me], self.status(own, slot))
        self._context.lacking = False

    def ask_entries(self, peer: str, height: int, own: Log, slot: Slot | None, now: float) -> None:
        """Asks `peer`, which is at `height`, for what was committed there.

        A step that is only just committed is rather on its way here than lost, and a second copy would delay it: it
        gets as long again as it has taken so far.
        """
        if self._asked:
            return
        if height == own.height + 1:
            if self._grace is None:
                current = slot.round if slot is not None else None
                taken = now - current.started if current is not None else 0.0
                self._grace = max(self._context.options.beat, taken)
                self._due = now + self._grace
            if now < self._due:
                return
            self._due = now + self._grace
        self._asked = True
        self._context.send((peer,), msgspec.structs.replace(self.status(own, slot), ask=True))
