"""Replay a job from its spec and certified steps, and recompute the drawn contributions and sums.

Each state follows from the initial one and the certified results, so no trainer's state is trusted. Gradients must
match within the job's tolerance, and sums bit for bit.
"""

from __future__ import annotations

import tempfile
import time
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import IO, TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hydra_node.collective.tensor import vectors
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import InvalidPlanError, Ranges, length
from hydra_node.training.data.samples import SampleSource
from hydra_validator.audit.sampling import drawn, remaining_rate

if TYPE_CHECKING:
    from hydra_node.training.engine.state import TrainState
    from hydra_node.training.tasks.base import Task

Vector = NDArray[np.float32]

PROGRESS_SECONDS = 15.0
KEPT_STATES = 3  # late evidence resumes from one of these instead of step 0
MAX_INCONCLUSIVE = 3  # inconclusive contributions that a trainer is paid for in one job


class Verdict(StrEnum):
    """The outcome of auditing one contribution. Only those in PAID earn a reward."""

    VERIFIED = "verified"
    UNDRAWN = "undrawn"
    INCONCLUSIVE = "inconclusive"
    CAPPED = "capped"  # inconclusive or undrawn, after its sender exceeded MAX_INCONCLUSIVE
    UNAVAILABLE = "unavailable"
    WITHHELD = "withheld"
    DIVERGED = "diverged"  # wrong, but computed from another state, which a malicious donor may have supplied
    CONTRADICTED = "contradicted"
    FORFEITED = "forfeited"  # not checked, because an earlier gradient of its sender is contradicted


PAID = frozenset({Verdict.VERIFIED, Verdict.UNDRAWN, Verdict.INCONCLUSIVE})


@dataclass(frozen=True, slots=True)
class Step:
    """One committed step. Maps are by peer id, and `contributors` are in the order of summation."""

    step: int
    leader: str  # planned the step and selected its contributors
    digest: bytes  # of the record, which commits to all earlier ones
    ranges: Mapping[str, Ranges]
    contributors: tuple[str, ...]
    weights: Mapping[str, int]  # samples that each contributor signed for
    clips: Mapping[str, float]
    digests: Mapping[str, bytes]  # of the contributions whose senders signed for them
    sums: Mapping[str, tuple[int, int]]  # the (start, stop) shard of the result that each owner summed
    state_digest: bytes  # of the training state before the step, as recorded; may be empty
    result: bytes  # the digest of the agreed gradient


@dataclass(frozen=True, slots=True)
class Shown:
    """A posted contribution.

    Attributes:
        seeds: Seeds that draw its gradient.
        sums: Seeds that draw the sums of its step; empty for an unconfirmed claim.
        here: Whether its vector was fetched.
        period: Number of its pay period.
        share: Its fraction of the period's samples at the time of the post.
        picked: Whether one of the period's draws selected it.
        possible_sums: Seeds of earlier posts whose documents are missing. One of them may yet replace `sums`.
        candidate: Whether it could be picked after a rollback of later steps.
        state: Digest of the state from which its sender says it was computed.
    """

    seeds: tuple[bytes, ...]
    sums: tuple[bytes, ...]
    here: bool = False
    period: int = 0
    share: float = 0.0
    picked: bool = False
    possible_sums: tuple[bytes, ...] = ()
    candidate: bool = False
    state: bytes = b""

    def gradient_drawn(self, step: int, peer: str, rate: float) -> bool:
        """Return whether the gradient is recomputed."""
        return rate > 0 and (self.picked or drawn(self.seeds, step, peer, remaining_rate(rate, self.share)))

    def sums_drawn(self, step: int, rate: float) -> bool:
        """Return whether the step's sums are recomputed."""
        return drawn(self.sums, step, "", rate, of="sum")

    def needed(self, step: int, peer: str, rate: float) -> bool:
        """Return whether the audit needs the vector."""
        return self.gradient_drawn(step, peer, rate) or self.sums_drawn(step, rate)


@dataclass(frozen=True, slots=True)
class Judgement:
    """The verdict on one contribution; `error` is the relative distance where it was recomputed, else -1."""

    verdict: Verdict
    samples: int
    error: float = -1.0


@dataclass(frozen=True, slots=True)
class Replay:
    """Verdicts by (step, peer), the number of replayed steps, and other faults."""

    judgements: Mapping[tuple[int, str], Judgement]
    steps: int
    false_sums: tuple[tuple[int, str], ...] = ()  # the step, and the owner whose shard of its result is not the mean
    wrong_states: tuple[int, ...] = ()  # steps whose recorded state is not the one replayed
    stopped: str = ""  # why the replay ended before the last given step

    def counts(self, peer: str = "") -> dict[str, int]:
        """Count the verdicts of one peer, or of all."""
        found = Counter(str(j.verdict) for (_, who), j in self.judgements.items() if not peer or who == peer)
        return dict(sorted(found.items()))


class Auditor:
    """Judges the contributions to one job. Repeated calls reuse earlier results.

    `vector` gives contributions and results by digest, each of the length of the parameters. During long
    replays, `progress` periodically receives the current step and the number of steps.
    """

    def __init__(
        self,
        task: Task,
        samples: SampleSource,
        vector: Callable[[bytes], Vector],
        device: str = "cpu",
        *,
        progress: Callable[[int, int], None] = lambda step, steps: None,
    ) -> None:
        # Imported lazily, so that an idle validator does not load torch.
        from hydra_node.training.engine import calibration, compute, profiler
        from hydra_node.training.engine.state import TrainState

        compute.single_threaded()
        self.spec = spec = task.spec
        self._samples = samples
        self._vector = vector
        self._progress = progress
        self._model = profiler.build_model_within_memory(task, samples, device, None)
        calibration.check_calibration(self._model, samples)
        self._order = Sampler(spec.seed, len(samples))
        # States are several times the model's size, so they wait in temporary files.
        self._states: dict[bytes, tuple[int, IO[bytes]]] = {}  # by the digest of the preceding record
        weakref.finalize(self, _close, self._states)
        self._save(b"", TrainState.start(spec, self._model))
        # Results are cached by record digest, which determines all their inputs.
        self._recomputed: dict[tuple[bytes, str, bytes], Judgement] = {}  # also by peer and audit seed
        self._false_sums: dict[bytes, tuple[str, ...]] = {}
        self._right_state: dict[bytes, bool] = {}

    def judge(self, steps: Sequence[Step], shown: Mapping[tuple[int, str], Shown]) -> Replay:
        """Judge every contribution of `steps`, which must be all steps from 0 on in order."""
        stopped = self._walk(steps, shown)
        steps = [step for step in steps if step.digest in self._right_state]
        for step in steps:
            self._check_sums(step, shown)
        return Replay(
            judgements=self._judgements(steps, shown),
            steps=len(steps),
            false_sums=tuple((step.step, owner) for step in steps for owner in self._false_sums.get(step.digest, ())),
            wrong_states=tuple(step.step for step in steps if not self._right_state[step.digest]),
            stopped=stopped,
        )

    def _judgements(
        self, steps: Sequence[Step], shown: Mapping[tuple[int, str], Shown]
    ) -> dict[tuple[int, str], Judgement]:
        """Judge in step order, so that the result does not depend on the order in which evidence arrived."""
        judgements = {}
        convicted = self._convictions(steps, shown)
        inconclusive: Counter[str] = Counter()
        for step in steps:
            for peer in step.contributors:
                if step.step > convicted.get(peer, step.step):
                    found = Judgement(Verdict.FORFEITED, length(step.ranges.get(peer, ())))
                else:
                    found = self._judgement(step, peer, shown.get((step.step, peer)))
                inconclusive[peer] += found.verdict is Verdict.INCONCLUSIVE
                if inconclusive[peer] > MAX_INCONCLUSIVE and found.verdict in {Verdict.INCONCLUSIVE, Verdict.UNDRAWN}:
                    found = Judgement(Verdict.CAPPED, found.samples, found.error)
                judgements[step.step, peer] = found
        return judgements

    def _convictions(self, steps: Sequence[Step], shown: Mapping[tuple[int, str], Shown]) -> dict[str, int]:
        """Return, by peer, the first step whose gradient has been recomputed and contradicted."""
        return {
            peer: step.step
            for step in reversed(steps)
            for peer, seed in self._auditable(step, shown).items()
            if (found := self._recomputed.get((step.digest, peer, seed))) and found.verdict is Verdict.CONTRADICTED
        }

    def _judgement(self, step: Step, peer: str, shown: Shown | None) -> Judgement:
        count = length(step.ranges.get(peer, ()))
        if shown is None or peer not in step.digests:
            return Judgement(Verdict.UNAVAILABLE, count)
        # A signed sample count that contradicts the plan needs no recomputation.
        if step.weights.get(peer) != count:
            return Judgement(Verdict.CONTRADICTED, count, float("inf"))
        if not shown.gradient_drawn(step.step, peer, self.spec.audit_rate):
            # A missing input of a sum costs only itself, because another trainer's post draws it.
            lacks = not shown.here and shown.sums_drawn(step.step, self.spec.audit_rate)
            return Judgement(Verdict.UNAVAILABLE if lacks else Verdict.UNDRAWN, count)
        if not shown.here:
            return Judgement(Verdict.WITHHELD, count)
        if not self._right_state[step.digest]:
            # After a takeover with a false state, honest gradients differ from the replayed ones.
            return Judgement(Verdict.UNAVAILABLE, count)
        return self._recomputed[step.digest, peer, min(shown.seeds) + shown.state]

    def _auditable(self, step: Step, shown: Mapping[tuple[int, str], Shown]) -> dict[str, bytes]:
        """Return the audit seed of each peer whose gradient is drawn and can be checked."""
        return {
            peer: min(held.seeds) + held.state
            for peer in step.contributors
            if (held := shown.get((step.step, peer))) is not None
            and held.here
            and peer in step.digests
            and step.weights.get(peer) == length(step.ranges.get(peer, ()))
            and self._right_state.get(step.digest, True)
            and held.gradient_drawn(step.step, peer, self.spec.audit_rate)
        }

    def _walk(self, steps: Sequence[Step], shown: Mapping[tuple[int, str], Shown]) -> str:
        """Replay the steps with unchecked states or gradients. Return the reason if the replay stops early."""
        convicted = self._convictions(steps, shown)

        def pending(step: Step) -> list[tuple[str, bytes]]:
            return [
                (peer, seed)
                for peer, seed in self._auditable(step, shown).items()
                if (step.digest, peer, seed) not in self._recomputed and step.step <= convicted.get(peer, step.step)
            ]

        places = [n for n, step in enumerate(steps) if step.digest not in self._right_state or pending(step)]
        if not places:
            return ""
        state, stopped = self._state_before(steps, places[0]), ""
        reported = time.monotonic()
        for step in steps[state.step : places[-1] + 1]:
            if time.monotonic() > reported + PROGRESS_SECONDS:
                self._progress(step.step, len(steps))
                reported = time.monotonic()
            try:
                sampler_state = state.sampler_state.after(step.ranges, step.contributors, self.spec.global_batch)
            except InvalidPlanError as bad:
                stopped = str(bad)
                break
            if step.digest not in self._right_state:
                self._right_state[step.digest] = step.state_digest in {b"", state.digest()}
            for peer, seed in pending(step):
                found = self._recompute(state, step, peer, seed)
                if found.verdict is Verdict.CONTRADICTED and shown[step.step, peer].state not in {b"", state.digest()}:
                    found = Judgement(Verdict.DIVERGED, found.samples, found.error)
                self._recomputed[step.digest, peer, seed] = found
                if found.verdict is Verdict.CONTRADICTED:
                    convicted[peer] = step.step
            state.apply(self._vector(step.result), sampler_state)
        if state.step:
            self._save(steps[state.step - 1].digest, state)
        return stopped

    def parameters_after(self, steps: Sequence[Step]) -> Vector:
        """Return the parameters after `steps`, which must have been judged."""
        state = self._state_before(steps, len(steps))
        for step in steps[state.step :]:
            state.apply(self._vector(step.result), state.sampler_state)
        return state.parameters

    def _save(self, after: bytes, state: TrainState) -> None:
        if after in self._states:
            return
        if len(self._states) > KEPT_STATES:
            self._states.pop(list(self._states)[1])[1].close()  # the first one is the initial state
        file = tempfile.TemporaryFile()  # noqa: SIM115  closed on eviction or with the auditor
        file.writelines(state.buffers())
        file.flush()
        self._states[after] = state.step, file

    def _state_before(self, steps: Sequence[Step], place: int) -> TrainState:
        """Load the latest saved state from which step `place` can be reached."""
        from hydra_node.training.engine.state import TrainState

        known = {
            n: f for after, (n, f) in self._states.items() if not n or (n <= place and steps[n - 1].digest == after)
        }
        file = known[max(known)]
        file.seek(0)
        return TrainState.from_bytes(self.spec, np.fromfile(file, np.uint8).data)

    def _recompute(self, state: TrainState, step: Step, peer: str, seed: bytes) -> Judgement:
        from hydra_node.training.engine.verification import verify

        batch = self._samples.draw(self._order, step.ranges.get(peer, ()))
        self._model.load(state.parameters)
        verdict, error = verify(self._model, batch, self._vector(step.digests[peer]), seed + step.digest)
        return Judgement(Verdict(verdict), len(batch), error)

    def _check_sums(self, step: Step, shown: Mapping[tuple[int, str], Shown]) -> None:
        """Recompute a drawn step's sums if all its contributions are available."""
        held = [each for peer in step.contributors if (each := shown.get((step.step, peer))) is not None and each.here]
        if (
            step.digest in self._false_sums
            or len(held) < len(step.contributors)
            or not any(each.sums_drawn(step.step, self.spec.audit_rate) for each in held)
        ):
            return
        peers = step.contributors
        weights = vectors.weights([step.weights[peer] for peer in peers], [step.clips[peer] for peer in peers])
        mean = np.zeros(parameter_count(self.spec), vectors.DTYPE)
        for peer, weight in zip(peers, weights, strict=True):  # one at a time, to bound memory
            vectors.sum_into(mean, [self._vector(step.digests[peer])], [weight], initial=mean)
        wrong = mean != self._vector(step.result)
        self._false_sums[step.digest] = tuple(owner for owner, shard in step.sums.items() if wrong[slice(*shard)].any())


def _close(states: Mapping[bytes, tuple[int, IO[bytes]]]) -> None:
    for _, file in states.values():
        file.close()
