"""What peers remember about each other across restarts."""

from pathlib import Path

from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from tests.support.p2p.peers import address_of, peer


async def test_restart_replaces_old_port_in_peerstore() -> None:
    identity = Identity.generate()
    async with peer() as node:
        for _ in range(3):
            async with peer(node, identity=identity) as other:
                await other.request(node.peer_id, "echo/1", b"x")
                assert node.peers == (other.peer_id,)
                assert node._peerstore.get(other.peer_id) == (other.address,)


async def test_restart_reuses_previous_port(tmp_path: Path) -> None:
    """Two peers that both restart know only each other's previous ports."""
    async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as node:
        before = address_of(node)
    async with PeerNode.start(node.identity, state_dir=tmp_path) as node:
        assert address_of(node) == before
        async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as other:
            assert address_of(other).port != before.port, "an occupied port must not prevent startup"
