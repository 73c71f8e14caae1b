"""Cheating as a member of the swarm rather than in the gradient, for tests and development networks.

Each function makes the class of a member that cheats from step `first` on.
"""

from collections.abc import Callable, Iterable

import msgspec
import numpy as np

from hydra_node.collective.allreduce import make_offer
from hydra_node.collective.consensus.proposer import Proposer
from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.member import Member
from hydra_node.collective.protocol.context import Offer
from hydra_node.collective.protocol.events import Contributed, Sum
from hydra_node.collective.protocol.messages import Promise, Report
from hydra_node.collective.protocol.record import Range
from hydra_node.collective.protocol.workload import Contribution
from hydra_node.collective.tensor.piece import Piece, measure


def false_sum(first: int) -> type[Member]:
    """Sums the shards that it owns, and gives out half as much again."""

    class FalseSum(Slot):
        def summed(self, work: Sum, total: Piece) -> None:
            if self.log.step >= first:
                total = measure(total.numbers * np.float32(1.5), work.place.size, norms=False)
            super().summed(work, total)

    return _member(slot=FalseSum)


def equivocate(first: int) -> type[Member]:
    """Signs two contributions to each step: the true one, and its opposite for every other owner."""

    class Equivocate(Slot):
        def _send_numbers(self, offer: Offer, owner: str, pieces: Iterable[Range]) -> None:
            if self.log.step >= first and self.view.members.index(owner) % 2:
                opposite = -offer.vector.numbers
                work = Contribution(opposite, offer.binding.samples, offer.telemetry)
                done = Contributed(offer.step, offer.ranges, work, measure(opposite, len(opposite)))
                offer = make_offer(self.context, done, 0.0)
            super()._send_numbers(offer, owner, pieces)

    return _member(slot=Equivocate)


def censor(first: int) -> type[Member]:
    """Decides, whenever it leads, as if the contribution of the member after it had never come."""

    class Censor(Proposer):
        def receive(self, sender: str, message: Promise | Report, now: float) -> None:
            if isinstance(message, Report) and self.slot.log.step >= first:
                victim = self.view.members[(self.rank + 1) % len(self.view.members)]
                seen = tuple(each for each in message.received if each.peer != victim)
                message = msgspec.structs.replace(message, received=seen)
            super().receive(sender, message, now)

    return _member(proposer=Censor)


def _member(slot: type[Slot] = Slot, proposer: type[Proposer] = Proposer) -> type[Member]:
    class Cheat(Member):
        slot_class = slot
        proposer_class = proposer

    return Cheat


MEMBERS: dict[str, Callable[[int], type[Member]]] = {
    "false-sum": false_sum,
    "equivocate": equivocate,
    "censor": censor,
}
