"""Ephemeral peers can fetch content but stay out of routing tables and peer stores."""

import asyncio
from pathlib import Path

from hydra_node.machine.diagnostics import check_network
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.peerstore import read_addresses
from tests.support.p2p.peers import request_dial_back
from tests.support.sessions import node_in


async def test_ephemeral_peer_is_not_stored(tmp_path: Path) -> None:
    async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as node:
        assert node.address is not None
        async with node_in(tmp_path, bootstrap=[str(node.address)]).ephemeral() as visitor:
            assert not (await request_dial_back(visitor.node, node.address)).failure
            assert node.peers == (visitor.peer_id,)
        assert [finding.problem for finding in await check_network("", [str(node.address)])] == ["", "", ""]
        contacts = node.dht.contacts
    assert (contacts, read_addresses(tmp_path / "peers.json")) == ([], [])


async def test_ephemeral_peer_fetches_content(tmp_path: Path) -> None:
    content = bytes(range(256)) * 8192
    async with (
        PeerNode.start(Identity.generate()) as first,
        Host.start(tmp_path, bootstrap=[str(first.address)]) as host,
    ):
        cid = await asyncio.to_thread(host.ipfs.add, content)
        async with node_in(tmp_path, bootstrap=[str(first.address)]).ephemeral() as visitor:
            assert await asyncio.to_thread(visitor.ipfs.cat, cid, len(content)) == content
