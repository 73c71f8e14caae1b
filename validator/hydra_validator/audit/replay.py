"""Replay certified steps from a verified checkpoint, and recompute drawn gradients and sums."""

import tempfile
import weakref
from collections.abc import Mapping, Sequence
from typing import IO, NamedTuple

import numpy as np

from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import InvalidPlanError, SamplerState
from hydra_node.training.data.samples import InvalidSamplesError, SampleSource
from hydra_node.training.engine import evaluate
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.diloco import contribution, local_batch
from hydra_node.training.engine.state import TrainState
from hydra_node.training.optim import optimizers
from hydra_validator.audit.carryover import Step, Verdict
from hydra_validator.audit.certified_log import unsigned_sums
from hydra_validator.audit.evidence import Store

KEPT_STATES = 3  # a later audit resumes from one of these instead of the checkpoint


class Replay(NamedTuple):
    """The outcome of recomputing a contribution.

    Attributes:
        verdict: VERIFIED, CONTRADICTED, or UNAUDITABLE if the sponsor's samples are invalid.
        fingerprint: The values before trainers round them for publication, from which a ballot's witness is made.
    """

    verdict: Verdict
    fingerprint: bytes = b""


class Auditor:
    """The numerical part of a job's audits. Results are cached by record digest. Not thread-safe.

    All of it is exact, so every honest machine reaches the same verdicts. An error of this machine, such as a lack of
    memory, propagates and never becomes a verdict.

    Args:
        model: The job's model, holding its initial parameters.
        samples: The job's training split.
        store: The fetched evidence.
    """

    def __init__(self, model: FlatModel, samples: SampleSource, store: Store) -> None:
        self.model = model
        self._spec = model.program.spec
        self._codec = CODECS[self._spec.codec]
        self._samples = samples
        self._store = store
        self._checkpoint = ""
        self._steps: Sequence[Step] = ()
        self._state: TrainState | None = None
        self._index = 0
        # States are several times the model's size, so they wait in temporary files, by the preceding record's digest.
        self._saved: dict[bytes, IO[bytes]] = {}
        weakref.finalize(self, _close, self._saved)
        self._save(b"", TrainState.start(self._spec, self.model))
        self._digests: dict[bytes, bytes | None] = {}
        self._replays: dict[tuple[bytes, str], Replay] = {}
        self._sums: dict[bytes, tuple[list[str], bool]] = {}

    def select(self, checkpoint: str = "", steps: Sequence[Step] = ()) -> None:
        """Move the current state to disk, and choose the steps to replay from the state with CID `checkpoint`."""
        if self._state is not None and self._index:
            self._save(self._steps[self._index - 1].digest, self._state)
        self._checkpoint, self._steps, self._state = checkpoint, steps, None

    def state(self, index: int) -> TrainState:
        """Return the state before the selected step `index`, valid until the next call. Fastest in ascending order."""
        state, self._state = self._state, None  # an error must not leave a half-updated state behind
        if state is None or not 0 <= index - self._index <= 1:
            start = next((n for n in range(index, 0, -1) if self._steps[n - 1].digest in self._saved), 0)
            if state is None or not start <= self._index <= index:
                del state
                state, self._index = self._load(start), start
        for step in self._steps[self._index : index]:
            state.apply(self._store.vector(step.result.cid, step.record.result_digest), self._after(state, step))
        self._state, self._index = state, index
        return state

    def state_digest(self, index: int) -> bytes | None:
        """Return the digest of the state before a selected step, or None if its plan, size or clipping is invalid."""
        step = self._steps[index]
        if step.digest not in self._digests:
            state = self.state(index)
            try:
                self._after(state, step)
            except InvalidPlanError:
                self._digests[step.digest] = None
            else:
                valid = step.record.size == self.model.size and step.record.is_clipped_correctly(self._spec.clip)
                self._digests[step.digest] = state.digest() if valid else None
        return self._digests[step.digest]

    def model_file(self, index: int) -> list[memoryview]:
        """Return the exported parameters before a selected step."""
        state = self.state(index)
        return evaluate.checkpoint_buffers(self.model.program, state.parameters, state.step)

    def replay(self, step: Step, peer: str) -> Replay:
        """Recompute a contribution to a selected step, or to an earlier one whose parameters were fetched."""
        key = step.digest, peer
        if key not in self._replays:
            self._replays[key] = self._replay(step, peer)
        return self._replays[key]

    def has_contradicted(self, digest: bytes, peer: str) -> bool:
        """Return whether `replay` has refuted a contribution to the record with this digest. Thread-safe."""
        replay = self._replays.get((digest, peer))
        return replay is not None and replay.verdict is Verdict.CONTRADICTED

    def _replay(self, step: Step, peer: str) -> Replay:
        made = step.record
        ranges = made.ranges[peer]
        self.model.load(self._parameters_before(step))
        order = Sampler.after_rollbacks(self._spec.seed, len(self._samples), step.rollbacks)
        try:
            batch = local_batch(self._spec, self._samples, order, ranges)
            vector, loss = contribution(self.model, batch, made.step)
        except (InvalidSamplesError, *INVALID_DATA):
            return Replay(Verdict.UNAUDITABLE)
        fingerprint = vectors.vector_digest(vector) + loss.hex().encode()
        quantized = quantize(vector, self._codec, rounding_key(made.step, ranges))
        if vectors.vector_digest(quantized) != step.signed[peer]:
            return Replay(Verdict.CONTRADICTED, fingerprint)
        # With overstated norms, a swarm could clip all its work to nothing.
        if made.norm_of(peer) > vectors.NORM_SLACK * optimizers.norm(quantized):
            return Replay(Verdict.CONTRADICTED, fingerprint)
        return Replay(Verdict.VERIFIED, fingerprint)

    def _parameters_before(self, step: Step) -> Vector:
        if step.parameters:
            return vectors.from_bytes(self._store.read(step.parameters))
        return self.state(step.record.step - self._steps[0].record.step).parameters

    def false_sum_authors(self, step: Step) -> list[str]:
        """Return who is liable if a result is not the mean of the contributions, which must be fetched.

        These are the owners that signed a false shard. If one is unsigned, they are the voters, who had to check that.
        """
        made = step.record
        if step.digest not in self._sums:
            mean = np.zeros(self.model.size, vectors.DTYPE)
            weights = vectors.weights(made.samples, made.clip_factors)
            for peer, samples, weight in zip(made.contributors, made.samples, weights, strict=True):
                if samples:  # one at a time, to bound memory
                    part = self._store.vector(step.claims[peer].source.cid, step.signed[peer])
                    vectors.sum_into(mean, [part], [weight], initial=mean)
            mean = quantize(mean, self._codec, rounding_key(made.step))
            result = self._store.vector(step.result.cid, made.result_digest)
            wrong = (mean != result) & ~(np.isnan(mean) & np.isnan(result))  # a true sum may overflow
            false = {owner for owner, shard in made.shards.items() if wrong[slice(*shard)].any()}
            unsigned = false.intersection(unsigned_sums(made, result)) if false else set()
            self._sums[step.digest] = sorted(false - unsigned), bool(unsigned)
        owners, forged = self._sums[step.digest]
        return sorted({*owners, *(step.voters if forged else ())})

    def _after(self, state: TrainState, step: Step) -> SamplerState:
        return state.sampler_state.after(step.record.ranges, step.record.contributors, self._spec.global_batch)

    def _load(self, index: int) -> TrainState:
        if self._checkpoint and not index:
            return TrainState.from_bytes(self.model.program, self._store.read(self._checkpoint))
        file = self._saved[self._steps[index - 1].digest if index else b""]
        file.seek(0)
        return TrainState.from_bytes(self.model.program, np.fromfile(file, np.uint8).data)

    def _save(self, after: bytes, state: TrainState) -> None:
        if after in self._saved:
            return
        if len(self._saved) > KEPT_STATES:
            self._saved.pop(list(self._saved)[1]).close()  # the first one is the initial state
        file = tempfile.TemporaryFile()  # noqa: SIM115  closed on eviction or with the auditor
        file.writelines(state.buffers())
        file.flush()
        self._saved[after] = file


def _close(files: Mapping[bytes, IO[bytes]]) -> None:
    for file in files.values():
        file.close()
