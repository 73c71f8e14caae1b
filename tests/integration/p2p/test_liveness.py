"""What a call finds where a peer was known to listen."""

from pathlib import Path

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.records import PEER_PREFIX
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node import peer as nodes
from hydra_node.p2p.node.liveness import Answer, call
from hydra_node.p2p.node.peer import PeerNode
from tests.support.p2p.peers import address_of, peer, until


async def test_a_peer_is_there_or_has_left() -> None:
    async with peer() as node, peer() as relay:
        address, way = address_of(node), address_of(relay).through(node.peer_id)
        assert await call(address) is Answer.HERE
        assert await call(way) is Answer.SILENT, "a relay does not tell"
        assert await call(PeerAddress(address.host, address.port, Identity.generate().peer_id)) is Answer.LEFT
        assert node.peers == relay.peers == (), "nobody takes the caller for a peer"
    assert await call(address) is Answer.LEFT
    assert await call(way) is Answer.LEFT


async def test_a_peer_that_was_started_anew_is_known_at_its_new_port_alone() -> None:
    identity = Identity.generate()
    async with peer() as node:
        for _ in range(3):
            async with peer(node, identity=identity) as other:
                await other.request(node.peer_id, "echo/1", b"x")
                assert node.connected() == [(other.peer_id, str(other.address))]
                assert node._book.get(other.peer_id) == (other.address,)


async def test_a_peer_is_found_again_where_it_was(tmp_path: Path) -> None:
    """Two that are started anew, one after the other, know nothing newer of each other."""
    async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as node:
        before = address_of(node)
    async with PeerNode.start(node.identity, state_dir=tmp_path) as node:
        assert address_of(node) == before
        async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as other:
            assert address_of(other).port != before.port, "a port that is taken is no reason not to start"


async def test_who_runs_with_a_copied_key_is_told(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two machines with a copy each of one folder are one peer to all others, who reach now this one, now that."""
    monkeypatch.setattr(nodes, "COPY_SECONDS", 0.1)
    async with peer() as other, peer(other) as first:
        async with peer(other, identity=first.identity):
            await until(lambda: "runs with a copy of this node's key" in caplog.text)
        caplog.clear()
        async with peer(other, identity=Identity.generate()) as newcomer:
            await until(lambda: newcomer.dht.contacts != [])
            assert not await newcomer.dht.is_outdone(PEER_PREFIX + newcomer.peer_id)
