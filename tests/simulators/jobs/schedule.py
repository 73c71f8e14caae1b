"""Seeded schedules of faults and attacks for a whole job."""

import math
import random
from dataclasses import dataclass
from enum import Enum
from functools import cached_property

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import certification_timing, deterrence, estimate
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_validator.audit.timing import AuditTiming
from tests.simulators.allreduce.invariants import BATCH, SIZE
from tests.support.training.digits import digits_spec

REPLAY_SPEED = BATCH
"""A member replays one step in a second."""
NOTICE_SECONDS = 30
RATE = 1000


class Attack(Enum):
    """What a Byzantine trainer does. Whatever happens, it tells the committee that it is training."""

    SILENT = "joins no swarm, and claims to hold all steps"
    IDLE = "sends heartbeats, but neither plans, computes nor votes for steps"
    CENSOR = "shuts the honest trainers out of the swarm"
    WITHHOLD = "does the same, and shows its steps to one validator at most"
    RIVAL = "shows some validators another branch than the swarm's"
    FALSE_CONTRIBUTION = "signs false gradients"
    FALSE_SUM = "signs false sums"


class Betrayal(Enum):
    """What a Byzantine validator does. It also proposes false moves, and accuses honest trainers."""

    SIGNS_ANYTHING = "signs every proposal"
    REFUSES = "signs nothing, and claims that all trainers are online"


@dataclass(frozen=True, slots=True)
class Outage:
    """`node` crashes at `start` and returns at `stop`. If it `is_silent`, its connections stay open."""

    node: str
    start: float
    stop: float
    is_silent: bool = False
    loses_disk: bool = False


@dataclass(frozen=True, slots=True)
class Split:
    """From `start` to `stop`, the nodes on one `side` reach only each other and the chain."""

    side: frozenset[str]
    start: float
    stop: float


@dataclass(frozen=True)
class FixedSegments(AuditTiming):
    """Gives a job of a few steps the segments of a long one."""

    length: int

    @cached_property
    def segment_steps(self) -> int:
        return self.length


@dataclass(frozen=True, slots=True)
class JobSchedule:
    """All inputs of a simulation. Times are virtual seconds.

    Attributes:
        trainers: Each trainer's attack, or None if it is honest, in the order in which they joined.
        validators: The same for the members of the committee, who have equal weights.
        attacks_from: The first step that a trainer falsifies or forks.
        loss: The share of messages between trainers that are lost until `lossy_until`.
        limit: The time by which the job must be finished.
        stop_at: When trainers must stop, because the sponsor cancels or the deadline is near.
        work_end: From when the chain accepts no certificate.
    """

    seed: int
    timing: AuditTiming
    trainers: dict[str, Attack | None]
    validators: dict[str, Betrayal | None]
    attacks_from: int = 0
    outages: tuple[Outage, ...] = ()
    splits: tuple[Split, ...] = ()
    loss: float = 0.0
    lossy_until: float = 0.0
    limit: float = 600.0
    stop_at: float = math.inf
    work_end: float = math.inf

    @property
    def terms(self) -> TrainingTerms:
        return self.timing.terms

    @property
    def audit_rate(self) -> float:
        return self.timing.spec.audit_rate

    @property
    def honest_trainers(self) -> frozenset[str]:
        return frozenset(name for name, attack in self.trainers.items() if attack is None)

    @classmethod
    def draw(cls, seed: int) -> JobSchedule:
        """Generate a schedule in which one honest trainer and all validators survive, and other faults end."""
        rng = random.Random(seed)
        trainers = _draw_trainers(rng)
        validators: dict[str, Betrayal | None] = {f"validator{index}": None for index in range(rng.choice((1, 4, 4)))}
        if len(validators) > 1 and rng.random() < 0.6:
            validators[rng.choice(list(validators))] = rng.choice(list(Betrayal))
        steps = rng.randint(4, 8)
        timing = timing_of(steps, rng.choice((1, 2, 2, 3)), rng.choice((10, 10, 20)), rng.choice((1.0, 1.0, 0.3)))
        nodes = [*trainers, *validators]
        splits = []
        for _ in range(rng.choice((0, 0, 1, 2))):
            side = frozenset(rng.sample(nodes, rng.randint(1, len(nodes) - 1)))
            splits.append(Split(side, *_draw_period(rng)))
        return cls(
            seed,
            timing,
            trainers,
            validators,
            attacks_from=rng.randrange(steps - 1),
            outages=_draw_outages(rng, trainers, list(validators)),
            splits=tuple(splits),
            loss=rng.choice((0.0, 0.0, 0.1)),
            lossy_until=rng.uniform(1, 15),
        )

    @classmethod
    def draw_hostile_sponsor(cls, seed: int) -> JobSchedule:
        """Generate terms at the limits of what validators accept, and end the work at any moment. Nothing crashes."""
        rng = random.Random(seed)
        spec = _spec(rng.choice((1, 9, 20, 200)), rng.choice((0.0, 1e-9, 0.05, 0.99, 1.0)))
        stake = deterrence.lowest_stake(spec, RATE) * rng.choice((1, 3, 10**9))
        clock = certification_timing.DEVNET_TIMING
        terms = TrainingTerms(RATE, stake, spec.steps, 1, spec.seats)
        shortest = estimate.catch_up_seconds(spec, terms, REPLAY_SPEED, clock)
        window = rng.choice((shortest, 3 * shortest))
        duration = rng.choice((2 * shortest, 365 * 86_400))
        timing = AuditTiming(spec, terms, clock, duration, window, REPLAY_SPEED)
        canceled_at = rng.uniform(3, 25)
        return cls(
            seed,
            timing,
            {"trainer0": None, "trainer1": None, "trainer2": rng.choice((None, Attack.SILENT))},
            {f"validator{index}": None for index in range(3)} | {"validator3": rng.choice((None, *Betrayal))},
            stop_at=min(canceled_at, duration - closing_seconds(duration, window)),
            work_end=min(canceled_at + NOTICE_SECONDS + window, duration),
        )


def timing_of(steps: int, segment_steps: int, stall_seconds: int, audit_rate: float = 1.0) -> AuditTiming:
    """Return a job with the lowest stake that allows such segments."""
    spec = _spec(steps, audit_rate)
    terms = TrainingTerms(RATE, deterrence.lowest_stake(spec, RATE, segment_steps), steps, 1, seats=64)
    clock = certification_timing.DEVNET_TIMING._replace(certify_seconds=stall_seconds, min_stall_seconds=stall_seconds)
    return FixedSegments(spec, terms, clock, 600, 60, 16 * REPLAY_SPEED, segment_steps)


def _spec(steps: int, audit_rate: float) -> TrainingSpec:
    return digits_spec(steps=steps, audit_rate=audit_rate, global_batch=BATCH, parameters=SIZE, min_trainers=1)


def _draw_trainers(rng: random.Random) -> dict[str, Attack | None]:
    """Return one to five trainers. If any are Byzantine, they are usually the majority and act alike."""
    count = rng.choice((1, 2, 3, 3, 3, 3, 4, 5))
    byzantine = min(count - 1, rng.choice((0, 1, count // 2 + 1, count // 2 + 1, count - 1)))
    repertoire = rng.sample(list(Attack), rng.choice((1, 1, 1, 2)))
    attacks: list[Attack | None] = [rng.choice(repertoire) for _ in range(byzantine)]
    attacks += [None] * (count - byzantine)
    rng.shuffle(attacks)
    return {f"trainer{index}": attack for index, attack in enumerate(attacks)}


def _draw_outages(rng: random.Random, trainers: dict[str, Attack | None], validators: list[str]) -> tuple[Outage, ...]:
    nodes = [*trainers, *validators]
    survivor = rng.choice([name for name, attack in trainers.items() if attack is None])
    outages = []
    if rng.random() < 0.25:
        start, stop = _draw_period(rng)
        for node in rng.choice((nodes, list(trainers))):
            outages.append(Outage(node, start, stop + rng.uniform(0, 3)))
    for node in rng.sample(nodes, rng.choice((0, 1, 1, 2))):
        start, stop = _draw_period(rng)
        if node in trainers and node != survivor and rng.random() < 0.3:
            stop = math.inf
        loses_disk = node in trainers and rng.random() < 0.3
        outages.append(Outage(node, start, stop, is_silent=rng.random() < 0.3, loses_disk=loses_disk))
    return tuple(outages)


def _draw_period(rng: random.Random) -> tuple[float, float]:
    start = rng.uniform(0, 10)
    return start, start + rng.choice((1, 5, 20)) * rng.uniform(0.3, 1)
