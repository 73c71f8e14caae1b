"""Attacks on the collective protocol. Each factory returns a member class that misbehaves from step `first` on."""

from collections.abc import Callable, Iterable

import msgspec
import numpy as np

from hydra_node.allreduce.consensus.proposer import Proposal, Proposer, build_record
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.context import SignedContribution
from hydra_node.allreduce.core.events import Contributed, Sum
from hydra_node.allreduce.core.messages import Promise, Report
from hydra_node.allreduce.core.record import Range
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.reduction import Reduction, sign_contribution
from hydra_node.allreduce.tensor.codec import VectorSlice, hash_slice


def false_sum(first: int) -> type[Member]:
    """Halve the sums of the member's own shards, which every codec can represent and only a replay can tell."""

    class FalseSum(Slot):
        def summed(self, work: Sum, total: VectorSlice) -> None:
            if self.log.step >= first:
                total = hash_slice(total.values / np.float32(2), work.size)
            super().summed(work, total)

    return _member(slot=FalseSum)


def equivocate(first: int) -> type[Member]:
    """Sign two contributions per step, sending the negated one to every second shard owner."""

    class Equivocate(Slot):
        def _send_shards(self, signed: SignedContribution, owner: str, pieces: Iterable[Range]) -> None:
            if self.log.step >= first and self.view.members.index(owner) % 2:
                opposite = -signed.vector.values
                work = Contribution(opposite, signed.commitment.samples, signed.telemetry, signed.commitment.attachment)
                done = Contributed(
                    signed.step, signed.ranges, work, hash_slice(opposite, len(opposite)), signed.commitment.state
                )
                signed = sign_contribution(self.context, done, wait_seconds=0.0, send_seconds=0.0)
            super()._send_shards(signed, owner, pieces)

    return _member(slot=Equivocate)


def censor(first: int, victim: str = "") -> type[Member]:
    """As leader, ignore the contribution of `victim`, by default the next member in rank order."""

    class Censor(Proposer):
        def receive(self, sender: str, message: Promise | Report, now: float) -> None:
            if isinstance(message, Report) and self.slot.log.step >= first:
                ignored = victim or self.view.members[(self.rank + 1) % len(self.view.members)]
                seen = tuple(each for each in message.received if each.peer != ignored)
                message = msgspec.structs.replace(message, received=seen)
            super().receive(sender, message, now)

        def _propose_step(self, proposal: Proposal, current: Reduction, now: float) -> None:
            if self.slot.log.step < first:
                super()._propose_step(proposal, current, now)
            elif (record := build_record(self.context, current, self.slot.log)) is not None:
                self._propose(proposal, record)

    return _member(proposer=Censor)


def _member(slot: type[Slot] = Slot, proposer: type[Proposer] = Proposer) -> type[Member]:
    class ByzantineMember(Member):
        slot_class = slot
        proposer_class = proposer

    return ByzantineMember


PROTOCOL_ATTACKS: dict[str, Callable[[int], type[Member]]] = {
    "false-sum": false_sum,
    "equivocate": equivocate,
    "censor": censor,
}
