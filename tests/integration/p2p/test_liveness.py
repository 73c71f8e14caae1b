"""Liveness probes, restarts and duplicate identities with real peers."""

from pathlib import Path

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht import service
from hydra_node.p2p.dht.records import PEER_PREFIX, make_record
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node import peer as nodes
from hydra_node.p2p.node.liveness import ProbeResult, probe
from hydra_node.p2p.node.peer import PeerNode
from tests.support.p2p.peers import address_of, peer, until


async def test_probe_distinguishes_alive_from_gone() -> None:
    async with peer() as node, peer() as relay:
        address, way = address_of(node), address_of(relay).circuit_to(node.peer_id)
        assert await probe(address) is ProbeResult.ALIVE
        assert await probe(way) is ProbeResult.UNRESPONSIVE, "reaching the relay proves nothing"
        assert await probe(PeerAddress(address.host, address.port, Identity.generate().peer_id)) is ProbeResult.GONE
        assert node.peers == relay.peers == (), "a probe is not a peer connection"
    assert await probe(address) is ProbeResult.GONE
    assert await probe(way) is ProbeResult.GONE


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


@pytest.mark.parametrize("simultaneous", [False, True])
async def test_duplicate_identity_is_logged(
    simultaneous: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two machines with copies of one data directory appear as a single peer with a flapping connection."""
    monkeypatch.setattr(nodes, "DUPLICATE_CHECK_INTERVAL", 0.1)
    if simultaneous:  # both publish in the same millisecond
        monkeypatch.setattr(service, "make_record", lambda *args, **kw: make_record(*args, **kw | {"sequence": 1}))
    async with peer() as other, peer(other) as first:
        async with peer(other, identity=first.identity):
            await until(lambda: "runs with a copy of this node's key" in caplog.text)
        caplog.clear()
        async with peer(other, identity=Identity.generate()) as newcomer:
            await until(lambda: newcomer.dht.contacts != [])
            assert not await newcomer.dht.is_superseded(PEER_PREFIX + newcomer.peer_id)
