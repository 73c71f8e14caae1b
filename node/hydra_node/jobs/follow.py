"""Open a training job on chain, follow it to its end, and collect its model and its refund."""

import asyncio
import logging
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path

from hydra_node.chain.bindings.events import Certified, ResultProposed, RoundOpened
from hydra_node.chain.bindings.structs import Job, TrainingTerms
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import (
    TRAINING,
    UNDER_APPEAL,
    WAITING_FOR_TRAINERS,
    Phase,
    current_phase,
    display_name,
)
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.escrow.committee import recovery_for
from hydra_node.escrow.documents import FETCH_TIMEOUT, try_fetch_spec
from hydra_node.escrow.sponsoring import collect_refund, hint_at_resuming, serve_inputs
from hydra_node.evaluation.curve import CurvePoint
from hydra_node.evaluation.validation_text import NO_IMPROVEMENT, validation_event
from hydra_node.events import Busy, Listener, ModelExported, Note, Notice, Progress, Topic
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs import export
from hydra_node.jobs.canceling import describe_cancellation
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.checkpoints.tracker import POLL_SECONDS, CurveTracker
from hydra_node.jobs.stopped import StopState, stopped_by_own_host
from hydra_node.jobs.trained_model import find_model
from hydra_node.networks.computers import (
    REPORT_SECONDS,
    Computer,
    count_trainers,
    describe_computers,
    fetch_computers,
)
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.certified_head import Certification, certified_head_of
from hydra_node.protocol.jobs.job_files import pin_model
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.protocol.learning_curve import SCALE
from hydra_node.protocol.terms import Offer, check_training
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import power

_log = logging.getLogger(__name__)

TOLERANCE = 0.25
"""How far a new estimate of a job's end must differ from the displayed one in order to replace it.

It is a fraction of the job's remaining time.
"""
MIN_REVISION_SECONDS = 60
_LEND_A_TAB = 'a confirmed person can open their link on a laptop and press "Start computing"'
_ASK_A_VOLUNTEER = "if one does not join, `hydra-node volunteer status` on its computer says why"


@dataclass
class JobProgress:
    """Writes the status line of a running job for its sponsor, with an estimate of the end that is revised only rarely.

    Attributes:
        steps: The number of steps that the job is to take.
        takes_tabs: Whether people can train the job in a tab of the host's page.
        computers: What a host has last said about its members. It is empty if there is no host.
    """

    steps: int
    takes_tabs: bool = False
    computers: Sequence[Computer] = ()
    _done: int = field(default=0, init=False)
    _first: tuple[int, int] | None = field(default=None, init=False)
    _end: int = field(default=0, init=False)

    def observe(self, done: int, timestamp: int) -> None:
        """Record that `done` steps were certified at the chain's time `timestamp`, and revise the estimated end.

        A count that is no higher than an earlier one is ignored.
        """
        if done <= self._done:
            return
        self._done = done
        # The pace counts from the first certificate, because the time before it includes downloads.
        if self._first is None:
            self._first = (done, timestamp)
            return
        first_done, first_timestamp = self._first
        seconds_per_step = (timestamp - first_timestamp) / (done - first_done)
        remaining = round((self.steps - done) * seconds_per_step)
        error = abs(timestamp + remaining - self._end)
        if error > max(MIN_REVISION_SECONDS, TOLERANCE * remaining):
            self._end = timestamp + remaining

    def describe(self, phase: Phase, pay_at: int | None, loss: float | None = None) -> str:
        """Return one line about the job's progress: its steps so far and its expected end, or whom it waits for.

        Args:
            phase: The job's phase on chain.
            pay_at: The chain's time at which the last result becomes final, once that result has been proposed.
            loss: The latest training loss, if it is known.
        """
        if phase.label == WAITING_FOR_TRAINERS or self._is_deserted(phase):
            text = f"{phase}; {_ASK_A_VOLUNTEER}"
            if self.computers:
                text = f"waiting for computers: {describe_computers(self.computers)}"
            return f"{text}; {_LEND_A_TAB}" if self.takes_tabs else text
        if not self._done or phase.label == UNDER_APPEAL:
            return str(phase)
        count = f"{self._done:,} of {self.steps:,} steps done"
        if pay_at:
            return f"{count}; the job is settled at {format_timestamp(pay_at)}"
        if loss is not None:
            count += f", loss {loss:.4f}"
        if self._done == self.steps:
            return f"{count}; validators are confirming the pay"
        if self._end and phase.label == TRAINING:
            return f"{count}; training ends at about {format_timestamp(self._end)}"
        return f"{count}; {phase}"

    def _is_deserted(self, phase: Phase) -> bool:
        """Return whether a job that has begun stands still, because all of a host's computers have paused or gone."""
        has_steps_left = phase.label == TRAINING and self._done < self.steps
        trainers = count_trainers(self.computers, takes_tabs=self.takes_tabs)
        return has_steps_left and bool(self.computers) and not trainers


@dataclass
class ModelExporter:
    """Saves a paid job's model for a waiting sponsor once the best checkpoint is known, before the pay is final.

    Attributes:
        session: The sponsor's session.
        out: Where to save the model. With None, nothing is saved.
        full_ngrams: Whether a speech model gets the n-grams that only one clip has.
    """

    session: Session
    out: Path | None = None
    full_ngrams: bool = False
    _exported: ModelExported | None = field(default=None, init=False)
    _card: bytes | None = field(default=None, init=False)

    async def export_early(self, ipfs: Blocks, number: int, report: Listener) -> None:
        """Save the best model although the job is not settled yet. Its model card then says that it is not final.

        A failure is only reported, because the command has yet to collect the refund. `conclude` then tries again.
        """
        try:
            await self._export(ipfs, number, report)
        except (HydraError, OSError) as error:
            report(Note(f"warning: cannot save the model now, and will try again when the job has ended: {error}"))

    async def _export(self, ipfs: Blocks, number: int, report: Listener) -> None:
        """Save the model. Raises the errors of `find_model`."""
        if self.out is None:
            return
        report(Busy("waiting for the model"))
        home = self.session.config.home
        trained = await find_model(self.session, ipfs, number, report)
        with open_candidates(ipfs, trained, home, wants_trained=export.is_weights_file(self.out)) as candidates:
            self._exported = await export.export_found(
                self.session, candidates, self.out, report, full_ngrams=self.full_ngrams
            )
        self._card = _read_card(self.out)
        if not trained.is_final:
            report(Note("you can use the model now; this command stays only until the job is settled"))

    async def conclude(self, ipfs: Blocks, number: int, report: Listener) -> None:
        """At the job's end, save its model or, if that is saved already, add the audit's result to its card."""
        if self._exported is None:
            await self._export(ipfs, number, report)
            return
        if self.out is None or self._exported.is_final:
            return
        home = self.session.config.home
        try:
            trained = await find_model(self.session, ipfs, number, report, self._exported.step)
            is_untouched = self._card and self._card == _read_card(self.out)  # its owner may have edited or moved it
            if is_untouched and str(trained.checkpoint) == self._exported.cid:
                await asyncio.to_thread(export.rewrite_card, home, ipfs, trained, self._exported)
                report(Note(f"{self.out / export.CARD_FILE} now has the result of the audit"))
            best = trained.curve.best
            if best and best.step > trained.step:  # it was certified during the notice
                report(
                    Note(f"step {best.step:,} has turned out better; run: hydra-node job export {number} --out FOLDER")
                )
        except (HydraError, OSError) as error:
            report(Note(f"the card in {self.out} lacks the result of the audit: {error}"))


def _read_card(out: Path) -> bytes | None:
    file = out / export.CARD_FILE
    return file.read_bytes() if file.is_file() else None


def open_job(
    client: ChainClient,
    ipfs: Blocks,
    spec: TrainingSpec,
    offer: Offer,
    terms: TrainingTerms,
    *,
    key: str,
    trainers: Sequence[str],
    report: Listener,
) -> int:
    """Publish a training job's spec, lock its reward in the escrow contract, and return the new job's ID. Blocking.

    If any `trainers` are given, only those addresses may join. The same idempotency `key` returns the same job,
    whatever the terms.

    Raises:
        InvalidTermsError: The terms are inconsistent or underfunded. No funds have moved.
    """
    check_training(client, offer, terms, terms.steps * spec.global_batch)
    spec_cid = ipfs.add(spec.canonical_bytes())
    number = actions.open_job(client, offer.job_terms(spec.digest(), str(spec_cid)), terms, key, trainers=trainers)
    details = {"reward_wei": offer.reward, "resumed": False}
    report(Notice(f"job {number} is open", Topic.JOB_CREATED, job=number, details=details))
    return number


async def resume(session: Session, report: Listener, number: int, exporter: ModelExporter | None) -> None:
    """Start the sponsor's node, and call `follow` for an open job, to report its progress until its end."""
    report(Busy(f"looking up job {number}"))
    async with WalletNode(session).shared(session.signer) as host:
        await follow(session, host, report, number, exporter)


async def follow(session: Session, host: Host, report: Listener, number: int, exporter: ModelExporter | None) -> None:
    """Serve a paid job's model and data, report its progress until it has ended, and collect its refund and its model.

    With None as the `exporter`, this returns as soon as validators hold the inputs, and leaves the rest to a background
    node.
    """
    client = session.signer
    with hint_at_resuming(client, number, report, exporter.out if exporter else None), power.stay_awake():
        recovery = await recovery_for(client, host, number, report)
        await recovery.run(partial(_serve, session, host, report, number, exporter))
        if stopped := stopped_by_own_host(session, number):
            hint = f"; for news, run: {client.command(f'job show {number}')}" * (stopped.state is StopState.WAITING)
            report(Notice(f"WARNING: {stopped.describe()}{hint}", job=number))
        if exporter is None:
            return
        report(await recovery.run(lambda: asyncio.to_thread(collect_refund, client, number)))
        await _store_model(client, host.ipfs, number, report, is_exported=exporter.out is not None)
        if exporter.out:
            await recovery.run(partial(exporter.conclude, host.ipfs, number, report))


async def _serve(session: Session, host: Host, report: Listener, number: int, exporter: ModelExporter | None) -> None:
    """Do the part of `follow` that comes before the job's end. Safe to repeat."""
    client = session.signer
    tracker = await asyncio.to_thread(CurveTracker.of, client, host, session.config.home, number)
    await serve_inputs(session, number, report, wait=exporter is not None)
    if tracker and tracker.spec.validation_split:
        report(Note("the validation curve, the best checkpoint and early stopping need this machine to stay online"))
    if exporter is None:
        return
    if tracker:
        async with in_background(tracker.run(report), _report_curve(tracker, exporter, report)) as (_, reporting):
            await _report_progress(client, host.ipfs, number, report)
            await reporting  # an export may be under way
    else:
        await _report_progress(client, host.ipfs, number, report)


async def _store_model(client: ChainClient, ipfs: Blocks, number: int, report: Listener, *, is_exported: bool) -> None:
    """Pin the model that an ended job has published. A failure is only reported."""
    report(Busy("waiting for the model"))
    try:
        cid = await pin_model(client, ipfs, number)
    except HydraError as error:
        report(Notice(str(error), job=number))
        return
    text = "this node has the model"
    if not is_exported:
        text += "; run: " + client.command(f"job export {number} --out FOLDER")
    report(Notice(text, Topic.MODEL_PINNED, job=number, details={"cid": str(cid)}))


async def _report_curve(tracker: CurveTracker, exporter: ModelExporter, report: Listener) -> None:
    """Report each new validation result, and export the best model as soon as that is known.

    This returns when the job has ended.
    """
    client = tracker.client
    number = tracker.number
    shown: set[CurvePoint] = set()
    has_shown_stop = has_exported = False
    while True:
        job = lifecycle.job_state(client.history, number)
        knows_best = tracker.knows_best  # first, so that all that has led to it is shown before the model
        has_stopped = tracker.has_stopped_early
        curve = tracker.folder.curve()
        for point in curve.points:
            if point not in shown:
                report(validation_event(curve, point, number))
                shown.add(point)
        if job.ended_at:
            return
        if job.canceled_at and not has_shown_stop:
            what_happened = f"stopped early, {NO_IMPROVEMENT}" if has_stopped else "canceled"
            report(describe_cancellation(client, job, number, what_happened))
            has_shown_stop = True
        if knows_best and not has_exported:
            await exporter.export_early(tracker.host.ipfs, number, report)
            has_exported = True
        await asyncio.sleep(POLL_SECONDS)


async def _report_progress(client: ChainClient, ipfs: Blocks, job: int, report: Listener) -> None:
    """Report each change of a training job's phase, its certified steps and whom it waits for, until it has ended."""
    spec = await try_fetch_spec(client, ipfs, job)
    name = display_name(Kind.TRAINING, job, job_title(spec) if spec else "")
    terms = lifecycle.training_terms(client.history, job)
    progress = JobProgress(terms.steps, takes_tabs=bool(spec and spec.browsers and client.rpc.host_key))
    pay_at: int | None = None
    seen = 0
    asked_at = 0.0
    shown = ""
    loss_of = lru_cache(maxsize=1)(partial(_training_loss, ipfs))

    def news(state: Job) -> bool:
        # A computer that pauses or returns changes nothing on the chain.
        is_outdated = bool(progress.computers) and time.monotonic() > asked_at + REPORT_SECONDS
        return bool(state.ended_at) or client.history.changes != seen or is_outdated

    while not lifecycle.job_state(client.history, job).ended_at:
        seen = client.history.changes
        phase = lifecycle.last_phase(client.history, job)
        steps = 0
        for certified in client.history.find(Certified, job_id=job):
            steps = certified.certificate.step
            progress.observe(steps, certified.timestamp)
        closing = client.history.latest(RoundOpened, job_id=job, closing=True)
        proposed = client.history.latest(ResultProposed, job_id=job)
        if closing and proposed and proposed.round == closing.round:
            pay_at = proposed.appeal_end
        certifications = certified_head_of(client.history, job).certifications
        loss = await asyncio.to_thread(loss_of, certifications[-1]) if certifications else None
        progress.computers = await asyncio.to_thread(fetch_computers, client.rpc)
        asked_at = time.monotonic()
        text = progress.describe(phase, pay_at, loss)
        if text != shown:
            report(Progress(f"{name}: {text}", job=job, steps=steps, loss=loss))
            shown = text
        await lifecycle.wait_for(client, job, news, "its end")

    phase = await asyncio.to_thread(current_phase, client, job)
    state = lifecycle.job_state(client.history, job).state
    report(Notice(f"{name}: {phase}", Topic.JOB_SETTLED, job=job, details={"state": state.name}))


def _training_loss(ipfs: Blocks, certification: Certification) -> float | None:
    """Return the mean loss that trainers have signed in a certified segment, if it is at hand. Blocking."""
    try:
        losses = [step.metrics().loss for step in fetch_segment(ipfs, certification, FETCH_TIMEOUT)]
    except HydraError as error:
        _log.debug("showing no training loss: %s", error)
        return None
    finite = [loss / SCALE for loss in losses if loss is not None]
    return statistics.fmean(finite) if finite else None
