"""`hydra-node dataset`: create, inspect, download and version datasets."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.console import session
from hydra_node.console.confirm import confirm
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
    wallet_address,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import download_progress

if TYPE_CHECKING:
    from hydra_node.campaigns.keyring import KeyRing
    from hydra_node.storage.ipld.cid import Cid

app = typer.Typer(no_args_is_help=True, help="Create, inspect, download and version datasets.")

DatasetArgument = Annotated[str, typer.Argument(help="Dataset CID, from `dataset create` or `campaign create`.")]
GatewayOption = Annotated[
    str, typer.Option("--gateway", help="Read from an IPFS gateway, such as https://ipfs.io, instead of from peers.")
]
PULL_TIMEOUT = 3600.0
KEY_TIMEOUT = 30.0
"""Timeout for fetching the keys of one submission."""


@app.command()
def create(
    file: Annotated[Path, typer.Argument(help="Input: .npz (arrays X and y), .csv, .jsonl (text) or image folder.")],
    scale: Annotated[
        float | None,
        typer.Option("--scale", help="Divide features by this value. Default: 255 for an image folder, otherwise 1."),
    ] = None,
    classes: Annotated[
        int | None, typer.Option("--classes", min=1, help="Number of classes. Default: inferred from the labels.")
    ] = None,
    licence: Annotated[
        str, typer.Option("--license", "--licence", help="License of the data, such as CC0-1.0.")
    ] = "none",
    wallet: WalletOption = "me",
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a dataset from local data, without a campaign.

    The dataset is pinned in the local block store, and peers can read it while your node is running. `job create` with
    the same wallet serves it until the job is settled.

    Example: hydra-node dataset create digits.npz --scale 16
    """
    from hydra_node.console import pixel_scale
    from hydra_node.datasets import local, tables
    from hydra_node.storage.blockstore.store import BlockStore

    owner = wallet_address(keystore, wallet)
    table = tables.read_file(file)
    if scale is None:
        scale = 255 if file.is_dir() else 1
    schema, found = local.read_items(table, file, scale=scale, classes=classes)
    output = Output(as_json)
    if warning := pixel_scale.check_range(table.features, scale):
        text = f"{warning}: set --scale to the maximum pixel value"
        output.event("unusual_scale", text, scale=scale)
    store = BlockStore(NodeOptions(wallet, data_dir=data_dir).folder / "store")
    cid = str(local.create(store, schema, found, owner, licence))
    shape = list(schema.shape)
    text = f"dataset {cid}: {pluralize(len(found), 'item')} of shape {shape}, classes: {schema.classes}"
    output.event("created", text, cid=cid, items=len(found), shape=shape, classes=schema.classes)


@app.command()
def show(
    dataset: DatasetArgument,
    gateway: GatewayOption = "",
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show a dataset's size, schema, license and contributors.

    Example: hydra-node dataset show bafyrei...
    """
    from hydra_node.console.dataset_source import fetch_manifest, open_source

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))

    async def main() -> None:
        async with open_source(options, gateway) as content:
            manifest = await fetch_manifest(content, dataset)
        output = Output(as_json)
        fields = {
            "cid": dataset,
            "version": manifest.version,
            "previous": str(manifest.previous) if manifest.previous else None,
            "items": len(manifest),
            "shape": list(manifest.schema.shape),
            "classes": manifest.schema.classes,
            "licence": manifest.licence,
            "rule": manifest.rule,
        }
        output.details("dataset", fields)
        columns = ("submission", "contributor", "items", "lowest_score", "highest_score", "payload")
        rows = [
            (each.submission, each.contributor, len(each.accepted), min(each.scores), max(each.scores), each.payload)
            for each in manifest.entries
            if each.accepted
        ]
        output.table("submissions", columns, rows, "no items")

    session.run(main())


@app.command()
def diff(
    old: DatasetArgument,
    new: DatasetArgument,
    gateway: GatewayOption = "",
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show the items added and removed between two datasets. Counts are per submission.

    Example: hydra-node dataset diff bafyrei...old bafyrei...new
    """
    from hydra_node.console.dataset_source import fetch_manifest, open_source
    from hydra_node.datasets.versions import diff_manifests

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))

    async def main() -> None:
        async with open_source(options, gateway) as content:
            changes = diff_manifests(await fetch_manifest(content, old), await fetch_manifest(content, new))
        rows = [(each.submission, each.contributor, each.added, each.removed) for each in changes]
        Output(as_json).table("changes", ("submission", "contributor", "added", "removed"), rows, "no difference")

    session.run(main())


@app.command()
def pull(
    dataset: DatasetArgument,
    out: Annotated[Path, typer.Option("--out", help="Output .npz file, with arrays X (unscaled) and y.")],
    gateway: GatewayOption = "",
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Download, verify and pin a dataset, and save it as .npz.

    The keys of a sealed dataset are requested with your wallet. A public dataset requires no wallet.

    Example: hydra-node dataset pull bafyrei... --out digits.npz
    """
    from hydra_node.console.dataset_source import key_ring, open_source
    from hydra_node.datasets.dataset import write_npz
    from hydra_node.storage.disk import atomic_create
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap))
    cid = Cid.parse(dataset)
    ring = key_ring(options)

    async def main() -> None:
        with atomic_create(out) as temp_path:
            if not gateway:
                await _download(options, cid, ring)
            async with open_source(options, gateway) as content:
                count = await asyncio.to_thread(write_npz, content, cid, temp_path, ring.get_keys)
        Output(as_json).event(
            "pulled", f"{pluralize(count, 'item')} written to {out}", cid=dataset, items=count, path=str(out)
        )

    session.run(main())


async def _download(options: NodeOptions, dataset: Cid, ring: KeyRing) -> None:
    """Pin a dataset in the local block store and fetch the keys of its sealed entries."""
    from hydra_node.console.dataset_source import fetch_manifest, local_ipfs
    from hydra_node.datasets.dataset import locked_entries
    from hydra_node.storage.blockstore.store import BlockStore

    async with local_ipfs(options) as ipfs:
        manifest = await fetch_manifest(ipfs, str(dataset))
        async with download_progress(BlockStore(options.folder / "store")):
            await asyncio.to_thread(partial(ipfs.pin, dataset, timeout=PULL_TIMEOUT))
        locked = await asyncio.to_thread(locked_entries, ipfs, manifest, ring.get_keys)
    if locked:
        from hydra_node.campaigns.keys import KeyExchange

        client = options.client()
        async with options.host(client) as host:
            await KeyExchange(host, client).unlock(manifest, KEY_TIMEOUT)


@app.command()
def renew(
    dataset: DatasetArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Create a new dataset version without revoked submissions.

    Example: hydra-node dataset renew bafyrei...
    """
    from hydra_node.console.dataset_source import fetch_manifest, local_ipfs
    from hydra_node.datasets.dataset import save
    from hydra_node.datasets.versions import remove_submissions
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, rpc, deployment, None, None, data_dir, tuple(bootstrap))
    client = session.open_chain(rpc, deployment)

    async def main() -> None:
        await asyncio.to_thread(client.history.refresh)
        revoked = {int(event.args["submissionId"]) for event in client.history.find("Revoked", "SubmissionRegistry")}
        output = Output(as_json)
        async with local_ipfs(options, client) as ipfs:
            manifest = await fetch_manifest(ipfs, dataset)
            gone = revoked & {entry.submission for entry in manifest.entries}
            if not gone:
                output.event("unchanged", "dataset unchanged: no submissions were revoked", cid=dataset)
                return
            newer = remove_submissions(manifest, Cid.parse(dataset), frozenset(gone))
            cid = str(await asyncio.to_thread(save, ipfs, newer))
        size, loss = pluralize(len(newer), "item"), pluralize(len(gone), "submission")
        text = f"dataset {cid}: version {newer.version}, {size}, {loss} removed"
        output.event("renewed", text, cid=cid, version=newer.version, items=len(newer), removed=len(gone))

    session.run(main())


@app.command("open")
def open_dataset(
    dataset: DatasetArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Publish a decrypted version of a sealed dataset. Training jobs require this. It cannot be undone.

    Example: hydra-node dataset open bafyrei...
    """
    from hydra_node.console.dataset_source import fetch_manifest, key_ring, local_ipfs
    from hydra_node.datasets.dataset import save
    from hydra_node.datasets.versions import unseal
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))
    ring = key_ring(options)
    confirm(
        "Make the dataset public permanently? Its contributors accepted the campaign's terms.", yes=yes, as_json=as_json
    )

    async def main() -> None:
        async with local_ipfs(options) as ipfs:
            manifest = await fetch_manifest(ipfs, dataset)
            newer = await asyncio.to_thread(unseal, ipfs, manifest, Cid.parse(dataset), ring.get_keys)
            cid = str(await asyncio.to_thread(save, ipfs, newer))
        Output(as_json).event("opened", f"dataset {cid}: {pluralize(len(newer), 'item')}", cid=cid, items=len(newer))

    session.run(main())
