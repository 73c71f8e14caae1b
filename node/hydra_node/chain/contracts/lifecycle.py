"""Follow a job or campaign through its life: its state from the events, its phase for users, and its deadlines.

A contract cannot act by itself when a deadline passes. So anybody may call `advance`, which makes the transitions that
are due.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    CommitteeDrawn,
    Declined,
    DrawRequested,
    JobOpened,
    JobUpdated,
    RoundSettled,
    TrainingOpened,
)
from hydra_node.chain.bindings.structs import Job, TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.contracts.projection import Projection, RoundSummary, projection_of_job
from hydra_node.chain.enums import Kind, Stage, State
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.tx.transactions import UnconfirmedRevertError
from hydra_node.errors import HydraError

ADVANCE_SECONDS = 10.0  # validators normally advance a job first, and pay the gas
RETENTION_DAYS = 30
"""How long validators keep a job's inputs and its model or accepted data after it has ended."""


class NoSuchJobError(HydraError):
    """No job, campaign or submission has this number."""


class JobEndedError(HydraError):
    """A job or campaign ended, for example by being canceled, before the event that the caller was waiting for."""


def opening_event(history: EventStore, job_id: int) -> JobOpened:
    """Return the event that opened a job or campaign, with its sponsor and terms. Raises NoSuchJobError."""
    return _latest(history, JobOpened, job_id)


def job_state(history: EventStore, job_id: int) -> Job:
    """Return a job's state and deadlines in the escrow contract, from the local events. Raises NoSuchJobError."""
    return _latest(history, JobUpdated, job_id).job


def first_canceled_at(history: EventStore, job_id: int) -> int:
    """Return the chain time at which a job was first canceled, or 0 if it was not.

    The job's own `canceled_at` is that of its latest notice, which a hosted network's operator may have given later.
    """
    return next(filter(None, (each.job.canceled_at for each in history.find(JobUpdated, job_id=job_id))), 0)


def training_terms(history: EventStore, job_id: int) -> TrainingTerms:
    """Return a training job's pay, stake and number of trainers, from the local events. Raises NoSuchJobError."""
    return _latest(history, TrainingOpened, job_id).terms


def retained_until(history: EventStore, job_id: int) -> int | None:
    """Return the chain time until which validators keep a job's files, or None if the job has not ended yet.

    That is `RETENTION_DAYS` after its end, or its end itself if it had no result. Raises NoSuchJobError.
    """
    ended_at = job_state(history, job_id).ended_at
    if not ended_at:
        return None
    return ended_at + (RETENTION_DAYS * 86_400 if history.find(RoundSettled, job_id=job_id) else 0)


def may_be_due(history: EventStore, job_id: int, now: int) -> bool:
    """Return whether a deadline of a job may have passed by the chain time `now`, so that `advance` is worth a request.

    The answer comes from the local events. If it is False, the contract's `isDue` is false too.
    """
    job = job_state(history, job_id)
    if job.ended_at:
        return False
    if job.state == State.FORMING:
        return now >= job.form_by or not _awaits_answers(history, job_id, now)
    state = projection_of_job(history, job_id)
    current = state.rounds.get(job_id, RoundSummary())
    if current.stage == Stage.VOTING:
        due = state.vote_ends[current.vote_id]
    elif current.stage == Stage.APPEALABLE:
        due = current.appeal_end
    else:
        due = job.work_end
    return now >= min(due, job.expiry)


def _awaits_answers(history: EventStore, job_id: int, now: int) -> bool:
    """Return whether a committee is drawn, and can still reach its quorum."""
    drawn = history.latest(CommitteeDrawn, job_id=job_id)
    if drawn is None or drawn.committee.draw != len(history.find(DrawRequested, job_id=job_id)):
        return False
    committee = drawn.committee
    declined = {event.validator for event in history.find(Declined, job_id=job_id, draw=committee.draw)}
    tickets = sum(holder not in declined for holder in drawn.holders)
    return tickets >= committee.quorum and now < committee.deadline


def advance(client: ChainClient, job_id: int) -> bool:
    """Move a job past expired deadlines, such as the end of a vote, by a transaction that anybody may send.

    Returns:
        Whether this call changed the job. It is False if nothing was due, or if another account was first.
    """
    if not client.settlements.is_due(job_id):
        return False
    try:
        client.settlements.advance(job_id)
    except UnconfirmedRevertError:
        return False
    except RevertedError as error:
        # Another caller was first, which can also invalidate the gas estimate.
        if error.error_name != "NothingDue" and not error.transaction:
            raise
        return False
    return True


async def wait_for[T](client: ChainClient, job_id: int, probe: Callable[[Job], T | None], what: str) -> T:
    """Wait until `probe`, which is called with a job's state after each poll, returns something true, and return that.

    If the client has a wallet, it also moves the job past any deadline that nobody else acts on. A job always ends by
    its expiry, so there is no timeout.

    Raises:
        JobEndedError: The job ended first. `what` names the awaited event in the message.
    """
    clock = asyncio.get_running_loop().time
    checked = clock()
    was_due = False
    updates = client.poller.subscribe()
    while True:
        await updates.next(Urgency.WORKING)
        if not client.history.latest(JobUpdated, job_id=job_id):  # it may be newer than the last poll
            await asyncio.to_thread(client.history.refresh)
        job = job_state(client.history, job_id)
        found = probe(job)
        if found:
            return found
        if job.ended_at:
            raise JobEndedError(f"job {job_id} ended before {what}: {end_reason(client.history, job_id)}")
        if client.sender is not None and clock() > checked + ADVANCE_SECONDS / 2:
            # The job is advanced only if it was already due at the previous check, which leaves the gas to the
            # validators.
            if was_due:
                await asyncio.to_thread(advance, client, job_id)
            checked = clock()
            was_due = may_be_due(client.history, job_id, client.history.now)


def end_reason(history: EventStore, job_id: int) -> str:
    """Return a phrase that tells a user why a job or campaign has ended, such as "it was canceled"."""
    job = job_state(history, job_id)
    if job.canceled_at and not (job.kind == Kind.CAMPAIGN and job.has_work):  # that only closes it early
        return "it was canceled"
    if not job.started_at:
        reasons = sorted({repr(event.reason) for event in history.find(Declined, job_id=job_id)})
        return "too few validators accepted it" + (f" ({'; '.join(reasons[:3])})" if reasons else "")
    if any(event.result.last for event in history.find(RoundSettled, job_id=job_id)):
        return "it was settled"
    return "the validators reached no result" if job.has_work else "nobody took part"


def no_such_job(number: int, *, may_be_lost: bool = False) -> NoSuchJobError:
    """Return, without raising it, the error for a `number` that belongs to neither a job nor a campaign.

    With `may_be_lost`, the message adds that the network's host has restored an older backup.
    """
    chain = "this chain, whose host has restored an older backup" if may_be_lost else "this chain"
    return NoSuchJobError(f"there is no campaign or job {number} on {chain}", remedy="see: hydra-node job list")


def wrong_kind(number: int, actual: Kind) -> NoSuchJobError:
    """Return the error to raise for giving a campaign's number in place of a training job's, or the reverse."""
    if actual == Kind.CAMPAIGN:
        what = f"{number} is a campaign, not a training job"
        save = f"to save its data: hydra-node dataset pull campaign:{number} --out FOLDER"
        method = f"Client.campaign({number})"
    else:
        what = f"{number} is a training job, not a campaign"
        save = f"to save its model: hydra-node job export {number} --out FOLDER"
        method = f"Client.job({number})"
    return NoSuchJobError(what, remedy=f"see: hydra-node job show {number}; {save}; in Python: {method}")


def _latest[E: ContractEvent](history: EventStore, kind: type[E], job_id: int) -> E:
    event = history.latest(kind, job_id=job_id)
    if event is None:
        raise no_such_job(job_id, may_be_lost=bool(history.rollbacks))
    return event


WAITING_FOR_TRAINERS = "waiting for trainers"
TRAINING = "training"
UNDER_APPEAL = "under appeal"


@dataclass(frozen=True, slots=True)
class Phase:
    """What a job is doing now, for display: a `label` such as "accepting data", and the chain time `until` it ends."""

    label: str
    until: int | None = None

    def __str__(self) -> str:
        return self.label if self.until is None else f"{self.label} until {format_timestamp(self.until)}"


def display_name(kind: Kind, number: int, title: str = "") -> str:
    """Return the name of a campaign or job for messages, such as `campaign 1` or `job 2 "Digit reader"`."""
    name = f"{'campaign' if kind == Kind.CAMPAIGN else 'job'} {number}"
    return f'{name} "{title}"' if title else name


def current_phase(client: ChainClient, number: int) -> Phase:
    """Read the latest events, and return what a job is doing now, for display. Blocking; raises NoSuchJobError."""
    client.history.refresh()
    return last_phase(client.history, number)


def last_phase(history: EventStore, number: int) -> Phase:
    """Return what a job is doing, for display, as of the last refresh of `history`. Raises NoSuchJobError."""
    now = history.now
    opening_event(history, number)
    return phase_of(projection_of_job(history, number), now, number)


def phase_of(projection: Projection, now: int, number: int) -> Phase:
    """Return what the job `number` is doing at the chain time `now`, for display, given a `projection` of it."""
    job = projection.jobs[number]
    if job.ended_at:
        unsettled = "canceled" if job.canceled_at else "ended without a result"
        return Phase("settled" if job.state == State.SETTLED else unsettled)
    if job.state == State.FORMING:
        return Phase("waiting for validators to accept", job.form_by)
    if now < job.work_end:
        return _work_phase(job)
    if not job.has_work:
        return Phase("ended without submissions" if job.kind == Kind.CAMPAIGN else "ended without trainers")
    return _round_phase(projection, number)


def _work_phase(job: Job) -> Phase:
    if job.kind == Kind.CAMPAIGN:
        return Phase("accepting data", job.work_end)
    if not job.has_work:
        return Phase(WAITING_FOR_TRAINERS)
    if job.canceled_at:
        return Phase("canceled; waiting for the last steps", job.work_end)
    return Phase(TRAINING)


def _round_phase(projection: Projection, number: int) -> Phase:
    current = projection.rounds.get(number)
    if current is None or current.stage == Stage.IDLE:
        return Phase("waiting for validators")
    if current.stage == Stage.APPEALABLE:
        return Phase("result can be appealed", current.appeal_end)
    if current.appeal_end:
        return Phase(UNDER_APPEAL, projection.vote_ends[current.vote_id])
    # A vote's deadline is no estimate: it moves with each phase, and validators usually finish long before it.
    return Phase("being scored" if projection.jobs[number].kind == Kind.CAMPAIGN else "being audited")
