"""Seeded fault schedules for the simulator."""

import random
from dataclasses import dataclass, replace

from hydra_node.allreduce.options import CodecName


@dataclass(frozen=True, slots=True)
class Crash:
    """`peer` crashes `after` this many sends, leaving connections open if `silent`; `restart_after` is in seconds."""

    peer: int
    after: int
    silent: bool
    restart_after: float | None


@dataclass(frozen=True, slots=True)
class Pause:
    """`peer` is suspended from `start` to `stop`."""

    peer: int
    start: float
    stop: float


@dataclass(frozen=True, slots=True)
class Partition:
    """Messages from `sources` to `targets` are dropped from `start` to `stop`."""

    sources: frozenset[int]
    targets: frozenset[int]
    start: float
    stop: float


@dataclass(frozen=True, slots=True)
class Schedule:
    """All inputs of a simulation. Times are virtual seconds; rates are per-message probabilities.

    With `has_roster`, the swarm is that of a paid job, and its roster consists of all peers that are not `late`.
    Without it, the peers trust each other, as in a `Swarm`. The gradients of `bad` peers are not finite, and those of
    `oversized` peers must be clipped. `codec` and `grace` are the members' options, unless a test gives its own.
    """

    seed: int
    peers: int
    steps: int
    delay: float = 0.005
    loss: float = 0.0
    duplication: float = 0.0
    lossy_until: float = 0.0
    late: int = 0
    crashes: tuple[Crash, ...] = ()
    pauses: tuple[Pause, ...] = ()
    partitions: tuple[Partition, ...] = ()
    bad: tuple[int, ...] = ()
    oversized: tuple[int, ...] = ()
    has_roster: bool = True
    codec: CodecName = "fp32"
    grace: float = 0.0
    limit: float = 120.0

    @classmethod
    def draw(cls, seed: int, max_peers: int = 9, *, has_roster: bool = True) -> Schedule:
        """Generate a random schedule that keeps a majority alive and whose faults end after some seconds."""
        rng = random.Random(seed)
        peers = min(max_peers, rng.choice((3, 3, 4, 4, 5, 5, 6, 7, 9, 12, 16)))
        kinds = {kind for kind in ("death", "loss", "pause", "cut", "late", "bad") if rng.random() < 0.4}
        every = list(range(peers))
        crashes: list[Crash] = []
        if "death" in kinds:
            for peer in rng.sample(every, rng.randint(1, (peers - 1) // 2)):
                restart_after = rng.uniform(0.1, 10) if rng.random() < 0.5 else None
                crashes.append(Crash(peer, rng.randint(1, 40 * peers), rng.random() < 0.3, restart_after))
            if rng.random() < 0.5 and all(crash.peer for crash in crashes):
                crashes[0] = Crash(0, crashes[0].after, crashes[0].silent, crashes[0].restart_after)
        pauses: list[Pause] = []
        if "pause" in kinds:
            for _ in range(rng.randint(1, 2)):
                start = rng.uniform(0, 3)
                pauses.append(Pause(rng.choice((0, rng.choice(every))), start, start + rng.uniform(0.5, 12)))
        partitions: list[Partition] = []
        if "cut" in kinds:
            for _ in range(rng.randint(1, 2)):
                start = rng.uniform(0, 3)
                stop = start + rng.uniform(0.5, 12)
                if rng.random() < 0.5:
                    one, other = rng.sample(every, 2)
                    partitions.append(Partition(frozenset({one}), frozenset({other}), start, stop))
                else:
                    side = frozenset(rng.sample(every, rng.randint(1, peers - 1)))
                    rest = frozenset(every) - side
                    partitions += [Partition(side, rest, start, stop), Partition(rest, side, start, stop)]
        schedule = cls(
            seed=seed,
            peers=peers,
            steps=rng.randint(3, 6),
            delay=rng.choice((0.001, 0.005, 0.05)),
            loss=rng.uniform(0, 0.15) if "loss" in kinds else 0.0,
            duplication=rng.uniform(0, 0.2) if "loss" in kinds else 0.0,
            lossy_until=rng.uniform(1, 10),
            late=rng.randint(1, 2) if "late" in kinds else 0,
            crashes=tuple(crashes),
            pauses=tuple(pauses),
            partitions=tuple(partitions),
            bad=(rng.choice(every),) if "bad" in kinds else (),
            has_roster=has_roster,
        )
        if not has_roster:
            return schedule
        codecs: tuple[CodecName, ...] = ("fp32", "fp32", "int8", "int4")
        oversized = (rng.choice(every),) if rng.random() < 0.4 else ()
        return replace(schedule, oversized=oversized, codec=rng.choice(codecs), grace=rng.uniform(0.5, 4))
