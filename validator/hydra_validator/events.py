"""What a validator tells its operator, beyond the events of `hydra_node.events`."""

from enum import StrEnum, auto

from hydra_node.events import Event


class ValidatorTopic(StrEnum):
    """What a validator's `Notice` is about."""

    # The validator
    MACHINE_TOO_SMALL = auto()
    MATURED = auto()
    RETRYING = auto()
    SLASHED = auto()
    STAKED = auto()  # details: stake_wei, in all
    VALIDATOR_STARTED = auto()  # details: address, peer, listen
    # A job
    ACCEPTED = auto()
    AUDITED = auto()  # details: steps
    CERTIFIED = auto()  # details: steps, in all
    CONVICTED = auto()
    DECLINED = auto()
    JUDGED = auto()  # an accusation was replayed
    MODEL_KEPT = auto()  # details: cid
    REPLAYED = auto()  # details: step, samples, whole, seconds
    RESTARTED = auto()
    STEP_REFUSED = auto()
    # A round
    APPEAL_SKIPPED = auto()
    CHECKED = auto()  # details: check, which names the `Opinion` of a result that this validator did not back
    COMMITTED = auto()
    REVEALED = auto()
    ROUND_SETTLED = auto()
    SCORED = auto()
    SUBMISSION_REFUSED = auto()  # details: reason


class ResultChecked(Event, frozen=True, tag="settlement"):
    """A job's result was recomputed on request. `root` and `total_wei` come from the result on chain."""

    holds: bool
    warrants_appeal: bool
    check: str
    root: str
    total_wei: int
