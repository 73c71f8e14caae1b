"""Who works for the demo's post office, and how and when they misbehave."""

from dataclasses import dataclass
from enum import StrEnum, auto

STEPS = 60
CRASH_STEP = 6
HOLD_STEP = 30  # from here, nothing is certified until the crashed trainer is back; the others can go 12 steps further
CHEAT_STEP = 42


class Part(StrEnum):
    """What a participant is paid for."""

    CONTRIBUTOR = auto()
    VALIDATOR = auto()
    TRAINER = auto()


@dataclass(frozen=True, slots=True)
class Actor:
    """A participant. Its `name` is also that of its wallet and directory, and an `attack` makes it a cheat."""

    name: str
    part: Part
    attack: str = ""


PARTNER = Actor("school", Part.CONTRIBUTOR)
CRASHING = Actor("bob", Part.TRAINER)
PARTICIPANTS = (
    PARTNER,
    Actor("library", Part.CONTRIBUTOR),
    Actor("copier", Part.CONTRIBUTOR, attack="copies"),
    Actor("liar", Part.CONTRIBUTOR, attack="wrong-labels"),
    Actor("ann", Part.TRAINER),
    CRASHING,
    Actor("eve", Part.TRAINER, attack=f"sign-flip@{CHEAT_STEP}"),
    # Equal stakes give each validator exactly 6 of the 18 tickets, so the honest ones always have a quorum.
    Actor("vera", Part.VALIDATOR),
    Actor("victor", Part.VALIDATOR),
    Actor("idler", Part.VALIDATOR, attack="free-ride"),
)


def playing(part: Part) -> list[Actor]:
    """Return the participants with this part, in order."""
    return [actor for actor in PARTICIPANTS if actor.part is part]


def names(part: Part) -> list[str]:
    """Return their names."""
    return [actor.name for actor in playing(part)]
