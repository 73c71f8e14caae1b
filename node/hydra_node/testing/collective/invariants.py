"""What must be true in a simulated swarm, whatever happens to it; and the made-up training that it does."""

import hashlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from hydra_node.collective.errors import InvalidCertificateError, InvalidPlannedRangesError
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.record import EPOCH_VIEWS, Ranges, StepRecord, View
from hydra_node.collective.protocol.workload import CommittedStep, Outlook
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.collective.tensor.vectors import Vector, chunk_length, from_bytes, raw, vector_digest, weighted_mean
from hydra_node.testing.collective.schedule import Schedule

BATCH = 32
SIZE = 2100
MAGNITUDES = np.logspace(-3, 3, 7)
NO_SAMPLES: Ranges = ()


@dataclass(frozen=True, slots=True)
class Batches(Outlook):
    """The batch of `step` is due, each sample at most once."""

    step: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> Outlook:
        """See `workload.Outlook`; raises InvalidPlannedRangesError."""
        given = sorted(part for parts in ranges.values() for part in parts)
        edges = [self.step * BATCH, *(edge for part in given for edge in part), (self.step + 1) * BATCH]
        if edges != sorted(edges):
            raise InvalidPlannedRangesError(
                f"step {self.step} has ranges {given}", expected=f"parts of its batch of {BATCH}"
            )
        return Batches(self.size, self.step + 1)


class ToyKeys:
    """Signatures that only the named peer's machine makes, without the cost of real ones."""

    def __init__(self, me: str) -> None:
        self._me = me

    def sign(self, message: bytes) -> bytes:
        return hashlib.sha256(self._me.encode() + b"\0" + message).digest()

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return signature == hashlib.sha256(peer.encode() + b"\0" + message).digest()


class InvariantChecker:
    """Knows what every member computed and what was committed, and what must therefore be true."""

    def __init__(self, schedule: Schedule, codec: Codec, fail: Callable[[str], None]) -> None:
        self._schedule = schedule
        self._codec = codec
        self._tolerance = 1e-6 if isinstance(codec, Fp32) else 2**-6
        self._fail = fail
        self._work: dict[bytes, Vector] = {}
        self._states: dict[bytes, set[bytes]] = {}
        self._done: set[tuple[str, int, int, bytes, Ranges]] = set()
        self._committed: dict[tuple[int, int], tuple[bytes, memoryview]] = {}
        self._heads: dict[tuple[int, int], bytes] = {}
        self._epoch = 0

    def contributed(self, name: str, work: tuple[int, int, bytes, Ranges], vector: Vector) -> None:
        """Nobody does the same `work` twice: (incarnation, step, digest of the state that it begins from, samples)."""
        key = (name, *work)
        calm = not (self._schedule.loss or self._schedule.cuts or self._schedule.pauses)
        again = any(done[:4] == key[:4] for done in self._done) if calm else key in self._done
        if again:
            self._fail(f"{name} computed its gradient of step {work[1]} twice")
        self._done.add(key)
        digest = vector_digest(vector)
        self._work[digest] = vector
        self._states.setdefault(digest, set()).add(work[2])

    def committed(self, name: str, committed: CommittedStep) -> None:
        """One result a step, proven by a majority, exact, and the mean of its recorded contributor set.

        A takeover may void steps, but only those that were committed before it was in effect. Without a chain somebody
        may still be told of steps before it that stay.
        """
        record, result = committed.record, committed.result
        epoch = record.view // EPOCH_VIEWS
        if epoch < self._epoch and self._schedule.chain:
            self._fail(f"{name} applies step {record.step} of an epoch that is over")
        self._epoch = max(epoch, self._epoch)
        seen = self._committed.get((epoch, record.step))
        digest = records.digest(record)
        if seen is not None and seen != (digest, result):
            self._fail(f"{name} applies another result for step {record.step} than someone before it")
        view = View(record.view, record.members, record.incarnations)
        try:
            certificates.check(committed.certificate, record, view, ToyKeys(name))
        except InvalidCertificateError as error:
            self._fail(f"{name} applies step {record.step} without a proof: {error}")
        if seen is None:
            self._committed[epoch, record.step] = (digest, result)
            self._check_result(record, result)

    def watch(self, name: str, log: Log | None) -> None:
        """All logs of an epoch that hold more than a first view are prefixes of one."""
        if log is None or log.height == 1:
            return
        if self._heads.setdefault((log.view.epoch, log.height), log.head) != log.head:
            self._fail(f"{name} has another log of {log.height} entries than someone before it")

    def _check_result(self, record: StepRecord, result: memoryview) -> None:
        if any(factor != 1.0 for factor in record.clip_factors):
            self._fail(f"an honest contribution to step {record.step} was clipped")
        bad = {f"peer{index:02d}" for index in self._schedule.bad}
        if bad & set(record.contributors):
            self._fail(f"step {record.step} counts numbers that are not finite")
        if record.state_digest and any(record.state_digest not in self._states[d] for d in record.contribution_digests):
            self._fail(f"step {record.step} counts work that began from another state")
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
        for at in range(0, len(again) if vectors else 0, chunk_length(record.size)):
            self._codec.round(again[at : at + chunk_length(record.size)], (record.step, at))
        if raw(again) != result:
            self._fail(f"the result of step {record.step} was not added up in the order of its record")

    @staticmethod
    def _weighted(record: StepRecord, vectors: list[Vector]) -> list[tuple[Vector, int, float]]:
        return list(zip(vectors, record.samples, record.clip_factors, strict=True))


def plan(step: int, members: tuple[str, ...]) -> Mapping[str, Ranges]:
    """An equal split of the step's batch; the last member gets no samples in every third step."""
    workers = members[:-1] if step % 3 == 2 and len(members) > 1 else members
    cuts = [step * BATCH + BATCH * place // len(workers) for place in range(len(workers) + 1)]
    shares = {peer: ((cuts[i], cuts[i + 1]),) for i, peer in enumerate(workers)}
    return {peer: shares.get(peer, NO_SAMPLES) for peer in members}


def gradient(parameters: Vector, step: int, ranges: Ranges) -> Vector:
    """A vector that depends on state and samples, of magnitudes so far apart that the order of sums shows."""
    if all(start == stop for start, stop in ranges):
        return np.zeros(SIZE, dtype="<f4")
    return np.asarray(_noise(step, ranges) + 0.01 * parameters, dtype="<f4")


@lru_cache(maxsize=1024)
def _noise(step: int, ranges: Ranges) -> npt.NDArray[np.float64]:
    rng = np.random.default_rng([step, *(edge for part in ranges for edge in part)])
    return rng.standard_normal(SIZE) * MAGNITUDES[rng.integers(0, len(MAGNITUDES), SIZE)]
