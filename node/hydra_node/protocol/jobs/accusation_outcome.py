"""What has become of an accusation, read from the chain's events alone."""

from enum import StrEnum

from hydra_node.chain.bindings.events import (
    Accused,
    AccuserRewarded,
    BondForfeited,
    RoundOpened,
    RoundSettled,
    TrainerBanned,
)
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore


class AccusationOutcome(StrEnum):
    """The state of an accusation. Each value completes a sentence that begins with "the accusation"."""

    OPEN = "awaits a final round"
    UPHELD = "slashed a trainer"
    DISMISSED = "was dismissed, and its bond burned"
    CLOSED = "slashed nobody, and kept its bond"
    """The accusation had no effect, for example because its trainer was already convicted or no round judged it."""


def outcome_of(history: EventStore, accused: Accused) -> AccusationOutcome:
    """Return an accusation's outcome as of the last refresh of `history`."""
    job_id = accused.job_id
    if history.find(BondForfeited, job_id=job_id, number=accused.number):
        return AccusationOutcome.DISMISSED
    if history.find(AccuserRewarded, job_id=job_id, number=accused.number):
        return AccusationOutcome.UPHELD
    is_open = any(each.number == accused.number for each in open_accusations(history, job_id))
    if not is_open or job_state(history, job_id).ended_at:
        return AccusationOutcome.CLOSED
    return AccusationOutcome.OPEN


def convictions(history: EventStore, job_id: int) -> dict[str, Accused]:
    """Return the accusation that slashed each wallet, oldest conviction first. Only final blocks count."""
    bans = history.find(TrainerBanned, job_id=job_id, final=True)
    # The contract emits one for each ban. Another thread may have refreshed the history since.
    rewards = history.find(AccuserRewarded, job_id=job_id, final=True)
    accused = {event.number: event for event in history.find(Accused, job_id=job_id)}
    return {ban.trainer: accused[reward.number] for ban, reward in zip(bans, rewards, strict=False)}


def open_accusations(history: EventStore, job_id: int, before: RoundOpened | None = None) -> list[Accused]:
    """Return the accusations that no final round has covered: now, or when the round `before` opened."""
    accused = history.find(Accused, job_id=job_id)
    settled = history.find(RoundSettled, job_id=job_id)
    if before is not None:
        accused = [event for event in accused if event.position() < before.position()]
        settled = [event for event in settled if event.round < before.round]
    if not settled:
        return accused
    (covering,) = history.find(RoundOpened, job_id=job_id, round=settled[-1].round)
    return [event for event in accused if event.position() > covering.position()]
