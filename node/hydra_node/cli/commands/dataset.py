"""`hydra-node dataset`: create, inspect and download datasets."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.events import Revoked
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, ImportOptions, LicenseOption
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.node_options import GuestOptions
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.cli.console.progress import download_progress
from hydra_node.ipfs.disk import atomic_create

if TYPE_CHECKING:
    from hydra_node.datasets.sharded import Dataset
    from hydra_node.ipfs.ipld.cid import Cid
    from hydra_node.protocol.campaigns.keyring import KeyRing

app = Commands(no_args_is_help=True, help="Create, inspect and download datasets.")

DatasetArgument = Annotated[str, typer.Argument(help="Dataset CID, from `dataset create` or `campaign create`.")]
PULL_TIMEOUT = 3600.0
KEY_TIMEOUT = 30.0
"""Timeout for fetching the keys of one submission."""


@dataclass(frozen=True, kw_only=True)
class PullOptions(GuestOptions, SignerOptions):
    """The options of a download, which uses the chain and the wallet only to request the keys of sealed data."""


@app.command()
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
    from hydra_node.cli.console import pixel_scale
    from hydra_node.cli.console.dataset_source import offline_ipfs
    from hydra_node.datasets import features, importing, sharded

    root = importing.file_cid(source)
    if root:
        _ensure_local(node, root)
    options = columns.read_options(classes=classes)
    with offline_ipfs(node) as ipfs:
        data = sharded.open_dataset(
            ipfs, importing.create(ipfs, source, options, license_name=licence, report=output.note)
        )
        if data.columns[0].kind == "array":
            sample = data.take(range(min(len(data), pixel_scale.SAMPLE_ROWS)))
            pixel_scale.warn(output, features.to_features(data.columns, sample)[0])
    output.event(
        "created", f"dataset {data.cid}: {pluralize(len(data), 'item')}, {data.nbytes:,} bytes", **_summary(data)
    )


def _ensure_local(node: GuestOptions, root: Cid) -> None:
    """Fetch the blocks of `root` that the local block store lacks."""
    store = node.block_store()
    if root in store.pins() and root not in store.incomplete_pins():
        return

    async def fetch() -> None:
        async with node.guest() as host, download_progress(store):
            await asyncio.to_thread(host.ipfs.pin, root, timeout=PULL_TIMEOUT)

    hint = "" if session.bootstrap(node.bootstrap) else "; no bootstrap peers configured: see --bootstrap"
    typer.echo(f"searching peers for {root}{hint}", err=True)
    session.run(fetch())


def _summary(data: Dataset) -> dict[str, Any]:
    from hydra_node.datasets.columns import with_role
    from hydra_node.datasets.features import feature_shape

    labels, inputs = with_role(data.declared_columns, "label"), with_role(data.declared_columns, "input")
    fixed = labels and all(column.shape or column.kind in ("number", "category") for column in inputs)
    return {
        "cid": str(data.cid),
        "items": len(data),
        "bytes": data.nbytes,
        "shape": list(feature_shape(inputs, normalize=False)) if fixed else None,
        "classes": len(labels[0].names) if labels else None,
        "columns": [f"{column.name!r}: {column.role}, {column.describe()}" for column in data.declared_columns],
        "licence": data.license_name,
    }


@app.command()
def show(dataset: DatasetArgument, node: GuestOptions, output: Output) -> None:
    """Show a dataset's size, schema, license and contributors.

    Example: hydra-node dataset show bafyrei...
    """
    from hydra_node.cli.console.dataset_source import fetch_dataset
    from hydra_node.datasets.records import is_table
    from hydra_node.datasets.sharded import CampaignDataset

    async def fetch() -> Dataset:
        async with node.guest() as host:
            return await fetch_dataset(host.ipfs, dataset)

    data = session.run(fetch())
    if not isinstance(data, CampaignDataset):
        output.details("dataset", _summary(data))
        return
    output.details("dataset", _summary(data) | {"rule": data.manifest.rule})
    if is_table(data.declared_columns):
        output.note("these are the reference set's categories; `dataset pull` also gets those that contributors added")
    columns = ("submission", "contributor", "items", "lowest_score", "highest_score", "payload")
    rows = [
        (each.submission, each.contributor, len(each.accepted), min(each.scores), max(each.scores), each.payload)
        for each in data.manifest.entries
        if each.accepted
    ]
    output.table("submissions", columns, rows, "no items")


@app.command()
def pull(
    dataset: DatasetArgument,
    out: Annotated[
        Path,
        typer.Option(
            "--out", help="A .parquet file, an .npz file with X (unscaled) and y, or a folder for load_dataset."
        ),
    ],
    node: PullOptions,
    output: Output,
) -> None:
    """Download, verify and pin a dataset, and save it as Parquet, .npz or a folder with a dataset card.

    The keys of a sealed dataset are requested with your wallet. A public dataset requires no wallet.

    Example: hydra-node dataset pull bafyrei... --out digits.npz
    """
    from hydra_node.cli.console.dataset_source import key_ring
    from hydra_node.datasets import exporting, sharded
    from hydra_node.datasets.errors import InvalidDataError
    from hydra_node.ipfs.ipld.cid import Cid

    cid = Cid.parse(dataset)
    export = {"": exporting.export_parquet, ".parquet": exporting.export_parquet, ".npz": exporting.export_npz}.get(
        out.suffix.lower()
    )
    if export is None:
        raise InvalidDataError(f"cannot write {out}", expected="a folder, or a name that ends in .parquet or .npz")
    if not out.suffix:
        out.mkdir(exist_ok=True)
    ring = key_ring(node)

    async def main() -> None:
        with atomic_create(out if out.suffix else out / exporting.DATA_FILE) as temp_path:
            await _download(node, cid, ring)
            async with node.guest() as host:
                data = await asyncio.to_thread(sharded.open_dataset, host.ipfs, cid, get_keys=ring.get_keys)
                await asyncio.to_thread(export, data, temp_path)
        if not out.suffix:
            with atomic_create(out / "README.md") as temp_path:
                temp_path.write_text(exporting.describe(data), encoding="utf-8")
        count = len(data)
        output.event("pulled", f"{pluralize(count, 'item')} written to {out}", cid=dataset, items=count, path=str(out))

    session.run(main())


async def _download(node: PullOptions, dataset: Cid, ring: KeyRing) -> None:
    """Pin a dataset in the local block store and fetch the keys of its sealed entries."""
    from hydra_node.cli.console.dataset_source import fetch_dataset
    from hydra_node.datasets.campaign_manifest import locked_entries
    from hydra_node.datasets.sharded import CampaignDataset

    async with node.guest() as host:
        data = await fetch_dataset(host.ipfs, str(dataset))
        async with download_progress(node.block_store()):
            await asyncio.to_thread(host.ipfs.pin, dataset, timeout=PULL_TIMEOUT)
        if not isinstance(data, CampaignDataset):
            return
        locked = await asyncio.to_thread(locked_entries, host.ipfs, data.manifest, ring.get_keys)
    if locked:
        from hydra_node.protocol.campaigns.keys import KeyExchange

        client = node.client()
        async with node.guest(client) as host:
            await KeyExchange(host, client).unlock(data.manifest, KEY_TIMEOUT)


@app.command()
def renew(dataset: DatasetArgument, chain: ChainOptions, node: GuestOptions, output: Output) -> None:
    """Create a copy of a campaign's dataset without the submissions that were revoked.

    Example: hydra-node dataset renew bafyrei...
    """
    from hydra_node.cli.console.dataset_source import fetch_manifest
    from hydra_node.datasets.campaign_manifest import save

    client = chain.reader()

    async def main() -> None:
        await asyncio.to_thread(client.history.refresh)
        revoked = {event.submission_id for event in client.history.find(Revoked)}
        async with node.guest(client) as host:
            manifest = await fetch_manifest(host.ipfs, dataset)
            gone = revoked & {entry.submission for entry in manifest.entries}
            if not gone:
                output.event("unchanged", "dataset unchanged: no submissions were revoked", cid=dataset)
                return
            newer = manifest.without(gone)
            cid = str(await asyncio.to_thread(save, host.ipfs, newer))
        size, loss = pluralize(len(newer), "item"), pluralize(len(gone), "submission")
        text = f"dataset {cid}: {size}, {loss} removed"
        output.event("renewed", text, cid=cid, items=len(newer), removed=len(gone))

    session.run(main())


@app.command("open")
def open_dataset(dataset: DatasetArgument, node: GuestOptions, output: InteractiveOutput) -> None:
    """Publish a decrypted copy of a sealed dataset. Training jobs require this. It cannot be undone.

    Example: hydra-node dataset open bafyrei...
    """
    from hydra_node.cli.console.dataset_source import fetch_manifest, key_ring
    from hydra_node.datasets.campaign_manifest import save, unseal

    ring = key_ring(node)
    output.confirm("Make the dataset public permanently? Its contributors accepted the campaign's terms.")

    async def main() -> None:
        async with node.guest() as host:
            manifest = await fetch_manifest(host.ipfs, dataset)
            newer = await asyncio.to_thread(unseal, host.ipfs, manifest, ring.get_keys)
            cid = str(await asyncio.to_thread(save, host.ipfs, newer))
        output.event("opened", f"dataset {cid}: {pluralize(len(newer), 'item')}", cid=cid, items=len(newer))

    session.run(main())
