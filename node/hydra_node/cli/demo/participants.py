"""The participants of the digits demo, and how they misbehave."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Role:
    """A participant, as the report describes it.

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
    Role("sponsor", "sponsor"),
    Role("honest-a", "contributor"),
    Role("honest-b", "contributor"),
    Role("noise", "contributor", adversary="noise"),
    Role("flipper", "contributor", adversary="flipped-labels"),
    Role("copier", "contributor", adversary="copies"),
    # Equal stakes give each validator exactly 6 of the 18 tickets, so the honest ones always have a quorum.
    Role("validator-a", "validator"),
    Role("validator-b", "validator"),
    Role("validator-c", "validator", adversary="copy-commitment"),
    Role("steady", "trainer"),
    Role("slow", "trainer", cpu_limit=1 / 5),
    Role("killed", "trainer", fate="sigkill"),
    # Throttled so that its gradients cannot outweigh the honest ones, even while one honest trainer is down.
    Role("cheat", "trainer", adversary="sign-flip", cpu_limit=1 / 4),
)


def of_kind(roles: Sequence[Role], *kinds: str) -> list[Role]:
    """Return the roles of these kinds, in order."""
    return [role for role in roles if role.kind in kinds]
