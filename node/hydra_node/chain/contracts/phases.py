"""What people call a campaign or a training job, where it stands in words, and until when."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.contracts.projection import NEVER, Projection, books
from hydra_node.chain.enums import Kind, Role, RoundState, State
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time, moment

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient


@dataclass(frozen=True, slots=True)
class Phase:
    """`until` is chain time, None where no deadline is known."""

    words: str
    until: int | None = None

    def __str__(self) -> str:
        return self.words if self.until is None else f"{self.words} until {moment(self.until)}"


def name_of(kind: Kind, number: int) -> str:
    """As in "campaign 1": both kinds are counted together, so a number alone says little."""
    return f"{'campaign' if kind == Kind.CAMPAIGN else 'job'} {number}"


def phase_now(client: ChainClient, number: int) -> Phase:
    """Where it stands at the newest block. Blocking."""
    client.history.refresh()
    return phase_of(client.history, books(client.history.all()), chain_time(client.rpc), number)


def phase_of(history: EventStore, held: Projection, now: int, number: int) -> Phase:
    """Where it stands at chain time `now`; `held` is what the events of `history` add up to."""
    job = held.jobs.get(number)
    if job is None:
        return Phase("being prepared")
    if job.state == State.SETTLED:
        return Phase("settled")
    if job.state == State.REFUNDED:
        return Phase("ended without a result")
    if job.state == State.CHALLENGE:
        active = held.rewards[number].active_at if number in held.rewards else 0
        return Phase("disputed") if active == NEVER else Phase("done; can be disputed", active or None)
    return _campaign(history, held, now, number) if job.kind == Kind.CAMPAIGN else _training(history, held, number)


def _training(history: EventStore, held: Projection, number: int) -> Phase:
    terms = held.trainings.get(number)
    if terms is None:
        return Phase("being prepared")
    if not history.find("TrainerJoined", jobId=number):
        return Phase("waiting for trainers")
    if not history.find("RecordPosted", jobId=number, lastStep=terms.steps - 1):
        return Phase("training")
    staked = any(stake.active for (role, _), stake in held.stakes.items() if role == Role.VALIDATOR)
    return Phase("trained; the validators check it" if staked else "trained; waiting for validators, there are none")


def _campaign(history: EventStore, held: Projection, now: int, number: int) -> Phase:
    campaign = held.campaigns.get(number)
    if campaign is None:
        return Phase("being prepared")
    if now < campaign.commit_end:
        return Phase("takes data", campaign.commit_end)
    if now < campaign.reveal_end:
        return Phase("data is being revealed", campaign.reveal_end)
    rounds = [each for each in held.rounds.values() if each.job_id == number and each.state == RoundState.COMMIT]
    if rounds:
        return Phase("being scored", rounds[-1].reveal_end)
    revealed = history.find("Revealed", "SubmissionRegistry", jobId=number)
    return Phase("waiting for validators" if revealed else "over; nobody gave data")
