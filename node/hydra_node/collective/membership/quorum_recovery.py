"""How a swarm without a chain goes on when most of its members have forgotten what they voted.

Nobody can rule that somebody is gone for good. But once each member of the view is there again and says which run of it
this is, all know that too few are left who have a vote in it: it will never decide anything more. Then the one that has
come furthest begins an epoch, as after a takeover through a chain, and the signatures of all those members prove it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.messages import Genesis, GenesisVote, Message, Status
from hydra_node.collective.protocol.record import EPOCH_VIEWS, Record, ViewRecord

STAND_IN_VIEW = 2
"""In a view of so many a new run votes in the place of the old one, as long as the other member remembers."""
UNHEARD = 24
"""How many times longer than for anybody a member that comes back waits for those who are said to be there."""
MINUTE = 60 * 10**9
"""In nanoseconds, in which runs are numbered."""


@dataclass(frozen=True, slots=True)
class _Place:
    """What a peer last said of itself, and when it was heard."""

    incarnation: int
    reached: tuple[int, int]
    heard: float


class QuorumRecovery:
    """Knows where the others stand, and collects their signatures if it is for this member to go on first."""

    def __init__(self, context: Context, send: Callable[[Iterable[str], Message], None]) -> None:
        self._context = context
        self._send = send
        self._places: dict[str, _Place] = {}
        self._began: float | None = None
        self._proposed: tuple[ViewRecord, float] | None = None
        self._votes: dict[str, bytes] = {}
        self._agreed = (0, b"")

    def heard(self, peer: str, status: Status, now: float) -> None:
        """`peer` says which run of it this is, and how far it is."""
        self._places[peer] = _Place(status.incarnation, (status.view, status.height), now)

    def absent(self, own: Log, now: float) -> tuple[str, ...]:
        """Members of the view that were not heard of lately."""
        present = {self._context.me, *self._present(now)}
        return tuple(peer for peer in own.view.members if peer not in present)

    def is_due(self, own: Log, discovered: Iterable[str], now: float) -> bool:
        """Whether the view is dead for certain, and this member the one to go on first.

        Who has only just come back may not know of those who went on without it: it waits to hear of all `discovered`.
        """
        self._began = now if self._began is None else self._began
        context, view = self._context, own.view
        if context.rule().by_chain or not context.settled or self.absent(own, now):
            return False
        places = self._present(now)
        runs = {peer: place.incarnation for peer, place in places.items()} | {context.me: context.incarnation}
        voters = [peer for peer in view.members if runs[peer] == view.incarnation(peer)]
        if len(voters) >= view.majority or (voters and len(view.members) == STAND_IN_VIEW):
            return False
        patience = context.options.silence * (1 if set(discovered) <= set(self._places) else UNHEARD)
        if context.me not in voters and now < self._began + patience:
            return False
        mine = (view.number, own.height)
        return all((place.reached, context.me) < (mine, peer) for peer, place in places.items())

    def propose(self, own: Log, now: float) -> None:
        """Asks all members of the view to agree; if somebody does not for long, to another epoch."""
        members = own.view.members
        record = None if self._proposed is None else self._proposed[0]
        fresh = self._proposed is not None and now < self._proposed[1] + self._context.options.silence
        if record is None or record.previous_digest != own.head or not fresh:
            # Those who knew of an earlier attempt may all have forgotten it: numbers by the time are not given twice.
            epoch = max(own.view.epoch + 1, self._agreed[0] + 1, self._context.incarnation // MINUTE)
            record = own.takeover(epoch, self._context.me, self._context.incarnation)
            self._proposed, self._votes = (record, now), {}
        self._send(members, Genesis(record=record))

    def answer(self, sender: str, record: Record, own: Log) -> GenesisVote | None:
        """Agrees that `sender` goes on first, if it is as far as this member; but to one of an epoch only."""
        if self._context.rule().by_chain or not isinstance(record, ViewRecord) or not record.takes_over:
            return None
        records.check_whole(record)
        view, digest = record.next, records.digest(record)
        alone = (record.swarm, view.number, view.members) == (
            self._context.swarm,
            view.epoch * EPOCH_VIEWS,
            (sender,),
        )
        behind = (record.view, record.height) < (own.view.number, own.height)
        if not alone or behind or (view.epoch <= self._agreed[0] and digest != self._agreed[1]):
            return None
        self._agreed = (view.epoch, digest)
        return GenesisVote(digest=digest, signature=self._context.keys.sign(self._ballot(record)))

    def vote(self, sender: str, message: GenesisVote, own: Log) -> Entry | None:
        """Takes a signature; with those of all members the epoch begins by this entry."""
        if self._proposed is None:
            return None
        record, members = self._proposed[0], own.view.members
        if record.previous_digest != own.head or message.digest != records.digest(record) or sender not in members:
            return None
        if self._context.keys.verify(sender, self._ballot(record), message.signature):
            self._votes[sender] = message.signature
        if set(self._votes) != set(members):
            return None
        self._proposed = None
        return Entry(record, Certificate(message.digest, record.height, record.view, record.attempt, self._votes))

    def _present(self, now: float) -> dict[str, _Place]:
        since = now - self._context.options.silence
        return {peer: place for peer, place in self._places.items() if place.heard >= since}

    @staticmethod
    def _ballot(record: ViewRecord) -> bytes:
        return certificates.ballot(record.swarm, record.view, record.height, record.attempt, records.digest(record))
