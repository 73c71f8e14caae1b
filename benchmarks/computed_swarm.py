"""What a step of a swarm should cost, computed from who sends what to whom: for swarms too large to be driven.

Who sends how much follows from the real layout, and how large messages are from the real encoders. Nobody is late or
left out, signs of life cost no time, and a phase ends when its slowest member is done. A step takes as long as

    plan + computing + shards + decision + sums from group to group + parts + votes

where a swarm of one group decides while parts are under way.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from benchmarks.devices import Device
from benchmarks.virtual_swarm import FP32, SIZE, SWARM, Job, name_of
from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.record import Binding, StepRecord
from hydra_node.collective.tensor.sharding import Layout, choose_owners, layout
from hydra_node.collective.tensor.vectors import MAX_CHUNKS
from hydra_node.p2p.errors import FrameTooLargeError
from hydra_node.p2p.transport.frames import Head, MessageType, encode_head

RUN = 1_700_000_000_000_000_000
STEP = 1000
DIGEST = bytes(32)
SIGNATURE = bytes(64)
RANGES = ((64 * STEP, 64 * STEP + 64),)
FENCE: dict[str, Any] = {"height": STEP, "view": 1, "attempt": 0}


def names(count: int) -> tuple[str, ...]:
    """The members of a swarm."""
    return tuple(name_of(place) for place in range(count))


def binding(peer: str) -> Binding:
    """What a member signs of its contribution."""
    return Binding(SWARM, STEP, peer, RUN, RANGES, 64, SIZE, (DIGEST,) * MAX_CHUNKS, SIGNATURE)


def plan(members: int) -> msg.Plan:
    """A leader's plan."""
    everyone = names(members)
    return msg.Plan(**FENCE, step=STEP, participants=everyone, owners=everyone, ranges=dict.fromkeys(everyone, RANGES))


def decision(members: int) -> msg.Decide:
    """A leader's decision in which everybody's work is."""
    everyone = names(members)
    record = StepRecord(
        **FENCE,
        swarm=SWARM,
        step=STEP,
        members=everyone,
        incarnations=(RUN,) * members,
        ranges=dict.fromkeys(everyone, RANGES),
        size=SIZE,
        contributors=everyone,
        samples=(64,) * members,
        clip_factors=(1.0,) * members,
        contribution_digests=(DIGEST,) * members,
        contribution_signatures=(SIGNATURE,) * members,
        rejected={},
        owners=everyone,
        state_digest=DIGEST,
        previous_digest=DIGEST,
    )
    return msg.Decide(**FENCE, record=record)


def report(senders: int) -> msg.Report:
    """What an owner that holds so many contributions tells the leader."""
    received = tuple(msg.Received.of(binding(peer), 1.5) for peer in names(senders))
    return msg.Report(**FENCE, received=received, state_digest=DIGEST, telemetry=Telemetry(64, 0.1, 0.1, 0.1))


VOTE = msg.Vote(**FENCE, digest=DIGEST, signature=SIGNATURE)
STATUS = msg.Status(incarnation=RUN, genesis=DIGEST, height=STEP, view=1, promised=0)


def body(message: msg.Message) -> int:
    """Bytes of a message without its payload."""
    return len(msg.encode(message, FP32)[0])


def travels(message: msg.Message) -> bool:
    """Whether a node sends a message of this size, and another one accepts it."""
    encoded, _ = msg.encode(message, FP32)
    try:
        encode_head(1, Head(MessageType.ONE_WAY, SWARM.hex(), 0, encoded, 0))
        msg.decode_body(encoded)
    except (FrameTooLargeError, MalformedMessageError):
        return False
    return True


def largest(works: Callable[[int], bool], most: int) -> int:
    """The largest number up to `most` that works, if all smaller ones do."""
    low, high = 1, most
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if works(middle) else (low, middle - 1)
    return low


def beats(members: int) -> float:
    """Bytes a second that a member sends to say that it lives."""
    return (members - 1) * body(STATUS) / Options().beat


@dataclass(frozen=True, slots=True)
class Expected:
    """The seconds of a step, those of its computing, and the bytes that each member sends in it, the leader first."""

    seconds: float
    computing: float
    sent: list[float]


def expected(devices: Sequence[Device], job: Job) -> Expected:
    """A step of these machines, the first of which leads."""
    count = len(devices)
    members = names(count)
    up = np.array([device.up for device in devices])
    groups = layout(members, choose_owners(count, members))
    shards, onward, parts = (
        np.array(sizes) * job.size / SIZE for sizes in zip(*_numbers(groups, members), strict=True)
    )
    told = [count * body(message) for message in (plan(count), decision(count))]
    votes = count * body(VOTE)
    hop = float(np.mean([one.delay(other) for one, other in pairwise(devices)]))
    place = {peer: index for index, peer in enumerate(members)}
    columns = [groups.column(owner) for owner in groups.groups[0].owners]
    chain = max(sum(onward[place[owner]] / up[place[owner]] + hop for owner in column[:-1]) for column in columns)
    computing = count * job.samples / sum(1 / device.per_sample for device in devices)
    planning, deciding = (size / up[0] + hop for size in told)
    adding, giving = (float((sizes / up).max()) + hop for sizes in (shards, parts))
    finishing = deciding + chain + giving if len(groups.groups) > 1 else max(deciding, giving)
    seconds = planning + computing + adding + finishing + votes / float(up.min()) + hop
    sent = shards + onward + parts + votes + beats(count) * seconds
    sent[0] += sum(told)
    return Expected(float(seconds), computing, sent.tolist())


def _numbers(groups: Layout, members: Sequence[str]) -> list[tuple[int, int, int]]:
    """How many numbers each member sends: of its contribution, of unfinished sums, of results."""
    owned = {}
    for group in groups.groups:
        for owner in group.owners:
            start, stop = groups.shard(owner, SIZE)
            owned[owner] = stop - start
    found = []
    for peer in members:
        column = groups.column(peer)
        own = owned.get(peer, 0)
        unfinished = own if column and peer != column[-1] else 0
        results = own * len(groups.receivers(peer, column[-1])) if column else 0
        found.append((SIZE - own, unfinished, results))
    return found
