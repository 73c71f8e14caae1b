"""Cheap stand-ins for a job's state, and for the checks and the replay of a step."""

import hashlib
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import StepRecord, find_valid_signers
from hydra_node.allreduce.reduction import find_unsigned_owners
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import hash_slice
from hydra_node.errors import HydraError
from tests.simulators.allreduce.invariants import SIZE, BatchConstraints, gradient

CLIP_SLACK = 4.0
VERIFIER = FakeKeys("nobody")


@dataclass(frozen=True)
class State:
    """The parameters after `step` steps."""

    step: int
    parameters: vectors.Vector

    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(self.step.to_bytes(8) + vectors.raw(self.parameters)).digest()

    @property
    def constraints(self) -> BatchConstraints:
        return BatchConstraints(SIZE, self.step)

    def after(self, result: memoryview) -> State:
        return State(self.step + 1, self.parameters - np.float32(0.1) * vectors.from_bytes(result))


INITIAL_STATE = State(0, np.zeros(SIZE, vectors.DTYPE))


def step_record(entry: Entry) -> StepRecord:
    assert isinstance(entry.record, StepRecord)
    return entry.record


def is_signed_for(state: State, entry: Entry) -> bool:
    """Return whether a step follows from `state`, and everyone that it names has signed. Nothing is recomputed."""
    record = step_record(entry)
    if (record.step, record.state_digest, record.size) != (state.step, state.digest, SIZE):
        return False
    try:
        state.constraints.after(record.ranges, record.contributors)
    except HydraError:
        return False
    chunks = hash_slice(vectors.from_bytes(entry.result), SIZE, norms=False).digests
    return (
        find_valid_signers(record, VERIFIER.verify) == set(record.contributors)
        and not find_unsigned_owners(record, chunks, VERIFIER.verify)
        and record.has_assigned_samples()
        and record.is_clipped_correctly(CLIP_SLACK, max_norm=0)
    )


def replay(state: State, entry: Entry) -> set[str]:
    """Return who signed something false in a step that `is_signed_for` the state."""
    record = step_record(entry)
    parts = [gradient(state.parameters, record.step, record.ranges.get(peer, ())) for peer in record.contributors]
    signed = zip(record.contributors, record.contribution_digests, parts, strict=True)
    liars = {peer for peer, digest, part in signed if digest != vectors.vector_digest(part)}
    if liars:
        return liars
    total = np.empty(SIZE, vectors.DTYPE)
    vectors.sum_into(total, parts, vectors.weights(record.samples, record.clip_factors))
    result = vectors.from_bytes(entry.result)
    shards = record.shards.items()
    return {owner for owner, (start, stop) in shards if not np.array_equal(total[start:stop], result[start:stop])}
