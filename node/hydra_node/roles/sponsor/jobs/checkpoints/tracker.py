"""Keep and measure the checkpoints of this machine's own job while it runs, and stop it once it no longer improves.

Nobody else waits for any of this. If it fails or the machine is off, the curve merely has fewer points.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

from hydra_node.chain.bindings.events import Certified, RoundOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.curve import ValidationCurve, checkpoint_spacing
from hydra_node.evaluation.results import Validation
from hydra_node.events import Listener, Notice
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.certification_timing import segment_steps
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.roles.sponsor.jobs.checkpoints.fetcher import CheckpointFetcher
from hydra_node.roles.sponsor.jobs.checkpoints.folder import RunFolder, RunTask
from hydra_node.roles.sponsor.jobs.checkpoints.scoring import complete_curve, load_scorer
from hydra_node.roles.sponsor.jobs.records import load_own_job

POLL_SECONDS = 0.4
MAX_RETRY_SECONDS = 60.0
NEGLIGIBLE_SECONDS = 20  # of training, which are not worth a notice of minutes or of a day
KEPT_MODEL_BYTES = 300 * 10**6  # of weights. A larger model is loaded for each checkpoint, which leaves its memory free
QUIET_FAILURES = 3  # in a row: a validator may just have replaced the state that was asked for

_log = logging.getLogger(__name__)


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
    """

    client: ChainClient
    host: Host
    number: int
    spec: TrainingSpec
    segment: int
    own: Validation
    folder: RunFolder

    @classmethod
    def of(cls, client: ChainClient, host: Host, home: Path, number: int) -> Self | None:
        """Return a tracker for job `number`, or None if it has ended or another machine has planned it. Blocking."""
        client.history.refresh()
        # A stranger's program is never run unasked.
        own = load_own_job(home, opening_event(client.history, number).terms.spec_hash)
        if own is None or job_state(client.history, number).ended_at:
            return None
        spec, terms = load_spec(client, host.ipfs, number)
        return cls(client, host, number, spec, segment_steps(spec, terms), own, RunFolder.of_job(home, client, number))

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

    async def _repeat(self, task: Callable[[], Awaitable[None]], purpose: str, report: Listener) -> None:
        failures = 0
        pause = POLL_SECONDS
        retry_at = 0.0
        while not job_state(self.client.history, self.number).ended_at:
            try:
                if time.monotonic() >= retry_at:
                    await task()
                    failures, pause = 0, POLL_SECONDS
            except (HydraError, OSError, MemoryError) as error:
                _log.debug("job %d: failed to %s", self.number, purpose, exc_info=True)
                failures += 1
                if failures == QUIET_FAILURES + 1:
                    text = f"warning: job {self.number} goes on, but this machine cannot {purpose} now: {error}"
                    report(Notice(text, job=self.number))
                retry_at = time.monotonic() + pause
                pause = min(2 * pause, MAX_RETRY_SECONDS)
            await asyncio.sleep(POLL_SECONDS)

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
        return load_scorer(self.host.ipfs, self.spec, self.own)

    async def _measure(self) -> None:
        is_small = self.spec.frozen_bytes + 4 * self.spec.parameters <= KEPT_MODEL_BYTES
        kept_scorer = (lambda: self._scorer) if is_small else None
        await complete_curve(self.host.ipfs, self.spec, self.folder, self.own, kept_scorer=kept_scorer)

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
