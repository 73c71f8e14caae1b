"""A client in the node's own process reads stored blocks without a request."""

from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageUnavailableError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.kubo.client import IpfsClient


def test_only_a_missing_or_corrupt_block_is_requested_from_the_node(tmp_path: Path) -> None:
    store = BlockStore(tmp_path)
    cid = Cid.of(Multicodec.RAW, b"weights")
    store.put(cid, b"weights")
    with IpfsClient("http://127.0.0.1:1", store=store) as ipfs:  # where no node listens
        assert ipfs.block(cid) == b"weights"
        next(tmp_path.rglob(cid.digest.hex())).write_bytes(b"damaged")
        for wanted in (cid, Cid.of(Multicodec.RAW, b"other")):
            with pytest.raises(StorageUnavailableError):
                ipfs.block(wanted)
