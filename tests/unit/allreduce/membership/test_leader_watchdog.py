"""Leaders that stall or censor are replaced, slow ones are not, and idle joiners never gain a quorum."""

import dataclasses
from typing import Any

import pytest

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import View
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import Options
from hydra_node.roles.adversaries.members import PROTOCOL_ATTACKS
from tests.simulators.allreduce.schedule import Schedule
from tests.simulators.allreduce.simulator import Simulator
from tests.unit.allreduce.test_large_models import SlowGradients

LEADER, WITNESS, VICTIM = "peer00", "peer01", "peer02"
OPTIONS = Options(min_members=3, grace=1.0, failure_timeout=2.0)


def views(sim: Simulator, witness: str = WITNESS) -> list[View]:
    assert sim.run().steps == sim.schedule.steps
    return [entry.record.next for entry in sim.machines[witness].member.log.lineage]


def led_by(proposer: type[Proposer], steps: int, peers: int = 3) -> Simulator:
    kind = type("Attacker", (Member,), {"proposer_class": proposer})
    schedule = Schedule(seed=1, peers=peers, steps=steps, limit=200.0)
    return Simulator(schedule, kind, dataclasses.replace(OPTIONS, min_members=peers))


@pytest.mark.parametrize(("peers", "stalling"), [(3, {LEADER}), (5, {LEADER, WITNESS})])
def test_leaders_that_only_send_heartbeats_are_replaced(peers: int, stalling: set[str]) -> None:
    class Stalls(Proposer):
        def drive(self, now: float) -> None:
            if self.context.me not in stalling or not self.slot.log.step:
                super().drive(now)

    assert views(led_by(Stalls, 3, peers), VICTIM)[-1].members[0] not in stalling


class EvictsAndIgnores(Proposer):
    def drive(self, now: float) -> None:
        if self.context.me == LEADER:
            self.context.leaving.add(VICTIM)
            self.context.joining.pop(VICTIM, None)
        super().drive(now)


@pytest.mark.parametrize("censor", [PROTOCOL_ATTACKS["censor"](0).proposer_class, EvictsAndIgnores])
def test_censoring_leader_is_replaced(censor: type[Proposer]) -> None:
    sim = led_by(Proposer, 30, peers=4)
    sim.machines[LEADER].member.proposer_class = censor
    sim.byzantine.add(LEADER)  # it may compute a plan that the others no longer follow
    last = views(sim)[-1]
    assert last.members[0] != LEADER and VICTIM in last.members


def test_one_false_accuser_changes_nothing() -> None:
    class Accuses(Proposer):
        def drive(self, now: float) -> None:
            if self.context.me == WITNESS:
                self.context.suspects.add(LEADER)
            super().drive(now)

    assert len(views(led_by(Accuses, 6))) == 1


def test_slow_links_and_long_steps_replace_nobody() -> None:
    class SlowLinks(SlowGradients):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            self._at(
                25.0 * isinstance(message, msg.VectorMessage), lambda: Simulator._deliver(self, source, target, message)
            )

    assert len(views(SlowLinks(Schedule(seed=1, peers=3, steps=2, limit=400.0), {LEADER: 30.0}))) == 1


def test_idle_joiners_hold_no_majority_and_do_not_keep_a_worker_out() -> None:
    idle = {"peer02", "peer03", "peer04"}

    class JoinsLate(Member):
        def handle(self, event: ev.Event, now: float) -> list[ev.Action]:
            if self.context.me == "peer05" and now < 5 and isinstance(event, ev.Received):
                event = ev.Tick()
            return super().handle(event, now)

    schedule = Schedule(seed=1, peers=2, late=4, steps=60, bad=(2, 3, 4), has_roster=True)
    found = views(Simulator(schedule, JoinsLate))
    assert found[0].members == (LEADER, WITNESS) and "peer05" in found[-1].members
    assert all(len(idle & set(view.members)) < view.majority for view in found)


@pytest.mark.parametrize("defector", [LEADER, VICTIM])
@pytest.mark.parametrize("sent", [msg.Hello, ()], ids=["greets", "silent"])
def test_a_roster_member_cannot_block_the_genesis(defector: str, sent: Any) -> None:
    class Defects(Member):
        def handle(self, event: ev.Event, now: float) -> list[ev.Action]:
            actions = super().handle(event, now)
            return [a for a in actions if self.context.me != defector or isinstance(getattr(a, "message", 0), sent)]

    sim = Simulator(Schedule(seed=1, peers=3, steps=2, has_roster=True, limit=200.0), Defects, OPTIONS)
    sim.byzantine.add(defector)
    assert len(views(sim)[0].members) == 3
