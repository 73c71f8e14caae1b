"""Safety invariants and the synthetic workload of the simulator."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import EPOCH_VIEWS, MembershipView, Ranges, StepRecord
from hydra_node.allreduce.core.workload import CommittedStep, StepConstraints
from hydra_node.allreduce.errors import InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.tensor.codec import Codec, quantize, rounding_key
from hydra_node.allreduce.tensor.vectors import SCALE_BLOCK, Vector, from_bytes, raw, vector_digest
from tests.simulators.allreduce.schedule import Schedule
from tests.support.allreduce.mean import weighted_mean

BATCH = 32
SIZE = 2100
MAGNITUDES = np.logspace(-3, 3, 7)
NO_SAMPLES: Ranges = ()


@dataclass(frozen=True, slots=True)
class BatchConstraints(StepConstraints):
    """Requires disjoint ranges within the global batch of `step`."""

    step: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        given = sorted(part for parts in ranges.values() for part in parts)
        edges = [self.step * BATCH, *(edge for part in given for edge in part), (self.step + 1) * BATCH]
        if edges != sorted(edges):
            raise InvalidRecordError(
                f"step {self.step} has ranges {given}", expected=f"disjoint ranges within its batch of {BATCH}"
            )
        return BatchConstraints(self.size, self.step + 1)


class InvariantChecker:
    """Checks every contribution and commit in a simulation against the protocol's invariants."""

    def __init__(self, schedule: Schedule, policy: MembershipPolicy, codec: Codec, fail: Callable[[str], None]) -> None:
        self._schedule = schedule
        self._policy = policy
        self._codec = codec
        bits = 8 * codec.size(SCALE_BLOCK) // SCALE_BLOCK
        self._tolerance = 1e-6 if bits == 32 else max(2**-6, 1.01 / (2 ** (bits - 1) - 1))  # at least one level
        self._fail = fail
        self._work: dict[bytes, Vector] = {}
        self._states: dict[bytes, set[bytes]] = {}
        self._done: set[tuple[str, int, int, bytes, Ranges]] = set()
        self._committed: dict[tuple[int, int], tuple[bytes, memoryview]] = {}
        self._heads: dict[tuple[int, int], bytes] = {}

    def contributed(self, name: str, work: tuple[int, int, bytes, Ranges], vector: Vector, *, honest: bool) -> None:
        """Check that no honest member repeats the same `work`: (incarnation, step, state digest, ranges)."""
        key = (name, *work)
        reliable = not (self._schedule.loss or self._schedule.partitions or self._schedule.pauses)
        again = any(done[:4] == key[:4] for done in self._done) if reliable else key in self._done
        if again and honest:
            self._fail(f"{name} computed its gradient of step {work[1]} twice")
        self._done.add(key)
        digest = vector_digest(vector)
        self._work[digest] = vector
        self._states.setdefault(digest, set()).add(work[2])

    def committed(self, name: str, committed: CommittedStep) -> None:
        """Check that a step has one committed result per epoch: exactly the mean of its recorded contributions."""
        record, result = committed.record, committed.result
        epoch = record.view // EPOCH_VIEWS
        seen = self._committed.get((epoch, record.step))
        digest = records.digest(record)
        if seen is not None and seen != (digest, result):
            self._fail(f"{name} applies a conflicting result for step {record.step}")
        view = MembershipView(record.view, record.members, record.incarnations)
        try:
            commit_proof.check(committed.commit_proof, record, view, FakeKeys(name), self._policy)
        except InvalidCommitProofError as error:
            self._fail(f"{name} applies step {record.step} without a valid commit proof: {error}")
        if seen is None:
            self._committed[epoch, record.step] = (digest, result)
            self._check_result(record, result)

    def check_log(self, name: str, log: Log | None) -> None:
        """Check log matching: past genesis, all logs of an epoch are prefixes of one log."""
        if log is None or log.height == 1:
            return
        if self._heads.setdefault((log.view.epoch, log.height), log.last_digest) != log.last_digest:
            self._fail(f"{name} has a conflicting log at height {log.height}")

    def _check_clipping(self, record: StepRecord) -> None:
        contributions = zip(record.contributors, record.samples, record.clip_factors, strict=True)
        factors = {peer: factor for peer, samples, factor in contributions if samples}
        clipped = {peer for peer, factor in factors.items() if factor != 1.0}
        oversized = {f"peer{index:02d}" for index in self._schedule.oversized} & factors.keys()
        if clipped - oversized:
            self._fail(f"an honest contribution to step {record.step} was clipped")
        has_honest_median = len(factors) > 2 * len(oversized)
        if has_honest_median and oversized - clipped:
            self._fail(f"an oversized contribution to step {record.step} was not clipped")

    def _check_result(self, record: StepRecord, result: memoryview) -> None:
        self._check_clipping(record)
        bad = {f"peer{index:02d}" for index in self._schedule.bad}
        if bad & set(record.contributors):
            self._fail(f"step {record.step} includes non-finite values")
        if record.state_digest and any(record.state_digest not in self._states[d] for d in record.contribution_digests):
            self._fail(f"step {record.step} includes a contribution computed from a different state")
        vectors = [self._work[digest] for digest in record.contribution_digests]
        total = sum(record.samples)
        wide = sum(
            (v.astype(np.float64) * (n * c) for v, n, c in self._weighted(record, vectors)),
            start=np.zeros(record.size),
        )
        exact = wide / total if total else wide
        got = from_bytes(result)
        scale = float(np.abs(exact).max()) or 1.0
        if float(np.abs(got - exact).max()) > self._tolerance * scale:
            self._fail(f"the result of step {record.step} is not the weighted mean of its contributors")
        again = weighted_mean(vectors, record.samples, record.clip_factors) if vectors else got
        if raw(quantize(again, self._codec, rounding_key(record.step))) != result:
            self._fail(f"the result of step {record.step} was not summed in the order of its record")

    @staticmethod
    def _weighted(record: StepRecord, vectors: list[Vector]) -> list[tuple[Vector, int, float]]:
        return list(zip(vectors, record.samples, record.clip_factors, strict=True))


def plan(step: int, members: tuple[str, ...]) -> Mapping[str, Ranges]:
    """Split the step's batch evenly; in every third step the last member gets no samples."""
    workers = members[:-1] if step % 3 == 2 and len(members) > 1 else members
    cuts = [step * BATCH + BATCH * index // len(workers) for index in range(len(workers) + 1)]
    batches = {peer: ((cuts[i], cuts[i + 1]),) for i, peer in enumerate(workers)}
    return {peer: batches.get(peer, NO_SAMPLES) for peer in members}


def gradient(parameters: Vector, step: int, ranges: Ranges) -> Vector:
    """Return a synthetic gradient whose magnitudes vary enough to expose the summation order."""
    if all(start == stop for start, stop in ranges):
        return np.zeros(SIZE, dtype="<f4")
    return np.asarray(_noise(step, ranges) + 0.01 * parameters, dtype="<f4")


@lru_cache(maxsize=1024)
def _noise(step: int, ranges: Ranges) -> npt.NDArray[np.float64]:
    rng = np.random.default_rng([step, *(edge for part in ranges for edge in part)])
    return rng.standard_normal(SIZE) * MAGNITUDES[rng.integers(0, len(MAGNITUDES), SIZE)]
