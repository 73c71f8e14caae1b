"""The participants of the digits demo, and how they misbehave."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Actor:
    """A participant's part in the demo, as the report describes it.

    Attributes:
        name: Also names its wallet and directory.
        kind: "sponsor", "contributor", "validator" or "trainer".
        adversary: Its attack, if it is dishonest.
        cpu_limit: The fraction of time that a trainer computes.
        fate: "sigkill" for a trainer that is killed and restarted.
    """

    name: str
    kind: str
    adversary: str = ""
    cpu_limit: float = 1.0
    fate: str = ""


PARTICIPANTS = (
    Actor("sponsor", "sponsor"),
    Actor("honest-a", "contributor"),
    Actor("honest-b", "contributor"),
    Actor("noise", "contributor", adversary="noise"),
    Actor("flipper", "contributor", adversary="flipped-labels"),
    Actor("copier", "contributor", adversary="copies"),
    # Equal stakes give each validator exactly 6 of the 18 tickets, so the honest ones always have a quorum.
    Actor("validator-a", "validator"),
    Actor("validator-b", "validator"),
    Actor("validator-c", "validator", adversary="copy-commitment"),
    Actor("steady", "trainer"),
    Actor("slow", "trainer", cpu_limit=1 / 5),
    Actor("killed", "trainer", fate="sigkill"),
    # Throttled so that its gradients cannot outweigh the honest ones, even while one honest trainer is down.
    Actor("cheat", "trainer", adversary="sign-flip", cpu_limit=1 / 4),
)


def of_kind(roles: Sequence[Actor], *kinds: str) -> list[Actor]:
    """Return the roles of these kinds, in order."""
    return [role for role in roles if role.kind in kinds]
