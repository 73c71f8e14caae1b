"""Display names and phases of campaigns and training jobs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.contracts.projection import NEVER, Projection, project_events
from hydra_node.chain.enums import Kind, Role, RoundState, State
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time, format_timestamp

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient


@dataclass(frozen=True, slots=True)
class Phase:
    """A phase's label and its deadline in chain time, if known."""

    label: str
    until: int | None = None

    def __str__(self) -> str:
        return self.label if self.until is None else f"{self.label} until {format_timestamp(self.until)}"


def display_name(kind: Kind, number: int) -> str:
    """Return a name such as "campaign 1" or "job 2". Both kinds share one ID sequence."""
    return f"{'campaign' if kind == Kind.CAMPAIGN else 'job'} {number}"


def current_phase(client: ChainClient, number: int) -> Phase:
    """Return a job's phase at the latest block. Blocking."""
    client.history.refresh()
    return phase_of(client.history, project_events(client.history.all()), chain_time(client.rpc), number)


def phase_of(history: EventStore, projection: Projection, now: int, number: int) -> Phase:
    """Return a job's phase at chain time `now`, given `history` and its projection."""
    job = projection.jobs.get(number)
    if job is None:
        return Phase("being prepared")
    if job.state == State.SETTLED:
        return Phase("settled")
    if job.state == State.REFUNDED:
        return Phase("ended without a result")
    if job.state == State.CHALLENGE:
        active = projection.rewards[number].active_at if number in projection.rewards else 0
        return Phase("disputed") if active == NEVER else Phase("done; can be disputed", active or None)
    return (
        _campaign(history, projection, now, number)
        if job.kind == Kind.CAMPAIGN
        else _training(history, projection, number)
    )


def _training(history: EventStore, projection: Projection, number: int) -> Phase:
    terms = projection.trainings.get(number)
    if terms is None:
        return Phase("being prepared")
    if not history.find("TrainerJoined", jobId=number):
        return Phase("waiting for trainers")
    if not history.find("RecordPosted", jobId=number, lastStep=terms.steps - 1):
        return Phase("training")
    staked = any(stake.active for (role, _), stake in projection.stakes.items() if role == Role.VALIDATOR)
    return Phase("trained; being audited" if staked else "trained; waiting for validators, there are none")


def _campaign(history: EventStore, projection: Projection, now: int, number: int) -> Phase:
    campaign = projection.campaigns.get(number)
    if campaign is None:
        return Phase("being prepared")
    if now < campaign.commit_end:
        return Phase("accepting data", campaign.commit_end)
    if now < campaign.reveal_end:
        return Phase("data is being revealed", campaign.reveal_end)
    rounds = [each for each in projection.rounds.values() if each.job_id == number and each.state == RoundState.COMMIT]
    if rounds:
        return Phase("being scored", rounds[-1].reveal_end)
    revealed = history.find("Revealed", "SubmissionRegistry", jobId=number)
    return Phase("waiting for validators" if revealed else "ended without submissions")
