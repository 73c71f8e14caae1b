"""The JSON-RPC methods with which the owner's commands control a running host. No member can call them."""

import msgspec

from hydra_node.hosting.members import HostService
from hydra_node.hosting.reach import HostReachability
from hydra_node.networks.computers import Computer

STATE = "hydra_state"
"""The method that returns the running host's `HostState`."""
INVITE = "hydra_invite"
"""The host's JSON-RPC method that creates an invitation, and returns its number.

It takes the numbers of computers and of people to admit, whether it is for the host's owner, and its name.
"""
ALLOW = "hydra_allow"
"""The method that sets whether a member may open jobs. It takes the member's name or address, and a boolean."""
CONFIRM = "hydra_confirm"
"""The method that confirms a member's computer, which may then get data. It takes the member's name or address."""
REMOVE = "hydra_remove"
"""The method that removes a member. It takes the member's name or address."""
REVOKE = "hydra_revoke"
"""The method that revokes an invitation. It takes the invitation's number."""


class HostState(msgspec.Struct, frozen=True, kw_only=True):
    """What a hosted network's background process tells its owner's commands about itself, beyond what its files hold.

    Attributes:
        reach: Where members can connect from, once the host has looked.
        former_host: The machine's local address before its latest change since the host has started, or "".
        is_paused: Whether the chain's clock stands still, because the validator cannot score or the disk is full.
        is_disk_full: Whether the host's disk has too little room to score and to vote.
        damage: Why the validator, although it runs, cannot score some campaigns.
        waiting_for: The services that are not ready.
        failures: Why any of them has exited.
        organizer_failure: Why the organizer's page has exited, or "". The network works without that page.
        campaign_failure: Why an open collection cannot get its next campaign, or "".
        computers: The state of each current member's computer, and of each browser tab that trains.
        slowed: The names of the members that have used up their share of the host's time or disk.
    """

    reach: HostReachability | None
    former_host: str
    is_paused: bool
    is_disk_full: bool
    damage: tuple[str, ...] = ()
    waiting_for: tuple[HostService, ...]
    failures: tuple[str, ...]
    organizer_failure: str
    campaign_failure: str = ""
    computers: list[Computer]
    slowed: tuple[str, ...]
