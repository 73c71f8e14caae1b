"""Discovery of local nodes by data directory."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp

from hydra_node.dashboard import nodes
from hydra_node.host import API_FILE, Host


async def test_only_running_nodes_are_reported(tmp_path: Path) -> None:
    async with aiohttp.ClientSession() as session:
        async with Host.start(tmp_path / "ada") as ada:
            async with Host.start(tmp_path / "tom" / "data", bootstrap=[str(ada.address)]) as tom:
                block = await asyncio.to_thread(ada.ipfs.add, b"something to fetch" * 100)
                assert await asyncio.to_thread(tom.ipfs.cat, block) == b"something to fetch" * 100
                folders = nodes.find(tmp_path)
                assert [folder.name for folder in folders] == ["ada", "tom"]
                first, second = await nodes.query_all(session, folders)
                assert (first.peer, second.peer) == (str(ada.peer_id), str(tom.peer_id))
                assert str(ada.peer_id) in [peer for peer, _ in second.peers]
                assert first.sent == second.received == 1800
            assert [node.name for node in await nodes.query_all(session, folders)] == ["ada"]
        # Simulate a crash, which leaves a stale API file.
        (tmp_path / "ada" / API_FILE).write_text(ada.api)
        assert await nodes.query_all(session, folders) == []
