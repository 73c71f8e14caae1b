"""An analytical cost model of one step, for swarms too large to simulate.

Traffic follows from the real sharding and message sizes from the real encoders. The model has no stragglers, heartbeats
take no time, and each phase ends when its slowest member finishes. The step time is

    plan + compute + reduce-scatter + max(decision, all-gather) + votes

except that the batch policy gives members with slow uplinks fewer samples, so that all contributions arrive together.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np

from harness.devices import Device
from harness.virtual_swarm import INCARNATION, OVERHEAD, SIZE, SWARM, Job, name_of
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Ranges, StepRecord
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication.heartbeats import MAX_MESH
from hydra_node.allreduce.tensor.sharding import MAX_OWNERS, LinkSpeeds

STEP = 1000
DIGEST = bytes(32)
SIGNATURE = bytes(64)
RANGES: Ranges = ((64 * STEP, 64 * STEP + 64),)
FENCE: dict[str, Any] = {"height": STEP, "view": 1, "attempt": 0}


def names(count: int) -> tuple[str, ...]:
    return tuple(name_of(place) for place in range(count))


def plan(members: int) -> msg.StepPlan:
    everyone = names(members)
    owners, ranges = everyone[:MAX_OWNERS], dict.fromkeys(everyone, RANGES)
    return msg.StepPlan(**FENCE, step=STEP, participants=everyone, owners=owners, ranges=ranges)


def decision(members: int) -> msg.Accept:
    """Build a decision that includes every member's contribution."""
    everyone = names(members)
    record = StepRecord(
        **FENCE,
        swarm=SWARM,
        step=STEP,
        members=everyone,
        incarnations=(INCARNATION,) * members,
        ranges=dict.fromkeys(everyone, RANGES),
        size=SIZE,
        contributors=everyone,
        samples=(64,) * members,
        clip_factors=(1.0,) * members,
        contribution_digests=(DIGEST,) * members,
        contribution_signatures=(SIGNATURE,) * members,
        rejected={},
        norms=(1.5,) * members,
        owners=everyone[:MAX_OWNERS],
        state_digest=DIGEST,
        previous_digest=DIGEST,
    )
    return msg.Accept(**FENCE, record=record)


VOTE = msg.RecordVote(**FENCE, digest=DIGEST, signature=SIGNATURE)
STATUS = msg.Status(incarnation=INCARNATION, genesis=DIGEST, height=STEP, view=1, promised=0)


def body(message: msg.Message) -> int:
    """Return the size of a message without its payload, in bytes, with the transport's overhead."""
    return len(msgspec.msgpack.encode(message)) + OVERHEAD


def find_max(works: Callable[[int], bool], upper: int) -> int:
    """Binary-search the largest number up to `upper` for which the monotonic predicate `works` holds."""
    low, high = 1, upper
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if works(middle) else (low, middle - 1)
    return low


def heartbeat_rate(members: int, *, leads: bool) -> float:
    """Return a member's outgoing heartbeat traffic, in bytes per second."""
    peers = members - 1 if leads or members <= MAX_MESH else 1
    return peers * body(STATUS) / CollectiveOptions().heartbeat_interval


@dataclass(frozen=True, slots=True)
class StepEstimate:
    """A step's total and compute time in seconds, and the bytes sent by each member, leader first."""

    seconds: float
    computing: float
    sent: list[float]


def estimate_step(devices: Sequence[Device], job: Job) -> StepEstimate:
    """Estimate the cost of one step. The first device is the leader."""
    count = len(devices)
    members = names(count)
    up = np.array([device.up for device in devices])
    speeds = LinkSpeeds()
    for member, device in zip(members, devices, strict=True):
        speeds.report(member, job.size / device.up)
    chosen = speeds.assign(members, count)
    shares = dict(zip(chosen.owners, chosen.shares, strict=True))
    owned = np.array([shares.get(member, 0) for member in members]) * job.size / sum(chosen.shares)
    shards, parts = job.size - owned, owned * (count - 1)
    told = [count * body(message) for message in (plan(count), decision(count))]
    votes = count * body(VOTE)
    hop = float(np.mean([one.delay(other) for one, other in pairwise(devices)]))
    computing = count * job.samples / sum(1 / device.per_sample for device in devices)
    planning, deciding = (size / up[0] + hop for size in told)
    mean_upload = float(np.average(shards / up, weights=[1 / device.per_sample for device in devices]))
    adding = max(mean_upload, float((shards / up).max()) - computing) + hop
    giving = float((parts / up).max()) + hop
    seconds = planning + computing + adding + max(deciding + hop, giving) + votes / float(np.median(up)) + hop
    sent = shards + parts + votes + heartbeat_rate(count, leads=False) * seconds
    sent[0] += sum(told) + (heartbeat_rate(count, leads=True) - heartbeat_rate(count, leads=False)) * seconds
    return StepEstimate(float(seconds), computing, sent.tolist())
