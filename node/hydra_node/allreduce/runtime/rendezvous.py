"""Discovery of the peers that know a secret, such as the identifier of a private swarm."""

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
    """Announces `node` in the DHT to the other holders of `secret`, and finds them.

    An announcement carries a MAC of its peer ID, so only holders are ever contacted. They alone can then learn the name
    of the `protocol`, which travels encrypted, and send requests under it.
    """

    def __init__(self, node: PeerNode, secret: bytes) -> None:
        self._node = node
        self._secret = secret
        self.protocol = f"collective/2#{self._tag('protocol').hex()}"
        self.key = f"swarm/{self._tag('key').hex()}"
        self.is_announced = False

    async def find(self) -> list[PeerId]:
        """Announce this peer if necessary, and return the others. Their addresses become known to the node."""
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
                if where.peer_id == record.publisher:
                    node.add_addresses([where])
                    found.append(where.peer_id)
        return found

    def withdraw(self) -> None:
        """Stop renewing the announcement."""
        self._node.dht.withdraw(self.key)

    def _tag(self, text: str) -> bytes:
        return hmac.digest(self._secret, text.encode(), "sha256")[:_TAG_BYTES]
