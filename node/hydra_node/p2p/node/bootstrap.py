"""Find out why a node cannot join through a bootstrap peer. `hydra-node doctor` reports the result."""

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.records import CLOCK_SKEW
from hydra_node.p2p.errors import PeerError, PeerUnreachableError
from hydra_node.p2p.transport.probe import probe


async def check_bootstrap_peer(entry: PeerAddress) -> PeerAddress:
    """Test that a node could join the network through a bootstrap peer, and return the address at which that answered.

    Raises:
        PeerError: The name is unknown, the port is closed or silent, another peer answers, or the clocks disagree.
    """
    failures = []
    for address in await entry.resolve():
        try:
            offset = (await probe(address.endpoint, address.relay or address.peer_id)).clock_offset
        except PeerError as error:
            failures.append(error.what)
            continue
        if abs(offset) > CLOCK_SKEW:  # each would take the other's DHT records for expired or invalid
            direction = "behind" if offset > 0 else "ahead of"
            raise PeerError(
                f"this machine's clock is {abs(offset) / 60:.0f} minutes {direction} that of {entry.endpoint}",
                remedy="correct the date, time and time zone",
            )
        return address
    raise PeerUnreachableError("; ".join(failures))
