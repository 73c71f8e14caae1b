"""Example photos take no room on a gateway's disk."""

import asyncio
from pathlib import Path

from hydra_node.datasets import items
from hydra_node.gateway.data.previews import _read_and_discard
from hydra_node.p2p.host import Host
from tests.support.items import array_view, raw_item

VIEW = array_view((32, 32), classes=2)


async def test_a_reference_is_deleted_unless_the_node_had_it_before(tmp_path: Path) -> None:
    packed = items.pack([raw_item(bytes(1024), label) for label in (0, 0, 1)])
    async with (
        Host.start(tmp_path / "sponsor") as sponsor,
        Host.start(tmp_path / "gateway", bootstrap=[str(sponsor.address)]) as gateway,
    ):
        cid = await asyncio.to_thread(sponsor.ipfs.add, packed)
        for host in (sponsor, gateway):
            found = await asyncio.to_thread(_read_and_discard, host.ipfs, host.store, str(cid), VIEW)
            assert [label["text"] for _, label in found] == ["0", "1", "0"]
        assert sponsor.store.has(cid) and not gateway.store.has(cid)
