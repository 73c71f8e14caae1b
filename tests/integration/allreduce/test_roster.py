"""The driver in a swarm with a roster."""

import asyncio
import dataclasses

import pytest

from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Ranges, StepRecord
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.allreduce.errors import CollectiveError
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from tests.integration.allreduce.test_shared_node import Counting
from tests.support.p2p.peers import address_of

FIRST_STEP, STEPS = 40, 46


class Attaching(Counting):
    """Attaches to each contribution the digest of the state from which it was computed."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.records: list[StepRecord] = []
        self.was_restored = asyncio.Event()

    @property
    def digest(self) -> bytes:
        return self.step.to_bytes(32)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        return dataclasses.replace(await super().contribute(step, ranges), attachment=self.digest)

    async def apply(self, committed: CommittedStep) -> bytes:
        assert committed.step == self.step
        self.records.append(committed.record)
        self.step += 1
        return self.digest

    async def restore(self, step: int, state: memoryview) -> bytes:  # type: ignore[override]
        self.step = step
        self.was_restored.set()
        return self.digest


async def test_a_peer_without_a_state_joins_and_signs_for_the_true_one() -> None:
    first, second = Identity.generate(), Identity.generate()
    roster = Roster((first.peer_id,), FIRST_STEP)
    founder, joiner = Attaching(FIRST_STEP), Attaching(0)
    is_paused = asyncio.Event()

    def may_start(step: int) -> bool:
        """Wait for the snapshot, commit one step to confirm it, and then wait for the admission."""
        if step == FIRST_STEP + 2:
            is_paused.set()
            return joiner.was_restored.is_set()
        return step < FIRST_STEP + 2 or (founding.view is not None and len(founding.view.members) == 2)

    async with (
        PeerNode.start(first, "127.0.0.1") as one,
        PeerNode.start(second, "127.0.0.1", bootstrap=[address_of(one)]) as other,
        asyncio.TaskGroup() as tasks,
    ):
        founding = Collective(one, first, b"job", founder, policy=roster, may_start=may_start)
        joining = Collective(other, second, b"job", joiner, policy=roster)
        tasks.create_task(founding.run(STEPS, state_digest=founder.digest))
        await is_paused.wait()
        tasks.create_task(joining.run(STEPS, has_state=False))

    assert joiner.step == STEPS and len(founder.records[-1].contributors) == 2
    assert all(set(record.attachments) == {record.state_digest} for record in founder.records)


async def test_a_founder_must_know_the_digest_of_its_state() -> None:
    identity = Identity.generate()
    async with PeerNode.start(identity, "127.0.0.1") as node:
        with pytest.raises(CollectiveError, match="the initial state has"):
            await Collective(node, identity, b"job", Counting(), policy=Roster((identity.peer_id,))).run(1)
