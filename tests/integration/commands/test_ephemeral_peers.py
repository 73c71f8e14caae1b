"""Commands that ask and leave find what others have, and are no peers to come back to."""

from __future__ import annotations

import asyncio
from pathlib import Path

from hydra_node.commands.doctor import network
from hydra_node.commands.peers import survey
from hydra_node.console.jobs import visiting_host
from hydra_node.host import Host
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.peerstore import read_addresses


async def test_who_only_asks_is_not_remembered(tmp_path: Path) -> None:
    async with PeerNode.start(Identity.generate(), state_dir=tmp_path) as node:
        assert node.address is not None
        async with visiting_host([str(node.address)]) as visitor:
            assert not (await visitor.node.seen_by(node.address)).failure
            assert node.peers == (visitor.peer_id,)
        assert [row[1] for row in await survey([node.address])] == [True]
        assert [finding.problem for finding in await network("", [str(node.address)])] == ["", "", ""]
        contacts = node.dht.contacts
    assert (contacts, read_addresses(tmp_path / "peers.json")) == ([], [])


async def test_who_only_asks_finds_what_others_have(tmp_path: Path) -> None:
    content = bytes(range(256)) * 8192
    async with (
        PeerNode.start(Identity.generate()) as first,
        Host.start(tmp_path, bootstrap=[str(first.address)]) as host,
    ):
        cid = await asyncio.to_thread(host.ipfs.add, content)
        async with visiting_host([str(first.address)]) as visitor:
            assert await asyncio.to_thread(visitor.ipfs.cat, cid, len(content)) == content
