"""What has become of an accusation, read from the chain's events alone."""

from enum import StrEnum

from hydra_node.chain.bindings.events import Accused, AccuserRewarded, BondForfeited, RoundOpened, RoundSettled
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore


class Outcome(StrEnum):
    """The state of an accusation. Each value completes a sentence that begins with "the accusation"."""

    OPEN = "awaits a final round"
    UPHELD = "slashed a trainer"
    DISMISSED = "was dismissed, and its bond burned"
    CLOSED = "slashed nobody, and kept its bond"
    """For example because an earlier accusation had convicted the same trainer, or because no round judged it."""


def outcome_of(history: EventStore, accused: Accused) -> Outcome:
    """Return an accusation's outcome as of the last refresh of `history`."""
    job_id = accused.job_id
    if history.find(BondForfeited, job_id=job_id, number=accused.number):
        return Outcome.DISMISSED
    if history.find(AccuserRewarded, job_id=job_id, number=accused.number):
        return Outcome.UPHELD
    opened = history.find(RoundOpened, job_id=job_id)
    later_rounds = {each.round for each in opened if each.position() > accused.position()}
    is_covered = any(each.round in later_rounds for each in history.find(RoundSettled, job_id=job_id))
    if is_covered or job_state(history, job_id).ended_at:
        return Outcome.CLOSED
    return Outcome.OPEN
