"""A paid job's trainers in virtual time, with the real all-reduce and the real division of each step's samples.

Nothing is computed. A sample takes a time that follows from its length, and less once a trainer has cached its frozen
layers. Between steps, a trainer prepares the samples that it expects, as `TrainingWorkload` does. Every contribution's
time has some noise, and now and then is doubled. Between homes, one relay carries the traffic of some pairs.
"""

import itertools
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np

from harness.devices import MEGABIT, Device
from harness.virtual_swarm import Job, Link, Machine, Swarm, state_digest
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Ranges, StepRecord
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler_state import SamplerState, count_positions
from hydra_node.compute.engine.shares import SampleCosts, SamplePlanner
from hydra_node.compute.spec import EngineSpec
from hydra_node.jobs.planning.crowd import LinkKind
from hydra_node.p2p.node.peer import RELAY_SPEED
from hydra_node.protocol.jobs import estimate

JITTER = 0.05  # the standard deviation of a contribution's log time
STRAGGLER_CHANCE, STRAGGLER_SLOWDOWN = 0.01, 2.0
OPTIMIZER_SHARE = 0.25  # of a trainer's time between two steps; the rest is for hashing, sending and storing
LINKS: dict[LinkKind, tuple[float, float, float]] = {
    "home": (100 * MEGABIT, 20 * MEGABIT, 0.05),
    # A LAN's latency stands for the signatures and the writes to disk in each round of messages.
    "lan": (estimate.LAN_SPEED, estimate.LAN_SPEED, estimate.LAN_LATENCY_SECONDS / 8),
}
"""A machine's downlink and uplink in bytes per second, and the seconds of a message's way to another machine."""


class Clips(NamedTuple):
    """A job's samples, of which an average one takes a core so many `seconds` the first time."""

    costs: SampleCosts
    seconds: float

    def times(self, ranges: Ranges) -> tuple[list[int], np.ndarray]:
        """Return the indices of the samples at `ranges`, and a core's seconds for each without a cache."""
        return self.costs.indices(ranges).tolist(), self.costs.at(ranges) * self.seconds / UNITS_PER_SAMPLE


@dataclass
class Laptop:
    """A trainer, each of whose `cores` has this `speed`, and which leaves for good before the step `leaves_at`."""

    cores: int = 1
    speed: float = 1.0
    leaves_at: float = math.inf
    cached: set[int] = field(default_factory=set, init=False)
    computed: float = field(default=0.0, init=False)
    """The core seconds of all of its gradients, without the frozen layers."""

    def gradient_seconds(self, clips: Clips, ranges: Ranges, random: np.random.Generator) -> float:
        """Return the time for the samples at `ranges`, of which each runs on one core, and cache them."""
        indices, seconds = clips.times(ranges)
        self.computed += seconds.sum() * (1 - clips.costs.frozen_share)
        seconds *= 1 - clips.costs.frozen_share * np.array([each in self.cached for each in indices], bool)
        self.cached.update(indices)
        cores = np.zeros(self.cores)
        for each in sorted(seconds, reverse=True):
            cores[cores.argmin()] += each
        luck = random.lognormal(0, JITTER) * (STRAGGLER_SLOWDOWN if random.random() < STRAGGLER_CHANCE else 1)
        return float(cores.max() * luck / self.speed)

    def update_seconds(self, spec: EngineSpec) -> float:
        return spec.parameters / estimate.PARAMETERS_PER_SECOND / self.speed


def seconds_alone(spec: EngineSpec, clips: Clips, laptop: Laptop) -> float:
    """Return the time in which one machine takes all steps of a job, with its cache and without any exchange."""
    random, batch = np.random.default_rng(spec.seed), spec.global_batch
    steps = [((step * batch, (step + 1) * batch),) for step in range(spec.steps)]
    updating = OPTIMIZER_SHARE * laptop.update_seconds(spec)
    return sum(laptop.gradient_seconds(clips, ranges, random) + updating for ranges in steps)


@dataclass
class _Lookahead:
    """The positions that a trainer has yet to prepare with their seconds, and since when it has worked on the first."""

    queue: deque[tuple[int, float]] = field(default_factory=deque)
    since: float = 0.0


class VirtualCrowd(Swarm):
    """One job on some `laptops`. Call `run_job`.

    Attributes:
        first_times: How often any trainer has run the frozen layers for a sample.
    """

    def __init__(
        self,
        spec: EngineSpec,
        clips: Clips,
        laptops: Sequence[Laptop],
        links: LinkKind,
        relayed_share: float = estimate.RELAYED_SHARE,
    ) -> None:
        self._spec, self._clips = spec, clips
        self._random = np.random.default_rng(spec.seed)
        # The leader does not learn what the others have prepared, but each of them knows that of itself.
        self._leader, self._selves = (SamplePlanner(spec.shares, spec.global_batch, 1, clips.costs) for _ in range(2))
        self._progress = [SamplerState()]
        self._relay = Link(RELAY_SPEED)
        self._relayed: set[frozenset[str]] = set()
        devices = [Device(*LINKS[links], 0, clips.seconds / each.speed) for each in laptops]
        super().__init__(devices, Job(spec.parameters, math.ceil(spec.global_batch / len(laptops)), spec.codec))
        self._laptops = dict(zip(self.machines, laptops, strict=True))
        self._lookaheads = {name: _Lookahead() for name in self.machines}
        pairs = list(map(frozenset, itertools.combinations(self.machines, 2)))
        count = round(relayed_share * len(pairs)) if links == "home" else 0
        self._relayed = {pairs[index] for index in self._random.permutation(len(pairs))[:count]}

    @property
    def first_times(self) -> int:
        return sum(len(each.cached) for each in self._laptops.values())

    def run_job(self) -> float:
        """Take all steps, and return the time from the start of the first to the end of the last."""
        self.run(self._spec.steps)
        return self.now + min(each.update_seconds(self._spec) for each in self._laptops.values())

    def _prime_planner(self) -> None:
        """Begin without any knowledge of the trainers, as a job does."""

    def _arrive(self, source: Machine, target: Machine, message: msg.Message, size: int, **kind: bool) -> None:
        arrive = partial(super()._arrive, source, target, message, size, **kind)
        if {source.name, target.name} not in self._relayed:
            arrive()
            return
        relayed_at = self._relay.transmit(size, self.now, large=kind["large"])
        self.at(relayed_at - self.now + source.device.delay(target.device), arrive)

    def _plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        return self._leader.plan(self._progress[step], members, telemetry)

    def _work(self, machine: Machine, action: ev.Action) -> None:
        starts_at = max(machine.busy_until, self.now)
        match action:
            case ev.RequestContribution(step, _) if step >= self._laptops[machine.name].leaves_at:
                machine.alive = False
                for other in self.present:  # its connections close
                    self.at(machine.device.delay(other.device), partial(self._feed, other, ev.PeerDown(machine.name)))
                return
            case ev.RequestContribution(step, ranges):
                seconds, event = self._contribute(machine, step, ranges, starts_at)
            case ev.Apply(committed):
                seconds = self._apply(machine, committed.record, starts_at)
                event = ev.Applied(committed.step, state_digest(committed.step + 1))
            case _:
                super()._work(machine, action)
                return
        machine.busy_until = starts_at + seconds
        self.at(machine.busy_until - self.now, partial(self._feed, machine, event))

    def _contribute(self, machine: Machine, step: int, ranges: Ranges, now: float) -> tuple[float, ev.MemberEvent]:
        name, laptop, clips = machine.name, self._laptops[machine.name], self._clips
        lookahead = self._prepare_until(name, now)
        waited = 0.0
        if lookahead.queue and lookahead.since < now:  # a sample that has been begun is finished
            waited = lookahead.since + lookahead.queue[0][1] - now
            self._prepare_until(name, now + waited + 1e-9)
        work = self._selves.work(ranges, name)
        seconds = waited + laptop.gradient_seconds(clips, ranges, self._random)

        expected = self._leader.foresee(self._progress[step], name, ranges)
        positions = [position for part in expected for position in range(*part)]
        indices, frozen = clips.times(expected)
        is_missing = np.array([each not in laptop.cached for each in indices], bool)
        frozen *= is_missing * clips.costs.frozen_share / laptop.speed
        frozen /= math.sqrt(laptop.cores)  # they share one sample, which is less efficient
        self._lookaheads[name] = _Lookahead(deque(zip(positions, frozen.tolist(), strict=True)), now + seconds)
        telemetry = Telemetry(work, seconds, overhead_seconds=laptop.update_seconds(self._spec))
        result = Contribution(self._vector.values, count_positions(ranges), telemetry)
        return seconds, ev.Contributed(step, ranges, result, self._vector, state_digest(step))

    def _apply(self, machine: Machine, record: StepRecord, now: float) -> float:
        machine.step = record.step + 1
        self._note(record.contributors, record.samples, record.step)
        if len(self._progress) == machine.step:
            self._progress.append(self._progress[-1].after(record.ranges, record.contributors, self._spec.global_batch))
            for planner in (self._leader, self._selves):
                planner.note_committed(record.ranges, record.contributors)
        # The update and the lookahead share the processor.
        seconds = self._laptops[machine.name].update_seconds(self._spec)
        lookahead = self._prepare_until(machine.name, now)
        left = sum(each for _, each in lookahead.queue) - (now - lookahead.since) if lookahead.queue else 0.0
        lookahead.since += min(seconds, left)
        return seconds + min(seconds, left)

    def _prepare_until(self, name: str, now: float) -> _Lookahead:
        lookahead = self._lookaheads[name]
        while lookahead.queue and lookahead.since + lookahead.queue[0][1] <= now:
            position, seconds = lookahead.queue.popleft()
            lookahead.since += seconds
            ranges = ((position, position + 1),)
            self._laptops[name].cached.update(self._clips.costs.indices(ranges).tolist())
            self._selves.note_prepared(name, ranges)
        return lookahead
