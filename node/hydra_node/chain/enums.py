"""The enums of the Solidity contracts. Their names and the order of their members must match the Solidity sources."""

from collections.abc import Mapping
from enum import IntEnum


class Role(IntEnum):
    """The role for which an account stakes tokens. An account has a separate stake for each role."""

    VALIDATOR = 0
    TRAINER = 1


class Kind(IntEnum):
    """Whether a job on chain is a campaign, which pays for data, or a training job, which pays for computation."""

    CAMPAIGN = 0
    TRAINING = 1


class State(IntEnum):
    """The state of a job or campaign in the escrow contract.

    It is `FORMING` until validators accept it, and then `ACTIVE`. It ends as `SETTLED` with a result, or else as
    `REFUNDED`. `NONE` means that there is no such job.
    """

    NONE = 0
    FORMING = 1
    ACTIVE = 2
    SETTLED = 3
    REFUNDED = 4


class SubmissionState(IntEnum):
    """The state of a contributor's submission of data on chain.

    It is `COMMITTED` once its hash is on chain, and `REVEALED` once its CID is. Its contributor can withdraw it
    (`REVOKED`), and it is `EXPIRED` if it was not revealed in time.
    """

    NONE = 0
    COMMITTED = 1
    REVEALED = 2
    REVOKED = 3
    EXPIRED = 4


class Stage(IntEnum):
    """How far the validators' current vote on a job's pay has come: not begun, being voted on, or open to appeal."""

    IDLE = 0
    VOTING = 1
    APPEALABLE = 2


class Review(IntEnum):
    """The decision of the jury, which consists of all validators, on an appeal against a job's result."""

    NONE = 0
    UNDECIDED = 1
    UPHELD = 2
    REPLACED = 3
    FAULTED = 4


ENUMS: Mapping[str, type[IntEnum]] = {
    each.__name__: each for each in (Role, Kind, State, SubmissionState, Stage, Review)
}
