"""A sponsor's block store, without a chain or peers."""

from collections.abc import Iterator

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from tests.support.ipfs.server import serving


@pytest.fixture(scope="module")
def ipfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IpfsClient]:
    with serving(BlockStore(tmp_path_factory.mktemp("store"))) as server, IpfsClient(server.api) as client:
        yield client
