"""Where commands read datasets from, and the keys to sealed ones."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from hydra_node.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.progress import waiting_for
from hydra_node.datasets.dataset import Content, Manifest, load_manifest
from hydra_node.host import api_of
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import KeyMissingError
from hydra_node.storage.ipld import dag
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.storage.kubo.gateway import Gateway


@contextlib.asynccontextmanager
async def reading(options: NodeOptions, gateway: str) -> AsyncIterator[Content]:
    """Where a dataset is read from: the gateway, or this participant's store and its peers."""
    if gateway:
        with Gateway(gateway) as content:
            yield content
        return
    async with own_storage(options) as content:
        yield content


@contextlib.asynccontextmanager
async def own_storage(options: NodeOptions, client: ChainClient | None = None) -> AsyncIterator[IpfsClient]:
    """This participant's store and its peers: through its node if that runs already, else through one for the context,
    which finds others through the chain too where a `client` is given. Raises as `Host.start`."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            ipfs = (await stack.enter_async_context(options.host(client))).ipfs
        except DirectoryBusyError:
            ipfs = stack.enter_context(IpfsClient(api_of(options.folder)))
        yield ipfs


async def manifest_of(content: Content, dataset: str) -> Manifest:
    """The manifest of the dataset with this CID. Raises InvalidCidError, MalformedManifestError."""
    with waiting_for("somebody who has the dataset"):
        return await asyncio.to_thread(load_manifest, content, Cid.parse(dataset))


def key_ring(options: NodeOptions) -> KeyRing:
    """The keys that this participant holds."""
    return KeyRing(SecretStore(options.folder / KEYS_FOLDER))


def opened_here(options: NodeOptions, dataset: str) -> list[Cid]:
    """The payloads of a dataset in this participant's store that it has keys to. Raises KeyMissingError without any."""
    manifest = Manifest.from_node(dag.decode(BlockStore(options.folder / "store").get(Cid.parse(dataset))))
    ring = key_ring(options)
    payloads = [entry.payload for entry in manifest.entries if ring.keys_to(entry.payload) is not None]
    if not payloads:
        raise KeyMissingError(f"{options.folder} has no keys to {dataset}", remedy="open datasets need none")
    return payloads
