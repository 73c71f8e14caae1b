"""The enumerations of the contracts, in the order of their Solidity declarations."""

from __future__ import annotations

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
    OPEN = 1
    COLLECTING = 2
    SCORING = 3
    CHALLENGE = 4
    SETTLED = 5
    REFUNDED = 6


class SubmissionState(IntEnum):
    """The lifecycle state of a submission."""

    NONE = 0
    COMMITTED = 1
    REVEALED = 2
    EXPIRED = 3
    REVOKED = 4


class RoundState(IntEnum):
    """The lifecycle state of a scoring round."""

    NONE = 0
    COMMIT = 1
    REVEAL = 2
    TALLIED = 3
    FAILED = 4


class DisputeState(IntEnum):
    """The lifecycle state of a dispute."""

    NONE = 0
    DRAWING = 1
    VOTING = 2
    UPHELD = 3
    OVERTURNED = 4
    UNDECIDED = 5


ENUMS: Mapping[str, type[IntEnum]] = {
    each.__name__: each for each in (Role, Kind, State, SubmissionState, RoundState, DisputeState)
}
