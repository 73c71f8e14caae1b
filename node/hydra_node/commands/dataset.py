"""`hydra-node dataset`: make datasets, look at them, take them home, make new versions."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import counted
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

if TYPE_CHECKING:
    from hydra_node.campaigns.keyring import KeyRing
    from hydra_node.storage.ipld.cid import Cid

app = typer.Typer(no_args_is_help=True, help="Make datasets, look at them, take them home, make new versions.")

DatasetArgument = Annotated[
    str, typer.Argument(help="CID of the dataset, as `dataset create` and `campaign create` print it.")
]
GatewayOption = Annotated[
    str, typer.Option("--gateway", help="Read from this IPFS gateway, such as https://ipfs.io, not from peers.")
]
PULL_SECONDS = 3600.0
KEY_SECONDS = 30.0
"""How long the keys to one submission are asked for."""


@app.command()
def create(
    file: Annotated[
        Path,
        typer.Argument(
            help="An .npz with arrays X and y, as `dataset pull` writes it, a .csv, a .jsonl of texts, or a folder of "
            "images."
        ),
    ],
    scale: Annotated[
        float | None,
        typer.Option("--scale", help="Features are divided by this; default: 255 for a folder of images, else 1."),
    ] = None,
    classes: Annotated[
        int | None, typer.Option("--classes", min=1, help="Number of classes; default: as many as the labels need.")
    ] = None,
    licence: Annotated[
        str, typer.Option("--licence", help="Licence under which you give the data, such as CC0-1.0.")
    ] = "none",
    wallet: WalletOption = "me",
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a dataset of your own data, without a campaign, and keep it in your node's store for a training job.

    Others can read it while your node runs, and `job create` with the same wallet runs it until the job is settled.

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
    if wrong := pixel_scale.misfit(table.features, scale):
        text = f"{wrong}: give --scale the largest value that a pixel can have"
        output.event("unusual_scale", text, scale=scale)
    store = BlockStore(NodeOptions(wallet, data_dir=data_dir).folder / "store")
    cid = str(local.create(store, schema, found, owner, licence))
    shape = list(schema.shape)
    text = f"dataset {cid}: {counted(len(found), 'item')} of shape {shape}, classes: {schema.classes}"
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
    """Show what a dataset holds, under which licence, and who contributed it.

    Example: hydra-node dataset show bafyrei...
    """
    from hydra_node.console import session
    from hydra_node.console.dataset_source import manifest_of, reading

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))

    async def main() -> None:
        async with reading(options, gateway) as content:
            manifest = await manifest_of(content, dataset)
        output = Output(as_json)
        facts = {
            "cid": dataset,
            "version": manifest.version,
            "previous": str(manifest.previous) if manifest.previous else None,
            "items": len(manifest),
            "shape": list(manifest.schema.shape),
            "classes": manifest.schema.classes,
            "licence": manifest.licence,
            "rule": manifest.rule,
        }
        output.facts("dataset", facts)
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
    """Show which submissions gained or lost items from one dataset to another.

    Example: hydra-node dataset diff bafyrei...old bafyrei...new
    """
    from hydra_node.console import session
    from hydra_node.console.dataset_source import manifest_of, reading
    from hydra_node.datasets.versions import difference

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))

    async def main() -> None:
        async with reading(options, gateway) as content:
            changes = difference(await manifest_of(content, old), await manifest_of(content, new))
        rows = [(each.submission, each.contributor, each.added, each.removed) for each in changes]
        Output(as_json).table("changes", ("submission", "contributor", "added", "removed"), rows, "no difference")

    session.run(main())


@app.command()
def pull(
    dataset: DatasetArgument,
    out: Annotated[Path, typer.Option("--out", help="The .npz file to write: arrays X, as contributed, and y.")],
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
    """Fetch a dataset, check every byte, keep it in your node's store, and write it as a file that NumPy reads.

    For a sealed one the keys are asked for in the name of your wallet; an open one needs no wallet.

    Example: hydra-node dataset pull bafyrei... --out digits.npz
    """
    from hydra_node.console import session
    from hydra_node.console.dataset_source import key_ring, reading
    from hydra_node.datasets.dataset import write_npz
    from hydra_node.storage.disk import appearing
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap))
    cid = Cid.parse(dataset)
    ring = key_ring(options)

    async def main() -> None:
        with appearing(out) as fresh:
            if not gateway:
                await _bring(options, cid, ring)
            async with reading(options, gateway) as content:
                count = await asyncio.to_thread(write_npz, content, cid, fresh, ring.keys_to)
        Output(as_json).event(
            "pulled", f"{counted(count, 'item')} written to {out}", cid=dataset, items=count, path=str(out)
        )

    session.run(main())


async def _bring(options: NodeOptions, dataset: Cid, ring: KeyRing) -> None:
    """Fetch a dataset into this participant's store, and the keys to what is sealed in it."""
    from hydra_node.console.dataset_source import manifest_of, own_storage
    from hydra_node.console.progress import arriving
    from hydra_node.datasets.dataset import locked_entries
    from hydra_node.storage.blockstore.store import BlockStore

    async with own_storage(options) as ipfs:
        manifest = await manifest_of(ipfs, str(dataset))
        async with arriving(BlockStore(options.folder / "store")):
            await asyncio.to_thread(partial(ipfs.pin, dataset, timeout=PULL_SECONDS))
        locked = await asyncio.to_thread(locked_entries, ipfs, manifest, ring.keys_to)
    if locked:
        from hydra_node.campaigns.keys import KeyExchange

        client = options.client()
        async with options.host(client) as host:
            await KeyExchange(host, client).unlock(manifest, KEY_SECONDS)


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
    """Make the next version of a dataset, without what its contributors have revoked meanwhile.

    Example: hydra-node dataset renew bafyrei...
    """
    from hydra_node.console import session
    from hydra_node.console.dataset_source import manifest_of, own_storage
    from hydra_node.datasets.dataset import save
    from hydra_node.datasets.versions import without
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, rpc, deployment, None, None, data_dir, tuple(bootstrap))
    client = session.chain(rpc, deployment)

    async def main() -> None:
        await asyncio.to_thread(client.history.refresh)
        revoked = {int(event.args["submissionId"]) for event in client.history.find("Revoked", "SubmissionRegistry")}
        output = Output(as_json)
        async with own_storage(options, client) as ipfs:
            manifest = await manifest_of(ipfs, dataset)
            gone = revoked & {entry.submission for entry in manifest.entries}
            if not gone:
                output.event("unchanged", "nothing in it was revoked", cid=dataset)
                return
            newer = without(manifest, Cid.parse(dataset), frozenset(gone))
            cid = str(await asyncio.to_thread(save, ipfs, newer))
        size, loss = counted(len(newer), "item"), counted(len(gone), "submission")
        text = f"dataset {cid}: version {newer.version}, {size}, {loss} fewer"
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
    """Make a version of a sealed dataset that anybody can read, as a training job needs it. It cannot be taken back.

    Example: hydra-node dataset open bafyrei...
    """
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.dataset_source import key_ring, manifest_of, own_storage
    from hydra_node.datasets.dataset import save
    from hydra_node.datasets.versions import opened
    from hydra_node.storage.ipld.cid import Cid

    options = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))
    ring = key_ring(options)
    confirm(
        "Let everybody read it, for good? Its contributors agreed to the campaign's terms.", yes=yes, as_json=as_json
    )

    async def main() -> None:
        async with own_storage(options) as ipfs:
            manifest = await manifest_of(ipfs, dataset)
            newer = await asyncio.to_thread(opened, ipfs, manifest, Cid.parse(dataset), ring.keys_to)
            cid = str(await asyncio.to_thread(save, ipfs, newer))
        Output(as_json).event("opened", f"dataset {cid}: {counted(len(newer), 'item')}", cid=cid, items=len(newer))

    session.run(main())
