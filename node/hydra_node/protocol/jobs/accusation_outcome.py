"""Read from the chain's events what has become of the accusations that a trainer has signed a false step."""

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
    """What has become of an accusation of cheating. Each value completes the words "the accusation"."""

    OPEN = "awaits a final round"
    UPHELD = "slashed a trainer"
    DISMISSED = "was dismissed, and its bond burned"
    CLOSED = "slashed nobody, and kept its bond"
    """Nobody is punished, and the accuser does not lose its deposit (bond).

    That happens, for example, if the accused trainer was already convicted, or if the job ended before a verdict.
    """


def outcome_of(history: EventStore, accused: Accused) -> AccusationOutcome:
    """Return whether an accusation is open, upheld, dismissed or closed, as of the last refresh of `history`."""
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
    """Return the accusation that led to the slashing of each convicted trainer of a job, by wallet, oldest first.

    Only convictions in final blocks count.
    """
    bans = history.find(TrainerBanned, job_id=job_id, final=True)
    # The contract emits one reward for each ban. Another thread may have refreshed the history since the first query,
    # so there may be more rewards than bans.
    rewards = history.find(AccuserRewarded, job_id=job_id, final=True)
    accused = {event.number: event for event in history.find(Accused, job_id=job_id)}
    return {ban.trainer: accused[reward.number] for ban, reward in zip(bans, rewards, strict=False)}


def open_accusations(history: EventStore, job_id: int, before: RoundOpened | None = None) -> list[Accused]:
    """Return a job's accusations of cheating on which validators have not yet given a final verdict.

    Args:
        history: The chain's events.
        job_id: The training job.
        before: The opening of a voting round. If it is given, the result is as of that event instead of now.
    """
    accused = history.find(Accused, job_id=job_id)
    settled = history.find(RoundSettled, job_id=job_id)
    if before is not None:
        accused = [event for event in accused if event.position() < before.position()]
        settled = [event for event in settled if event.round < before.round]
    if not settled:
        return accused
    (covering,) = history.find(RoundOpened, job_id=job_id, round=settled[-1].round)
    return [event for event in accused if event.position() > covering.position()]
