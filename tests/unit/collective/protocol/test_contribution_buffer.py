"""What came of a contribution stays good for every attempt at its step, and is not sent again."""

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol.context import Offer
from hydra_node.collective.protocol.contribution_buffer import ContributionBuffer
from hydra_node.collective.protocol.record import Binding
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.testing.collective.invariants import ToyKeys

SIZE = 5000
CHUNK = 1024
SWARM = b"swarm"


def offer(fill: float = 1.0) -> Offer:
    vector: Vector = np.full(SIZE, fill, dtype="<f4")
    piece = measure(vector, SIZE)
    bare = Binding(SWARM, 3, "a", 7, ((0, 10),), 10, SIZE, piece.digests)
    binding = msgspec.structs.replace(bare, signature=ToyKeys("a").sign(bare.message()))
    return Offer(3, ((0, 10),), binding, piece, Telemetry(10, 0.1))


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)).map(sorted), min_size=1, max_size=6))
def test_an_owner_gets_each_number_once_however_often_shards_are_cut(cuts: list[list[int]]) -> None:
    made, got = offer(), [0] * SIZE
    for first, last in cuts:
        shard = (min(first * CHUNK, SIZE), min(last * CHUNK, SIZE))
        for start, stop in made.unsent(("b", 1), shard):
            got[start:stop] = [count + 1 for count in got[start:stop]]
        assert all(got[shard[0] : shard[1]]) and max(got, default=0) <= 1


def test_shards_of_several_attempts_make_one() -> None:
    made, shelf = offer(), ContributionBuffer(SWARM, ToyKeys("b"))
    shelf.put(made.binding, 2 * CHUNK, made.vector.part(2 * CHUNK, 3 * CHUNK))
    held = shelf.find(3, "a", 7, ((0, 10),))
    assert held is not None and held.part(CHUNK, 3 * CHUNK) is None
    shelf.put(made.binding, CHUNK, made.vector.part(CHUNK, 2 * CHUNK))
    shelf.put(made.binding, 3 * CHUNK, made.vector.part(3 * CHUNK, SIZE))
    whole = held.part(CHUNK, SIZE)
    assert whole is not None and sum(len(numbers) for numbers, _ in whole) == SIZE - CHUNK and not held.fault
    shelf.forget(before=4)
    assert shelf.find(3, "a", 7, ((0, 10),)) is None


def other_bytes(made: Offer) -> tuple[Binding, int, Piece]:
    return made.binding, 0, offer(2.0).vector.part(0, CHUNK)


def too_short(made: Offer) -> tuple[Binding, int, Piece]:
    return made.binding, 4 * CHUNK, made.vector.part(0, CHUNK)


def unsigned(made: Offer) -> tuple[Binding, int, Piece]:
    return msgspec.structs.replace(made.binding, signature=b""), 0, made.vector.part(0, CHUNK)


def too_many_samples(made: Offer) -> tuple[Binding, int, Piece]:
    return msgspec.structs.replace(made.binding, samples=11), 0, made.vector.part(0, CHUNK)


@pytest.mark.parametrize(
    ("lie", "fault"),
    [
        (other_bytes, "not those that it signed"),
        (too_short, "wrong length"),
        (unsigned, "signature"),
        (too_many_samples, "more samples"),
    ],
)
def test_what_does_not_fit_is_a_named_fault(lie: object, fault: str) -> None:
    shelf = ContributionBuffer(SWARM, ToyKeys("b"))
    assert callable(lie)
    shelf.put(*lie(offer()))
    held = shelf.find(3, "a", 7, ((0, 10),))
    assert held is not None and fault in held.fault and not held.chunks


def test_two_contributions_for_the_same_samples_are_a_fault_whatever_their_sender_says_later() -> None:
    shelf = ContributionBuffer(SWARM, ToyKeys("b"))
    for made in (offer(1.0), offer(2.0), offer(1.0)):
        shelf.put(made.binding, 0, made.vector.part(0, CHUNK))
    held = shelf.find(3, "a", 7, ((0, 10),))
    assert held is not None and "two different" in held.fault
