"""`hydra-node dataset`: create and download datasets."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, ImportOptions, LicenseOption
from hydra_node.cli.console.node_options import GuestOptions
from hydra_node.cli.console.output import InteractiveOutput, Output, waiting_for
from hydra_node.datasets import exporting, importing
from hydra_node.datasets.campaign_manifest import Manifest, load_manifest, locked_entries, save, unseal
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.sharded import CampaignDataset, Dataset, open_dataset
from hydra_node.ipfs.disk import atomic_create
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.protocol.campaigns.keys import KeyExchange

T = TypeVar("T")
DatasetArgument = Annotated[str, typer.Argument(help="Dataset CID, from `dataset create` or `campaign create`.")]
PULL_TIMEOUT = 3600.0
KEY_TIMEOUT = 30.0
"""Timeout for fetching the keys of one submission."""


@dataclass(frozen=True, kw_only=True)
class PullOptions(GuestOptions, SignerOptions):
    """The options of a download, which uses the chain and the wallet only to request the keys of sealed data."""


def _with_peers(node: GuestOptions, work: Callable[[IpfsClient], T], client: ChainClient | None = None) -> T:
    """Run blocking work on the node's block store, which fetches what it lacks from peers."""

    async def main() -> T:
        async with node.guest(client) as host:
            return await asyncio.to_thread(work, host.ipfs)

    return session.run(main())


def _key_ring(node: GuestOptions) -> KeyRing:
    return KeyRing(SecretStore(node.folder / KEYS_FOLDER))


def create(
    source: Annotated[str, typer.Argument(help=f"Input: {FORMATS}, or the CID of a file or folder.")],
    *,
    columns: ImportOptions,
    classes: ClassesOption = None,
    licence: LicenseOption = "none",
    node: GuestOptions,
    output: Output,
) -> None:
    """Create a dataset from local data, without a campaign.

    The dataset is pinned in the local block store, and peers can read it while your node is running. `job create` with
    the same wallet serves it until the job is settled.

    Example: hydra-node dataset create reviews.csv --label stars
    """

    def store(ipfs: IpfsClient) -> Dataset:
        root = importing.file_cid(source)
        if root:
            ipfs.pin(root, timeout=PULL_TIMEOUT)
        options = columns.read_options(classes=classes)
        return open_dataset(ipfs, importing.create(ipfs, source, options, license_name=licence, report=output.note))

    data = _with_peers(node, store)
    text = f"dataset {data.cid}: {pluralize(len(data), 'item')}, {data.nbytes:,} bytes"
    output.event("created", text, cid=str(data.cid), items=len(data), bytes=data.nbytes)


def pull(
    dataset: DatasetArgument,
    out: Annotated[
        Path, typer.Option(help="A folder for load_dataset, a .parquet file, or .npz with unscaled X and y.")
    ],
    node: PullOptions,
    output: Output,
) -> None:
    """Download, verify and pin a dataset, and save it as Parquet, .npz or a folder with a dataset card.

    The keys of a sealed dataset are requested with your wallet. A public dataset requires no wallet.

    Example: hydra-node dataset pull bafyrei... --out digits.npz
    """
    if out.suffix.lower() not in ("", ".parquet", ".npz"):
        raise InvalidDataError(f"cannot write {out}", expected="a folder, or a name that ends in .parquet or .npz")
    export = exporting.export_npz if out.suffix.lower() == ".npz" else exporting.export_parquet
    cid = Cid.parse(dataset)
    get_keys = _key_ring(node).get_keys
    if not out.suffix:
        out.mkdir(exist_ok=True)

    def download(ipfs: IpfsClient) -> Manifest | None:
        """Pin the dataset, and return its manifest if keys are missing."""
        data = open_dataset(ipfs, cid)
        with waiting_for("the download"):
            ipfs.pin(cid, timeout=PULL_TIMEOUT)
        if isinstance(data, CampaignDataset) and locked_entries(ipfs, data.manifest, get_keys):
            return data.manifest
        return None

    def write(path: Path, ipfs: IpfsClient) -> Dataset:
        data = open_dataset(ipfs, cid, get_keys=get_keys)
        export(data, path)
        return data

    with atomic_create(out if out.suffix else out / exporting.DATA_FILE) as temporary:
        locked = _with_peers(node, download)
        if locked:
            session.run(_request_keys(node, node.client(), locked))
        data = _with_peers(node, partial(write, temporary))
    if not out.suffix:
        with atomic_create(out / "README.md") as temporary:
            temporary.write_text(exporting.describe(data), encoding="utf-8")
    output.event("pulled", f"{pluralize(len(data), 'item')} written to {out}", cid=dataset, items=len(data), path=out)


async def _request_keys(node: GuestOptions, client: ChainClient, manifest: Manifest) -> None:
    async with node.guest(client) as host:
        await KeyExchange(host, client).unlock(manifest, KEY_TIMEOUT)


def renew(dataset: DatasetArgument, chain: ChainOptions, node: GuestOptions, output: Output) -> None:
    """Create a copy of a campaign's dataset without the submissions that were revoked.

    Example: hydra-node dataset renew bafyrei...
    """
    client = chain.reader()
    client.history.refresh()
    revoked = {event.submission_id for event in client.history.find(Revoked)}

    def copy(ipfs: IpfsClient) -> None:
        manifest = load_manifest(ipfs, Cid.parse(dataset))
        gone = revoked & {entry.submission for entry in manifest.entries}
        newer = manifest.without(gone) if gone else manifest
        cid = save(ipfs, newer)
        text = f"dataset {cid}: {pluralize(len(newer), 'item')}, {pluralize(len(gone), 'submission')} removed"
        output.event("renewed", text, cid=str(cid), items=len(newer), removed=len(gone))

    _with_peers(node, copy, client)


def open_(dataset: DatasetArgument, node: GuestOptions, output: InteractiveOutput) -> None:
    """Publish a decrypted copy of a sealed dataset. Training jobs require this. It cannot be undone.

    Example: hydra-node dataset open bafyrei...
    """
    output.confirm("Make the dataset public permanently? Its contributors accepted the campaign's terms.")

    def decrypt(ipfs: IpfsClient) -> None:
        public = unseal(ipfs, load_manifest(ipfs, Cid.parse(dataset)), _key_ring(node).get_keys)
        cid = save(ipfs, public)
        output.event("opened", f"dataset {cid}: {pluralize(len(public), 'item')}", cid=str(cid), items=len(public))

    _with_peers(node, decrypt)
