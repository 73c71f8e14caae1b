"""Every message fits in a frame, even with the maximum swarm size and a large model."""

import pytest

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Commitment, StepRecord
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.allreduce.tensor.vectors import MAX_CHUNKS
from hydra_node.p2p.transport.frames import MAX_HEADER

MEMBERS = tuple(f"12D3KooW{index:044}" for index in range(CollectiveOptions().max_members))
RANGES = ((10**9, 10**9 + 500), (10**9 + 700, 10**9 + 800))
FENCE = {"height": 10**6, "view": 10**4, "attempt": 100}
DIGEST = b"d" * 32


def commitment(peer: str) -> Commitment:
    return Commitment(DIGEST, 10**6, peer, 2**40, RANGES, 600, 10**8, (DIGEST,) * MAX_CHUNKS, b"s" * 64)


def record() -> StepRecord:
    count = len(MEMBERS)
    return StepRecord(
        swarm=DIGEST,
        height=10**6,
        view=10**4,
        attempt=100,
        step=10**6,
        members=MEMBERS,
        incarnations=(2**40,) * count,
        ranges=dict.fromkeys(MEMBERS, RANGES),
        size=10**8,
        codec="fp32",
        contributors=MEMBERS,
        samples=(600,) * count,
        clip_factors=(0.123,) * count,
        contribution_digests=(DIGEST,) * count,
        contribution_signatures=(b"s" * 64,) * count,
        rejected={},
        owners=MEMBERS,
        sum_signatures=(b"s" * 64,) * 32,
        state_digest=DIGEST,
        previous_digest=DIGEST,
        result_digest=DIGEST,
    )


LARGEST = [
    msg.StepPlan(**FENCE, step=10**6, participants=MEMBERS, owners=MEMBERS, ranges=dict.fromkeys(MEMBERS, RANGES)),
    msg.Shard(commitment=commitment(MEMBERS[0])),
    msg.Report(
        **FENCE,
        received=tuple(msg.ShardReceipt.of(commitment(peer), 0.123) for peer in MEMBERS),
        state_digest=DIGEST,
    ),
    msg.Accept(**FENCE, record=record()),
    msg.Promise(**FENCE, voted_attempt=99, voted=record(), ranges=dict.fromkeys(MEMBERS, RANGES)),
    msg.StagedResult(**FENCE, record=record()),
    msg.Status(incarnation=2**40, genesis=DIGEST, height=10**6, view=10**4, parts=MEMBERS, down=MEMBERS),
]


@pytest.mark.parametrize("message", LARGEST, ids=lambda message: type(message).__name__)
def test_the_largest_message_fits(message: msg.Message) -> None:
    body, payload = msg.encode(message, CODECS["fp32"])
    assert len(body) <= MAX_HEADER
    assert msg.encode(msg.decode(body, b"".join(payload), CODECS["fp32"]), CODECS["fp32"]) == (body, payload)
