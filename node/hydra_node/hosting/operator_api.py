"""The JSON-RPC methods with which the owner's commands control a running host. No member can call them."""

import msgspec

from hydra_node.hosting.members import HostService
from hydra_node.hosting.reach import HostReachability
from hydra_node.roles.participant.computers import Computer

STATE = "hydra_state"
"""Returns a `HostState`."""
INVITE = "hydra_invite"
"""Takes the uses, the places for people, and `is_for_owner`. Returns its number."""
ALLOW = "hydra_allow"
"""Takes a member's name or address, and whether the member may sponsor from now on."""
REMOVE = "hydra_remove"
"""Takes a member's name or address."""
REVOKE = "hydra_revoke"
"""Takes an invitation's number."""


class HostState(msgspec.Struct, frozen=True, kw_only=True):
    """What only the running process knows.

    Attributes:
        reach: Where members can connect from, once the host has looked.
        former_host: The machine's local address before its latest change since the host has started, or "".
        is_paused: Whether the chain's clock stands still, because the validator is down.
        waiting_for: The services that are not ready.
        failures: Why any of them has exited.
        organizer_failure: Why the organizer's page has exited, or "". The network works without that page.
        computers: The state of each current member's computer, and of each tab that a person lends.
        slowed: The names of the members that have used up their share of the host's time.
    """

    reach: HostReachability | None
    former_host: str
    is_paused: bool
    waiting_for: tuple[HostService, ...]
    failures: tuple[str, ...]
    organizer_failure: str
    computers: list[Computer]
    slowed: tuple[str, ...]
