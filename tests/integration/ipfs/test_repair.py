"""A contributor repairs corrupt blocks of a submission that no peer has fetched yet."""

import asyncio
from pathlib import Path

import pytest

from hydra_node.campaigns.contributing.submit import repair_content
from hydra_node.ipfs.errors import CorruptBlockError
from hydra_node.p2p.host import Host

DATA = bytes(range(256)) * 40


async def test_corrupt_block_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Host.start(tmp_path) as host:
        cid = await asyncio.to_thread(host.ipfs.add, DATA)
        add, loop, added = host.ipfs.add, asyncio.get_running_loop(), asyncio.Queue[object]()
        monkeypatch.setattr(host.ipfs, "add", lambda data: loop.call_soon_threadsafe(added.put_nowait, add(data)))
        repair = asyncio.create_task(repair_content(host, {cid: DATA}))
        block = host.store._path(cid.digest)
        for _ in range(2):
            block.chmod(0o600)
            block.write_bytes(DATA[::-1])
            with pytest.raises(CorruptBlockError):
                host.store.get(cid)
            async with asyncio.timeout(30):
                await added.get()  # the block is back earlier, but must not be damaged again before it is pinned
            assert host.store.get(cid) == DATA
        repair.cancel()
