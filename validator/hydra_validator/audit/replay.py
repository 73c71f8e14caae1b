"""Replay certified steps from a verified checkpoint, and recompute drawn gradients and sums. Imports torch."""

import hashlib
import math
import tempfile
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import IO, NamedTuple

import numpy as np
import torch

from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import InvalidPlanError, SamplerState
from hydra_node.training.data.samples import InvalidSamplesError, SampleSource
from hydra_node.training.engine import calibration, compute, evaluate, profiler, verification
from hydra_node.training.engine.diloco import contribution, local_batch
from hydra_node.training.engine.randomness import forbid_randomness
from hydra_node.training.engine.state import TrainState
from hydra_node.training.engine.verification import Submission
from hydra_node.training.tasks.base import Task
from hydra_validator.audit import capacity
from hydra_validator.audit.carryover import Step
from hydra_validator.audit.certified_log import unsigned_sums
from hydra_validator.audit.evidence import Store
from hydra_validator.committee.judge import WITNESS_TOLERANCE

KEPT_STATES = 3  # a later audit resumes from one of these instead of the checkpoint
FEATURES = 16
WITNESS_DRIFT = 2e-3  # the relative change of activations that equals WITNESS_TOLERANCE


class Recomputed(NamedTuple):
    """The verdict on a gradient, its relative error, and values for the witness."""

    verdict: str
    error: float
    features: tuple[float, ...]
    margin: float = math.nan  # of the state's capacity over the floor, in bits


UNAUDITABLE = Recomputed("unauditable", 0.0, ())
"""The sponsor's samples are invalid, or make its model fail or draw random numbers. That must cost no trainer."""


class Auditor:
    """The numerical part of a job's audits. Results are cached by record digest. Not thread-safe.

    Raises:
        UnauditableJobError, InsufficientMemoryError, ModelFailedError: This machine cannot audit the job.
    """

    def __init__(self, task: Task, samples: SampleSource, store: Store, device: str = "cpu") -> None:
        compute.single_threaded()
        self.model = profiler.build_model_within_memory(task, samples, device, None)
        calibration.check_calibration(self.model, samples)
        self._spec = task.spec
        self._codec = CODECS[task.spec.codec]
        self._samples = samples
        self._store = store
        self._checkpoint = ""
        self._steps: Sequence[Step] = ()
        self._state: TrainState | None = None
        self._index = 0
        # States are several times the model's size, so they wait in temporary files, by the preceding record's digest.
        self._saved: dict[bytes, IO[bytes]] = {}
        weakref.finalize(self, _close, self._saved)
        self._save(b"", TrainState.start(task.spec, self.model))
        self._digests: dict[bytes, bytes | None] = {}
        self._gradients: dict[tuple[bytes, str, bytes], Recomputed] = {}
        self._sums: dict[bytes, tuple[list[str], bool]] = {}
        self._margins: dict[bytes, float] = {}
        fraction = task.spec.min_capacity
        with compute.model_errors():
            self._floor = capacity.measure(self.model, samples, b"") + math.log2(fraction) if fraction else math.nan

    def select(self, checkpoint: str = "", steps: Sequence[Step] = ()) -> None:
        """Move the current state to disk, and choose the steps to replay from the state with CID `checkpoint`."""
        compute.single_threaded()  # the setting is per thread, and another one may have built this auditor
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
        return evaluate.checkpoint_buffers(self.model.task, state.parameters, state.step)

    def recompute(self, step: Step, peer: str) -> Recomputed:
        """Judge a claimed gradient of a selected step, or of an earlier one whose parameters were fetched."""
        claim = step.claims[peer]
        if (key := (step.digest, peer, claim.seed)) not in self._gradients:
            if step.parameters:
                self.model.load(vectors.from_bytes(self._store.read(step.parameters)))
            else:
                self.model.load(self.state(step.record.step - self._steps[0].record.step).parameters)
            order = Sampler.after_rollbacks(self._spec.seed, len(self._samples), step.rollbacks)
            vector = self._store.vector(claim.source.cid, step.signed[peer])
            submitted = Submission(vector, self._codec, rounding_key(step.record.step, step.record.ranges[peer]))
            try:
                batch = local_batch(self._spec, self._samples, order, step.record.ranges[peer])
                with compute.model_errors():
                    found = self._judge(batch, submitted, claim.seed + step.digest, step.record.step)
            except verification.OutOfRangeError:
                found = UNAUDITABLE._replace(margin=-math.inf)
            except (compute.ModelFailedError, InvalidSamplesError, *INVALID_DATA):
                found = UNAUDITABLE
            if step.record.norm_of(peer) > vectors.NORM_SLACK * math.sqrt(vectors.squared_norm(vector)):
                found = found._replace(verdict="contradicted")  # or a swarm could clip all its work to nothing
            margin = -math.inf if found.margin < 0 else self._margin(step.record.previous_digest)
            excused = found.verdict != "contradicted" and found.error > self._spec.tolerance.reject
            size = step.samples(peer) // self._spec.inner_steps
            if excused and capacity.is_ill_conditioned(self.model, self._samples, claim.seed, size):
                margin = -math.inf
            self._gradients[key] = found._replace(margin=margin)
        return self._gradients[key]

    def has_rejected(self, digest: bytes, peer: str, seed: bytes) -> bool:
        """Return whether `recompute` has found that a contribution must not be paid. Thread-safe."""
        found = self._gradients.get((digest, peer, seed), UNAUDITABLE)
        return found.verdict in {"contradicted", "diverged"} or found.margin < 0

    def _judge(self, batch: SampleSource, submitted: Submission, seed: bytes, step: int) -> Recomputed:
        with forbid_randomness(), verification.within_range(self.model):  # calibration tries only a few samples
            replayed, loss = contribution(self.model, batch, step)
        verdict, error = verification.verify(self.model, batch, submitted, seed, replayed, step=step)
        if not self._spec.local:
            return Recomputed(verdict, error, (math.log1p(abs(loss)), *self._activations(batch, seed)))
        initial = self.model.vector()
        self.model.load(initial - replayed)  # so that only a replay yields the witness
        try:
            return Recomputed(verdict, error, (math.log1p(abs(loss)), *self._activations(batch, seed)))
        finally:
            self.model.load(initial)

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

    def capacity_margin(self, index: int) -> float:
        """Return the bits by which the capacity after a selected step exceeds the job's floor; NaN if unknown."""
        digest = self._steps[index].digest
        if digest not in self._margins:
            self.model.load(self.state(index + 1).parameters)
        return self._margin(digest)

    def witness(self, recomputed: Iterable[Recomputed], vote_id: int) -> int:
        """Project the losses and activations of recomputed contributions onto a direction that `vote_id` seeds."""
        values = np.nan_to_num([value for each in recomputed for value in each.features], posinf=0, neginf=0)
        projection = values @ _signs(b"witness %d" % vote_id, len(values)) / math.sqrt(max(1, len(values)))
        return round(float(projection) * WITNESS_TOLERANCE / WITNESS_DRIFT)

    def _margin(self, after: bytes) -> float:
        """Probe the loaded state. The preceding record's digest depends on that state, so it serves as the seed."""
        if not self._spec.min_capacity:
            return math.nan
        if after not in self._margins:
            self._margins[after] = capacity.margin(self.model, self._samples, after, self._floor)
        return self._margins[after]

    def _activations(self, batch: SampleSource, seed: bytes) -> list[float]:
        """Sketch the last linear layer's input for one sample, which does not depend on the micro-batch size."""
        seen = [torch.zeros(1)]

        def keep(_layer: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
            seen[:] = inputs[:1] or seen

        layers = [layer for layer in self.model.module.modules() if isinstance(layer, torch.nn.Linear)]
        hooks = [layer.register_forward_pre_hook(keep) for layer in layers]
        try:
            with torch.no_grad():
                self.model.loss(batch.take(np.array([int.from_bytes(seed) % len(batch)])))
        finally:
            for hook in hooks:
                hook.remove()
        values = seen[0].cpu().double().flatten().nan_to_num(0, 0, 0).numpy()
        values = values * _signs(seed, len(values)) * math.sqrt(FEATURES) / (1 + np.linalg.norm(values))
        return [float(values[start::FEATURES].sum()) for start in range(FEATURES)]

    def _after(self, state: TrainState, step: Step) -> SamplerState:
        return state.sampler_state.after(step.record.ranges, step.record.contributors, self._spec.global_batch)

    def _load(self, index: int) -> TrainState:
        if self._checkpoint and not index:
            return TrainState.from_bytes(self._spec, self._store.read(self._checkpoint))
        file = self._saved[self._steps[index - 1].digest if index else b""]
        file.seek(0)
        return TrainState.from_bytes(self._spec, np.fromfile(file, np.uint8).data)

    def _save(self, after: bytes, state: TrainState) -> None:
        if after in self._saved:
            return
        if len(self._saved) > KEPT_STATES:
            self._saved.pop(list(self._saved)[1]).close()  # the first one is the initial state
        file = tempfile.TemporaryFile()  # noqa: SIM115  closed on eviction or with the auditor
        file.writelines(state.buffers())
        file.flush()
        self._saved[after] = file


def _signs(seed: bytes, size: int) -> Vector:
    return (np.frombuffer(hashlib.shake_128(seed).digest(size), np.uint8) % 2).astype(np.float32) * 2 - 1


def _close(files: Mapping[bytes, IO[bytes]]) -> None:
    for file in files.values():
        file.close()
