"""Received chunks stay valid across the attempts at a step and are not retransmitted."""

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core.context import SignedContribution
from hydra_node.allreduce.core.contribution_buffer import ContributionBuffer
from hydra_node.allreduce.core.record import Commitment
from hydra_node.allreduce.tensor.codec import VectorSlice, hash_slice
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.batching.telemetry import Telemetry

SIZE = 5000
CHUNK = 1024
SWARM = b"swarm"


def signed_contribution(fill: float = 1.0) -> SignedContribution:
    vector: Vector = np.full(SIZE, fill, dtype="<f4")
    piece = hash_slice(vector, SIZE)
    bare = Commitment(SWARM, 3, "a", 7, ((0, 10),), 10, SIZE, piece.digests)
    commitment = msgspec.structs.replace(bare, signature=FakeKeys("a").sign(bare.message()))
    return SignedContribution(3, ((0, 10),), commitment, piece, Telemetry(10, 0.1))


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)).map(sorted), min_size=1, max_size=6))
def test_owner_receives_each_element_once_despite_resharding(cuts: list[list[int]]) -> None:
    made, got = signed_contribution(), [0] * SIZE
    for first, last in cuts:
        shard = (min(first * CHUNK, SIZE), min(last * CHUNK, SIZE))
        for start, stop in made.upload.start(("b", 1), shard, 0.0):
            got[start:stop] = [count + 1 for count in got[start:stop]]
        assert all(got[shard[0] : shard[1]]) and max(got, default=0) <= 1


def test_shards_from_several_attempts_are_combined() -> None:
    made, contributions = signed_contribution(), ContributionBuffer(SWARM, FakeKeys("b"))
    contributions.put(made.commitment, 2 * CHUNK, made.vector.part(2 * CHUNK, 3 * CHUNK))
    held = contributions.find(3, "a", 7, ((0, 10),))
    assert held is not None and held.part(CHUNK, 3 * CHUNK) is None
    contributions.put(made.commitment, CHUNK, made.vector.part(CHUNK, 2 * CHUNK))
    contributions.put(made.commitment, 3 * CHUNK, made.vector.part(3 * CHUNK, SIZE))
    whole = held.part(CHUNK, SIZE)
    assert whole is not None and sum(len(values) for values, _ in whole) == SIZE - CHUNK and not held.fault
    contributions.prune(before=4)
    assert contributions.find(3, "a", 7, ((0, 10),)) is None


def other_bytes(made: SignedContribution) -> tuple[Commitment, int, VectorSlice]:
    return made.commitment, 0, signed_contribution(2.0).vector.part(0, CHUNK)


def too_short(made: SignedContribution) -> tuple[Commitment, int, VectorSlice]:
    return made.commitment, 4 * CHUNK, made.vector.part(0, CHUNK)


def unsigned(made: SignedContribution) -> tuple[Commitment, int, VectorSlice]:
    return msgspec.structs.replace(made.commitment, signature=b""), 0, made.vector.part(0, CHUNK)


def too_many_samples(made: SignedContribution) -> tuple[Commitment, int, VectorSlice]:
    return msgspec.structs.replace(made.commitment, samples=11), 0, made.vector.part(0, CHUNK)


@pytest.mark.parametrize(
    ("tamper", "fault"),
    [
        (other_bytes, "does not match the signed digests"),
        (too_short, "wrong length"),
        (unsigned, "signature"),
        (too_many_samples, "more samples"),
    ],
)
def test_invalid_shard_reports_its_fault(tamper: object, fault: str) -> None:
    contributions = ContributionBuffer(SWARM, FakeKeys("b"))
    assert callable(tamper)
    contributions.put(*tamper(signed_contribution()))
    held = contributions.find(3, "a", 7, ((0, 10),))
    assert held is not None and fault in held.fault and not held.chunks


def test_equivocation_is_a_permanent_fault() -> None:
    contributions = ContributionBuffer(SWARM, FakeKeys("b"))
    for made in (signed_contribution(1.0), signed_contribution(2.0), signed_contribution(1.0)):
        contributions.put(made.commitment, 0, made.vector.part(0, CHUNK))
    held = contributions.find(3, "a", 7, ((0, 10),))
    assert held is not None and "two different" in held.fault
