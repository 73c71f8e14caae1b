"""Display names and phases of campaigns and training jobs."""

from dataclasses import dataclass

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.contracts.projection import Projection, project_events
from hydra_node.chain.enums import Kind, Stage, State
from hydra_node.chain.rpc.clock import chain_time, format_timestamp

TRAINING = "training"
UNDER_APPEAL = "under appeal"


@dataclass(frozen=True, slots=True)
class Phase:
    """A phase's label and its deadline in chain time, if known."""

    label: str
    until: int | None = None

    def __str__(self) -> str:
        return self.label if self.until is None else f"{self.label} until {format_timestamp(self.until)}"


def display_name(kind: Kind, number: int, title: str = "") -> str:
    """Return a name such as `campaign 1` or `job 2 "Digit reader"`. Both kinds share one ID sequence."""
    name = f"{'campaign' if kind == Kind.CAMPAIGN else 'job'} {number}"
    return f'{name} "{title}"' if title else name


def current_phase(client: ChainClient, number: int) -> Phase:
    """Return a job's phase at the latest block. Blocking. Raises HydraError."""
    client.history.refresh()
    opening(client.history, number)
    return phase_of(project_events(client.history.all()), chain_time(client.rpc), number)


def phase_of(projection: Projection, now: int, number: int) -> Phase:
    """Return a job's phase at chain time `now`, given the projection of all events."""
    job = projection.jobs[number]
    if job.ended_at:
        unsettled = "canceled" if job.cancelled_at else "ended without a result"
        return Phase("settled" if job.state == State.SETTLED else unsettled)
    if job.state == State.FORMING:
        return Phase("waiting for validators to accept", job.form_by)
    if now < job.work_end:
        return _work_phase(projection, now, number)
    if not job.has_work:
        return Phase("ended without submissions" if job.kind == Kind.CAMPAIGN else "ended without trainers")
    return _round_phase(projection, number)


def _work_phase(projection: Projection, now: int, number: int) -> Phase:
    job = projection.jobs[number]
    if job.kind == Kind.CAMPAIGN:
        commit_end = projection.campaigns[number].commit_end
        if now < commit_end:
            return Phase("canceled; waiting for reveals" if job.cancelled_at else "accepting data", commit_end)
        return Phase("data is being revealed", job.work_end)
    if not job.has_work:
        return Phase("waiting for trainers")
    if job.cancelled_at:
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
