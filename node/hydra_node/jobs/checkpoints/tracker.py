"""Keep and measure the checkpoints of this machine's own job while it runs, and stop it once it no longer improves.

Nobody else waits for any of this. If it fails or the machine is off, the curve has fewer points.

`CheckpointFetcher` downloads the checkpoints from validators, which keep recent training states and the steps since.
Only steps that validators have signed (*certified*) are taken, for which the sponsor already owes the pay. A state
counts only if it has the digest that the chain names, so a validator can withhold a checkpoint, but cannot forge one.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

from hydra_node.chain.bindings.events import Certified, RoundOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.state_cache import STATES_FOLDER, StateCache
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.errors import HydraError
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.curve import ValidationCurve, checkpoint_spacing
from hydra_node.evaluation.results import Validation
from hydra_node.events import Listener, Notice
from hydra_node.jobs.checkpoints.folder import RunFolder, RunTask
from hydra_node.jobs.checkpoints.scoring import complete_curve, load_scorer
from hydra_node.jobs.records import load_own_job
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.certification_timing import segment_steps
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.estimate import checkpoint_bytes
from hydra_node.protocol.jobs.job_files import load_spec, swarm_id
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.journal import TIMEOUT_SECONDS, Journal, PeerJournals, checkpoint_interval, protocol_name
from hydra_node.system import filesystem
from hydra_node.tasks.retries import RetryRule
from hydra_node.tasks.runner import Runner, Work

POLL_SECONDS = 0.4
MAX_RETRY_SECONDS = 60.0
NEGLIGIBLE_SECONDS = 20  # of training, which are not worth a notice of minutes or of a day
KEPT_MODEL_BYTES = 300 * 10**6  # of weights. A larger model is loaded for each checkpoint, which leaves its memory free
QUIET_FAILURES = 3  # in a row: a validator may just have replaced the state that was asked for

_log = logging.getLogger(__name__)

STATUS_SECONDS = 5.0  # for validators to say which states they have


def next_due(latest: int, spacing: int) -> int:
    """Return the step at which the next checkpoint is wanted, given the `latest` and the intended `spacing`."""
    # Rounded to the nearest, or a validator could use up early stopping's patience with neighboring steps.
    intervals_done = (latest + spacing // 2) // spacing
    return (intervals_done + 1) * spacing


def steps_to_try(due: int, head: int, saved: Collection[int], *, spacing: int, interval: int) -> list[int]:
    """Return the steps whose training state the sponsor should try to download as its next checkpoint, the best first.

    Steps at which validators have saved a state are preferred, because such a state is a single download. Any other
    state must be rebuilt from an earlier one and the gradients of all steps since. An empty list means to wait until
    validators save a suitable state.

    Args:
        due: The earliest step at which the next checkpoint is wanted. It is at most `head`.
        head: The number of steps that validators have certified.
        saved: The steps of the states that validators claim to have saved.
        spacing: The intended number of steps between this machine's checkpoints.
        interval: The fewest steps between two states that validators save.
    """
    cheap = sorted(step for step in saved if due <= step <= head)
    if interval > spacing:
        return list(dict.fromkeys([due, *cheap, head]))
    has_waited_too_long = head >= due + spacing
    return list(dict.fromkeys([*cheap, head])) if has_waited_too_long else cheap


@dataclass
class CheckpointFetcher:
    """Downloads checkpoints of a running job from its validators, and saves them on the sponsor's machine.

    Rebuilding a checkpoint loads the job's model outside a sandbox, so this machine must have planned the job.

    Attributes:
        client: Reads the chain.
        host: The sponsor's peer-to-peer node.
        number: The job's ID.
        spec: The job's definition.
        kept: The folder that receives the checkpoints.
    """

    client: ChainClient
    host: Host
    number: int
    spec: TrainingSpec
    kept: KeptCheckpoints
    _was_stalled: bool = False

    async def fetch_next(self, head: CertifiedHead, spacing: int, *, is_over: bool) -> bool:
        """Download and save the next checkpoint if one is due. Return False if no validator delivered it.

        Args:
            head: The job's certified head, which is the last step that validators have signed, with its digests.
            spacing: The intended steps between checkpoints.
            is_over: Whether training has ended, so that the last certified step is wanted too.
        """
        latest = max(self.kept.steps(), default=0)
        due = next_due(latest, spacing)
        wants_head = is_over and latest < head.step
        if due > head.step and not wants_head:
            return True
        saved = await self._ask_for_saved_steps()
        steps = []
        if due <= head.step and not self._was_stalled:
            # Milestones come first, because another machine of the sponsor can find the same ones again.
            steps = [step for step in range(due, head.step + 1, spacing) if step in saved]
            steps += steps_to_try(due, head.step, saved, spacing=spacing, interval=checkpoint_interval(self.spec))
        if wants_head or self._was_stalled:
            steps.append(head.step)
        try:
            async with asyncio.timeout(None if self._was_stalled else self._transfer_seconds()):
                state = await self._download_any(head, steps, spacing)
        except TimeoutError:
            # One validator can claim a state that the others have deleted, and send it as slowly as it likes. All of
            # them can lead to the head, so from now on they compete for that.
            self._was_stalled = True
            return False
        if state is not None:
            await asyncio.to_thread(self.kept.add, state)
        return state is not None or not steps

    def _transfer_seconds(self) -> float:
        """Return how long the job's slowest link needs for a validator's state and the steps up to its next one."""
        spec = self.spec
        size = checkpoint_bytes(spec) + checkpoint_interval(spec) * vector_format(spec).width
        return TIMEOUT_SECONDS + size / spec.min_link_speed

    async def _download_any(self, head: CertifiedHead, steps: list[int], spacing: int) -> TrainState | None:
        def is_wanted() -> bool:  # later on, honest validators have deleted the files
            lifetime = 2 * max(spacing, checkpoint_interval(self.spec))
            return certified_head_of(self.client.history, self.number, final=True).step < head.step + lifetime

        for step in dict.fromkeys(steps):
            state = await self._download(head, step, is_wanted)
            if state is not None:
                return state
        return None

    @cached_property
    def _journals(self) -> PeerJournals:
        return PeerJournals(self.host, protocol_name(swarm_id(self.client, self.number, 0)), self.spec)

    @cached_property
    def _program(self) -> Program:
        return open_program(self.host.ipfs, self.spec)

    async def _ask_for_saved_steps(self) -> set[int]:
        validators = await asyncio.to_thread(committee_peers, self.client, self.number)
        with contextlib.suppress(TimeoutError):  # those that have answered will do
            async with asyncio.timeout(STATUS_SECONDS):
                await asyncio.gather(*map(self._journals.poll, validators.values()))
        statuses = self._journals.statuses.values()
        return {step for status in statuses for step in (*status.states, *status.milestones)}

    async def _download(self, head: CertifiedHead, step: int, is_wanted: Callable[[], bool]) -> TrainState | None:
        def rebuild(copy: Journal) -> TrainState | None:
            return copy.rebuild(self._program, step, self._certified_digest(head, step))

        async def check(_peer: str, copy: Journal) -> TrainState | None:
            return await asyncio.to_thread(rebuild, copy)

        scratch = self.kept.folder / "download"  # a fixed name, so that what a killed process has left goes too
        latest = max(self.kept.steps(), default=0)
        own = (latest, self.kept.path(latest))
        try:
            return await self._journals.download_journal(step, Journal(scratch / "journal"), check, is_wanted, own)
        finally:
            filesystem.discard(scratch)

    def _certified_digest(self, head: CertifiedHead, step: int) -> bytes:
        certification = next(each for each in head.certifications if step <= each.certificate.step)
        if step == certification.certificate.step:
            return certification.certificate.state
        following = fetch_segment(self.host.ipfs, certification)[step - certification.first_step]
        return following.record.state_digest


def should_cancel(curve: ValidationCurve, head: CertifiedHead, *, steps: int, segment: int) -> bool:
    """Return whether to stop a job early: it has stopped improving, and canceling would save steps.

    Args:
        curve: The job's validation results.
        head: The job's certified head, which is the last step that validators have signed.
        steps: The job's planned steps.
        segment: How many steps validators sign at a time.
    """
    # Trainers work ahead of the certified steps. If they can already reach the end, canceling would only delay the
    # refund.
    return curve.has_plateaued and head.step_limit(segment) < steps


def ends_soon(certified: Sequence[tuple[int, int]], *, steps: int, notice_seconds: int) -> bool:
    """Return whether a job is so close to its last step that canceling would only delay everybody's pay.

    Args:
        certified: For each certificate so far, the number of certified steps and the chain's time in seconds.
        steps: The job's steps.
        notice_seconds: How long pay and refund would wait after a cancellation.
    """
    if len(certified) < 2:
        return False
    (first_step, first_time), *_, (last_step, last_time) = certified
    seconds_per_step = (last_time - first_time) / max(1, last_step - first_step)
    return (steps - last_step) * seconds_per_step < min(NEGLIGIBLE_SECONDS, notice_seconds)


@dataclass(frozen=True)
class CurveTracker:
    """Downloads and scores a running job's checkpoints for its sponsor, and cancels it once it stops improving.

    Create it with `of`. The caller must keep refreshing the chain's events.

    Attributes:
        client: Reads the chain. Canceling needs the sponsor's wallet.
        host: The sponsor's peer-to-peer node.
        number: The job's ID.
        spec: The job's definition.
        segment: How many steps validators sign at a time.
        own: The held-out rows and the baseline from the job's plan.
        folder: Holds the checkpoints and their results.
        states: Keeps the results of the frozen layers.
    """

    client: ChainClient
    host: Host
    number: int
    spec: TrainingSpec
    segment: int
    own: Validation
    folder: RunFolder
    states: StateCache

    @classmethod
    def of(cls, client: ChainClient, host: Host, home: Path, number: int) -> Self | None:
        """Return a tracker for job `number`, or None if it has ended or another machine has planned it. Blocking."""
        client.history.refresh()
        # A stranger's program is never run unasked.
        own = load_own_job(home, opening_event(client.history, number).terms.spec_hash)
        if own is None or job_state(client.history, number).ended_at:
            return None
        spec, terms = load_spec(client, host.ipfs, number)
        folder = RunFolder.of_job(home, client, number)
        states = StateCache(home / STATES_FOLDER)
        return cls(client, host, number, spec, segment_steps(spec, terms), own, folder, states)

    async def run(self, report: Listener) -> None:
        """Download checkpoints, score them and stop early if that is due, until the job has ended.

        Failures are retried, and reported if they persist.
        """
        await race(
            self._repeat(self._fetch, "keep a checkpoint", report),
            self._repeat(self._measure, "measure a checkpoint", report),
            self._repeat(self._stop_if_due, "stop early", report),
        )

    @property
    def has_stopped_early(self) -> bool:
        """Whether the job was canceled because it no longer improved."""
        is_canceled = bool(job_state(self.client.history, self.number).canceled_at)
        return is_canceled and self.folder.stops_early() and self.folder.curve().has_plateaued

    @property
    def knows_best(self) -> bool:
        """Whether training is over and all checkpoints are scored, so that the best one can be exported."""
        head = certified_head_of(self.client.history, self.number)
        is_closing = self.client.history.find(RoundOpened, job_id=self.number, closing=True)
        has_last = head.step in self.folder.checkpoints.steps() and (head.step == self.spec.steps or bool(is_closing))
        return (has_last or self.has_stopped_early) and not self.folder.unmeasured(self.spec)

    async def _repeat(self, task: Work, purpose: str, report: Listener) -> None:
        def note_failure(_purpose: str, error: Exception) -> None:
            _log.debug("job %d: failed to %s", self.number, purpose, exc_info=error)
            if runner.retries.failures(purpose) == QUIET_FAILURES + 1:
                text = f"warning: job {self.number} goes on, but this machine cannot {purpose} now: {error}"
                report(Notice(text, job=self.number))

        runner = Runner(RetryRule(POLL_SECONDS, MAX_RETRY_SECONDS), note_failure)
        await runner.repeat({purpose: task}, POLL_SECONDS, lambda: job_state(self.client.history, self.number).ended_at)

    @cached_property
    def _fetcher(self) -> CheckpointFetcher:
        return CheckpointFetcher(self.client, self.host, self.number, self.spec, self.folder.checkpoints)

    async def _fetch(self) -> None:
        folder = self.folder
        async with folder.lock(RunTask.FETCHING):
            capacity = folder.capacity(self.spec)
            await asyncio.to_thread(folder.prune, self.spec, capacity)
            if len(folder.checkpoints.steps()) > capacity:
                return  # measuring has fallen behind
            history = self.client.history
            head = certified_head_of(history, self.number, final=True)  # no reorganization can replace these steps
            is_closing = history.find(RoundOpened, job_id=self.number, closing=True)
            is_over = head.step == self.spec.steps or bool(is_closing or job_state(history, self.number).canceled_at)
            spacing = checkpoint_spacing(self.spec, self.own.samples, stops_early=folder.stops_early())
            if not await self._fetcher.fetch_next(head, spacing, is_over=is_over):
                raise HydraError("no validator has delivered it", remedy="check this machine's connection")

    @cached_property
    def _scorer(self) -> CheckpointScorer:
        return load_scorer(self.host.ipfs, self.spec, self.own, self.states)

    async def _measure(self) -> None:
        is_small = self.spec.frozen_bytes + 4 * self.spec.parameters <= KEPT_MODEL_BYTES
        kept_scorer = (lambda: self._scorer) if is_small else None
        await complete_curve(
            self.host.ipfs, self.spec, self.folder, self.own, states=self.states, kept_scorer=kept_scorer
        )

    async def _stop_if_due(self) -> None:
        history = self.client.history
        if not self.folder.stops_early() or job_state(history, self.number).canceled_at:
            return
        head = certified_head_of(history, self.number)
        if not should_cancel(self.folder.curve(), head, steps=self.spec.steps, segment=self.segment):
            return
        certified = [(each.certificate.step, each.timestamp) for each in history.find(Certified, job_id=self.number)]
        notice_seconds = job_state(history, self.number).notice_seconds
        if not ends_soon(certified, steps=self.spec.steps, notice_seconds=notice_seconds):
            async with self.folder.lock(RunTask.STOPPING):
                await asyncio.to_thread(self._cancel)

    def _cancel(self) -> None:
        client = self.client
        job = client.escrow.job(self.number)
        if job.canceled_at or job.ended_at:  # another process was faster
            return
        if client.sender is None or client.address != job.sponsor:
            remedy = f"with that wallet, run: hydra-node job cancel {self.number}"
            raise HydraError("the sponsor's wallet is not unlocked here", remedy=remedy)
        client.settlements.cancel(self.number)
