"""Finds the other peers that know a shared secret, such as the identifier of a private swarm, through the DHT."""

import contextlib
import hmac
import logging

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode

log = logging.getLogger(__name__)

ANNOUNCE_TTL = 120.0
_TAG_BYTES = 16


class Rendezvous:
    """Announces `node` in the DHT to the other peers that know `secret`, and finds those peers.

    An announcement carries a MAC of its peer ID, so only peers that know the secret are ever contacted. They alone can
    then learn the name of the `protocol`, which travels encrypted, and send requests under it.
    """

    def __init__(self, node: PeerNode, secret: bytes) -> None:
        self._node = node
        self._secret = secret
        self.protocol = f"collective/2#{self._tag('protocol').hex()}"
        self.key = f"swarm/{self._tag('key').hex()}"
        self.is_announced = False

    async def find(self) -> list[PeerId]:
        """Announce this peer if it has not done so yet, and return the IDs of the others that know the secret.

        Their addresses become known to the node. A failed lookup is logged, and finds nobody.
        """
        node = self._node
        found = []
        try:
            if not self.is_announced:
                await node.dht.publish(self.key, self._tag(node.peer_id) + str(node.address).encode(), ANNOUNCE_TTL)
                self.is_announced = True
            records = await node.dht.find(self.key)
        except PeerError as error:
            log.warning("member discovery failed: %s", error)
            return []
        for record in records:
            tag, address = record.value[:_TAG_BYTES], record.value[_TAG_BYTES:]
            if record.publisher == node.peer_id or not hmac.compare_digest(tag, self._tag(record.publisher)):
                continue
            with contextlib.suppress(PeerError, UnicodeDecodeError):
                where = PeerAddress.parse(address.decode())
                # A peer may announce only its own address, or it could direct connections to others.
                if where.peer_id == record.publisher:
                    node.add_addresses([where])
                    found.append(where.peer_id)
        return found

    def withdraw(self) -> None:
        """Stop renewing this peer's announcement in the DHT, so that it expires."""
        self._node.dht.withdraw(self.key)

    def _tag(self, text: str) -> bytes:
        return hmac.digest(self._secret, text.encode(), "sha256")[:_TAG_BYTES]
