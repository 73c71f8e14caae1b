"""A Byzantine member cannot make honest ones sign what an audit would slash or leave unpaid."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from hydra_node.allreduce.consensus.proposer import Proposal, Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Record, StepRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import hash_slice
from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import Simulator

LEADER = "peer00"
TAMPERING: dict[str, Callable[[StepRecord], dict[str, Any]]] = {
    "invalid signatures": lambda made: {"contribution_signatures": (bytes(64),) * len(made.contributors)},
    "chosen clip factors": lambda made: {"clip_factors": (0.0,) * len(made.contributors)},
    "inflated norms": lambda made: {"norms": tuple(2 * norm + 1 for norm in made.norms)},
    "padding": lambda made: {"rejected": {LEADER: "x" * 20_000}},
    "repeated contributors": lambda made: {
        name: 2 * getattr(made, name)
        for name in ("contributors", "samples", "clip_factors", "contribution_digests", "contribution_signatures")
    },
}


def committed(**classes: type) -> list[Any]:
    """Return the step entries that an honest member commits."""
    kind = type("Byzantine", (Member,), classes)
    sim = Simulator(Schedule(seed=1, peers=4, steps=3, limit=60.0), kind, CollectiveOptions(min_members=4))
    assert sim.run().steps == 3
    return [each for each in sim.machines["peer01"].member.log.since(0, 10**9) if isinstance(each.record, StepRecord)]


@pytest.mark.parametrize("kind", TAMPERING)
def test_no_record_is_committed_that_auditors_would_not_pay(kind: str) -> None:
    class Tampering(Proposer):
        def _propose(self, proposal: Proposal, record: Record) -> None:
            if self.context.me == LEADER and isinstance(record, StepRecord) and record.step == 1:
                record = replace(record, **TAMPERING[kind](record))
            super()._propose(proposal, record)

    assert committed(proposer_class=Tampering)[1].record.members[0] != LEADER


@pytest.mark.parametrize("forged", ["parts", "result"])
def test_no_member_votes_for_a_sum_that_its_owner_did_not_sign(forged: str) -> None:
    framed = []

    class Framed(Slot):
        """Receives the leader's forgeries along with its first proposal."""

        def _on_accept(self, sender: str, message: msg.Accept, now: float) -> None:
            made, current = message.record, self.reduction
            if not (isinstance(made, StepRecord) and current and self.context.me != LEADER and not message.attempt):
                return super()._on_accept(sender, message, now)
            false, fence = np.full(made.size, 7, np.float32), self.fence(current.plan.attempt)
            whole = replace(made, result_digest=vectors.vector_digest(false))
            if forged == "result":
                super()._on_accept(sender, replace(message, record=whole), now)
                self.receive(sender, msg.StagedResult(**fence, record=whole, payload=hash_slice(false, made.size)), now)
            else:
                current.parts.clear()  # as under a proposal that no owner predicted
                super()._on_accept(sender, message, now)
                for owner, (start, stop) in made.shards.items():
                    where = {"owner": owner, "spec_id": current.spec_id, "start": start, "size": made.size}
                    self.receive(
                        sender, msg.ResultPart(**fence, **where, payload=hash_slice(false[start:stop], made.size)), now
                    )
                self._stage(current)
            self._vote()
            framed.append(self.acceptor.voted is not None)
            if len(framed) == 3:
                pytest.fail("stop")  # not an Exception, so that the member does not handle it
            return None

    with pytest.raises(pytest.fail.Exception, match="stop"):
        committed(slot_class=Framed)
    assert framed == [False] * 3
