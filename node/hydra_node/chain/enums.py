"""The enumerations of the contracts, in the order of their Solidity declarations."""

from collections.abc import Mapping
from enum import IntEnum


class Role(IntEnum):
    """The role that a stake backs."""

    VALIDATOR = 0
    TRAINER = 1


class Kind(IntEnum):
    """The type of a job."""

    CAMPAIGN = 0
    TRAINING = 1


class State(IntEnum):
    """The lifecycle state of a job."""

    NONE = 0
    FORMING = 1
    ACTIVE = 2
    SETTLED = 3
    REFUNDED = 4


class SubmissionState(IntEnum):
    """The lifecycle state of a submission."""

    NONE = 0
    COMMITTED = 1
    REVEALED = 2
    REVOKED = 3
    EXPIRED = 4


class Stage(IntEnum):
    """The progress of a job's latest round."""

    IDLE = 0
    VOTING = 1
    APPEALABLE = 2


class Review(IntEnum):
    """The jury's answer to an appeal."""

    NONE = 0
    UNDECIDED = 1
    UPHELD = 2
    REPLACED = 3
    FAULTED = 4


ENUMS: Mapping[str, type[IntEnum]] = {
    each.__name__: each for each in (Role, Kind, State, SubmissionState, Stage, Review)
}
