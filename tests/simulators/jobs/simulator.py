"""Discrete-event simulation of a paid job, with production `Member`, `Certifier` and `Backlog` state machines.

    outcome = simulate(JobSchedule.draw(seed))      # InvariantViolationError names the seed that reproduces a failure

Gradients, replays, journals and the chain are stand-ins. Under crashes, total outages, partitions, a Byzantine minority
of the committee and a Byzantine majority of trainers, it checks that:

- the certified log is one chain of true states, and at an audit rate of 1 contains no false step (`chain`);
- no honest trainer is convicted or expelled (`validator`, `chain`);
- an honest trainer loses at most two segments of work in a launch, apart from what it loses with its disk;
- the job finishes once the faults have healed.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial

from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS, CertifiedHead
from tests.simulators.jobs.byzantine import TRAINERS, VALIDATORS
from tests.simulators.jobs.schedule import JobSchedule, Outage
from tests.simulators.jobs.trainer import Ledger
from tests.simulators.jobs.world import POLL_SECONDS, Journal, Node, World


@dataclass(frozen=True, slots=True)
class Outcome:
    """A finished job: its last `head`, the certified `false_steps`, and the most steps that an honest trainer lost."""

    head: CertifiedHead
    seconds: float
    false_steps: int
    most_lost: int


class JobSimulator:
    """Starts, crashes and restarts the nodes of one schedule."""

    def __init__(self, schedule: JobSchedule) -> None:
        self.world = World(schedule)
        self._schedule = schedule
        self._journals = defaultdict[str, Journal](Journal)
        self._ledgers: dict[str, Ledger] = {name: defaultdict(set) for name in schedule.trainers}
        self._outages = Counter[str]()

    def run(self) -> Outcome:
        """Run until the last step is certified or the work ends, or raise InvariantViolationError."""
        world, schedule = self.world, self._schedule
        for name in (*schedule.trainers, *schedule.validators):
            self._start(name)
        for outage in schedule.outages:
            world.after(outage.start, partial(self._crash, outage))
        while world.chain.head.step < schedule.terms.steps and world.now < schedule.work_end:
            world.advance()
            if world.now > schedule.limit:
                world.fail(f"the job is unfinished at step {world.chain.head.step}: {world.chain.head.restarts}")
        return Outcome(world.chain.head, world.now, world.chain.false_steps, self._check_losses())

    def _start(self, name: str) -> None:
        world, schedule, journal = self.world, self._schedule, self._journals[name]
        node: Node
        if name in schedule.trainers:
            node = TRAINERS[schedule.trainers[name]](world, name, journal, self._ledgers[name])
        else:
            node = VALIDATORS[schedule.validators[name]](world, name, journal)
        world.nodes[name] = node
        world.after(world.rng.uniform(0, POLL_SECONDS), node.keep_polling)

    def _crash(self, outage: Outage) -> None:
        world, name = self.world, outage.node
        self._outages[name] += 1
        if world.nodes.pop(name, None) is not None and not outage.is_silent:
            for node in world.reachable_from(name):
                node.on_peer_down(name)
        if outage.loses_disk:
            # A trainer that was alone then repeats its steps, which is no fault of the protocol.
            self._journals.pop(name, None)
            self._ledgers[name] = defaultdict(set)
        if outage.stop < math.inf:
            world.after(outage.stop - outage.start, partial(self._recover, name))

    def _recover(self, name: str) -> None:
        self._outages[name] -= 1
        if not self._outages[name]:
            self._start(name)

    def _check_losses(self) -> int:
        """Return the most committed but never certified steps that an honest trainer worked on in one launch."""
        most = 0
        for name in sorted(self._schedule.honest_trainers):
            for launch, digests in self._ledgers[name].items():
                lost = len(digests - self.world.chain.certified)
                if lost > LEAD_SEGMENTS * self._schedule.timing.segment_steps:
                    self.world.fail(f"{name} lost {lost} steps in launch {launch}")
                most = max(most, lost)
        return most


def simulate(schedule: JobSchedule) -> Outcome:
    """Simulate a job, or raise InvariantViolationError."""
    return JobSimulator(schedule).run()
