"""Access to datasets and their decryption keys from CLI commands."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.cli.console.node_options import StoreOptions
from hydra_node.cli.console.progress import waiting_for
from hydra_node.datasets.campaign_manifest import ContentSource, Manifest, load_manifest
from hydra_node.datasets.errors import KeyMissingError
from hydra_node.datasets.sharded import Dataset, open_dataset
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.ipfs.kubo.server import KuboRpcServer
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRing


@contextlib.contextmanager
def offline_ipfs(options: StoreOptions) -> Iterator[IpfsClient]:
    """Serve the local block store, without peers, from a thread. The caller can block, and Ctrl-C interrupts it."""
    server = KuboRpcServer(options.block_store(), None, secret=secrets.token_hex(16))
    with asyncio.Runner() as runner, contextlib.ExitStack() as stack:
        runner.run(server.start())
        stack.callback(lambda: runner.run(server.close()))
        loop = runner.get_loop()
        stack.enter_context(ThreadPoolExecutor(1)).submit(loop.run_forever)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        yield stack.enter_context(IpfsClient(server.api))


async def fetch_dataset(content: ContentSource, dataset: str) -> Dataset:
    """Open any dataset by CID. Raises InvalidCidError, MalformedManifestError."""
    with waiting_for("a peer to provide the dataset"):
        return await asyncio.to_thread(open_dataset, content, Cid.parse(dataset))


async def fetch_manifest(content: ContentSource, dataset: str) -> Manifest:
    """Fetch a campaign dataset's manifest by CID. Raises InvalidCidError, MalformedManifestError."""
    with waiting_for("a peer to provide the dataset"):
        return await asyncio.to_thread(load_manifest, content, Cid.parse(dataset))


def key_ring(options: StoreOptions) -> KeyRing:
    return KeyRing(SecretStore(options.folder / KEYS_FOLDER))


def decryptable_payloads(options: StoreOptions, dataset: str) -> list[Cid]:
    """Return the payloads of a locally stored dataset that this node has keys for. Raises KeyMissingError if none."""
    manifest = Manifest.from_node(dag.decode(options.block_store().get(Cid.parse(dataset))))
    ring = key_ring(options)
    payloads = [entry.payload for entry in manifest.entries if ring.get_keys(entry.payload) is not None]
    if not payloads:
        raise KeyMissingError(f"{options.folder} has no keys for {dataset}", remedy="public datasets need no keys")
    return payloads
