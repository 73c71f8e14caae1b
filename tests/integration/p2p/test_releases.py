"""Peers of different releases name each other's, and exchange only blocks."""

import pytest

from hydra_node.p2p.errors import PeerUnreachableError
from hydra_node.p2p.node.peer import BLOCKS_PROTOCOL
from hydra_node.p2p.transport import handshake
from tests.support.p2p.peers import address_of, echo, peer


@pytest.mark.parametrize(("theirs", "advice"), [("99.0.0", "upgrade this computer"), ("", "its operator must upgrade")])
async def test_a_peer_of_another_release_is_named(theirs: str, advice: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write = handshake.write

    def write_as_other_release(tls, part):
        if isinstance(part, handshake.Challenge):
            write(tls, handshake.Challenge(part.nonce, part.incarnation, part.observed, part.time, theirs))
        else:
            write(tls, part)

    monkeypatch.setattr(handshake, "write", write_as_other_release)
    async with peer() as other, peer() as node:
        other.handle(BLOCKS_PROTOCOL, echo)
        await node.connect(address_of(other))
        with pytest.raises(PeerUnreachableError, match=advice):
            await node.request(other.peer_id, "echo/1")
        assert (await node.request(other.peer_id, BLOCKS_PROTOCOL, b"block")).body == b"block"
