"""No member applies a result that is longer than the signed contributions allow, and the swarm goes on."""

import math
from collections.abc import Iterable

import msgspec
import numpy as np
import pytest

from hydra_node.allreduce.consensus.proposer import Proposal, Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.record import Record, StepRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.reduction import Reduction, SignedSum, sum_message
from hydra_node.allreduce.tensor import bounds, vectors
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice, quantize
from hydra_node.allreduce.tensor.sharding import ShardAssignment
from hydra_node.allreduce.tensor.vectors import SCALE_BLOCK
from hydra_node.compute.optim.optimizers import norm
from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import Simulator

STEPS = 3


def lying_owner(factor: float, spared: str = "") -> type[Slot]:
    class LyingOwner(Slot):
        def _send_part(self, current: Reduction, owner: str, size: int, to: Iterable[str]) -> None:
            true = current.parts[owner]
            total = hash_slice(true.total.values * np.float32(factor), size)
            start, _ = current.shard(owner, size)
            message = sum_message(self.context.swarm, current.plan.step, true.spec_id, start, total.digests)
            false = SignedSum(true.spec_id, total, self.context.keys.sign(message))
            for peer in to:
                current.parts[owner] = true if peer == spared else false
                super()._send_part(current, owner, size, (peer,))
            current.parts[owner] = true

    return LyingOwner


class OwnsEverything(Proposer):
    def _plan(self, proposal: Proposal) -> None:
        self.context.speeds.assign = lambda *_: ShardAssignment((self.context.me,), (1,), 0.0)  # type: ignore[method-assign,assignment]
        super()._plan(proposal)


class LiftsItsLimit(OwnsEverything):
    def _propose(self, proposal: Proposal, record: Record) -> None:
        if isinstance(record, StepRecord):
            record = msgspec.structs.replace(record, shard_limits=(math.inf,))
        super()._propose(proposal, record)


def run_with(liar: str, **classes: type) -> Simulator:
    """Run four members. The simulator fails if one applies anything but the true sum."""

    def create(context: Context) -> Member:
        kind: type[Member] = type("Liar", (Member,), classes) if context.me == liar else Member
        return kind(context)

    simulator = Simulator(Schedule(seed=1, peers=4, steps=STEPS, limit=300.0), create)
    simulator.byzantine.add(liar)
    assert simulator.run().steps == STEPS
    return simulator


@pytest.mark.parametrize("spared", ["", "peer00"], ids=["to all", "not to the leader"])
@pytest.mark.parametrize("factor", [4.0, 1e9, math.nan])
def test_an_owners_long_sum_is_replaced(factor: float, spared: str) -> None:
    run_with("peer03", slot_class=lying_owner(factor, spared))


@pytest.mark.parametrize("factor", [4.0, math.nan])
@pytest.mark.parametrize("leader", [OwnsEverything, LiftsItsLimit])
def test_a_leader_that_owns_everything_cannot_dictate_the_result(leader: type[Proposer], factor: float) -> None:
    simulator = run_with("peer00", slot_class=lying_owner(factor), proposer_class=leader)
    log = simulator.machines["peer01"].member.log
    assert log is not None and log.view.leader != "peer00"


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("scale", [0.0, 1e-44, 1e-22, 1.0, 1e37])
def test_a_true_sum_passes_even_if_its_terms_are_parallel_and_rounding_lengthens_it(codec: str, scale: float) -> None:
    spiky = np.full(64 * SCALE_BLOCK, 0.07 * scale, np.float32)
    spiky[::SCALE_BLOCK] = scale
    norms = [hash_slice(spiky, len(spiky)).norm] * 3
    for weights in ([1 / 3] * 3, [1e-45] * 3):
        total = np.empty_like(spiky)
        vectors.sum_into(total, [spiky] * 3, weights)
        assert norm(quantize(total, CODECS[codec], key=1)) <= bounds.shard_limit(norms, weights, codec)
