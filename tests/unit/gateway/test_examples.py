"""Example photos take no room on a gateway's disk."""

import asyncio
from pathlib import Path

from hydra_node.protocol.campaigns.item_schema import ItemSchema

from hydra_node.datasets import items
from hydra_node.gateway.data.examples import _read_and_discard
from hydra_node.p2p.host import Host

SCHEMA = ItemSchema(modality="image", dtype="u1", shape=(32, 32), scale=255, classes=2)


async def test_a_reference_is_deleted_unless_the_node_had_it_before(tmp_path: Path) -> None:
    packed = items.pack(SCHEMA, [items.Item(bytes(1024), label) for label in (0, 0, 1)])
    async with (
        Host.start(tmp_path / "sponsor") as sponsor,
        Host.start(tmp_path / "gateway", bootstrap=[str(sponsor.address)]) as gateway,
    ):
        cid = await asyncio.to_thread(sponsor.ipfs.add, packed)
        for host in (sponsor, gateway):
            found = await asyncio.to_thread(
                _read_and_discard, host.ipfs, host.store, str(cid), SCHEMA.canonical_bytes()
            )
            assert [each.label for each in found] == [0, 1, 0]
        assert sponsor.store.has(cid) and not gateway.store.has(cid)
