"""The events that a validator reports to its operator, in addition to those of `hydra_node.events`."""

from enum import StrEnum, auto

from hydra_node.events import Event


class ValidatorTopic(StrEnum):
    """The topics of a validator's `Notice` events, by which programs recognize them without parsing their text."""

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
    CANNOT_SCORE = auto()  # details: cause; only for damage on this machine, since a host then stops its clock
    CAN_SCORE = auto()  # again, after CANNOT_SCORE
    CERTIFIED = auto()  # details: steps, in all
    CONVICTED = auto()
    DECLINED = auto()
    DRAINED = auto()  # the trainers have stopped, and all their steps are certified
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
    """The outcome of `verify`, which recomputes the latest result of a job independently of its committee.

    Attributes:
        holds: Whether the result on chain is correct.
        warrants_appeal: Whether the check found a reason to appeal the result.
        check: The lowercase name of the `Opinion`, such as "holds", "false" or "unknown".
        root: The Merkle root of the rewards in the result on chain, in hexadecimal.
        total_wei: The sum of the rewards in the result on chain.
    """

    holds: bool
    warrants_appeal: bool
    check: str
    root: str
    total_wei: int
