"""What `hydra-node data` does with a node's own store: archives, upkeep, content to keep."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import BootstrapOption, DataDirOption, JsonOption, WalletOption
from hydra_node.console.output import Output
from hydra_node.console.progress import arriving, counted, progress

if TYPE_CHECKING:
    from hydra_node.storage.blockstore.store import BlockStore
    from hydra_node.storage.ipld.cid import Cid

ContentArgument = Annotated[str, typer.Argument(help="CID of a dataset, a document or a file.")]
FETCH_SECONDS = 3600.0


def add(
    path: Annotated[Path, typer.Argument(help="A file or a folder.")],
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Put a file or a folder into your node's store; its CID is the one that IPFS gives it.

    Example: hydra-node data add photos
    """
    from hydra_node.storage.ipld.filesystem import import_tree, size_of

    size = size_of(path)
    store = _store(NodeOptions(wallet, data_dir=data_dir))
    with store.batch() as batch, progress(f"adding {path.name}", size) as done:
        entry = import_tree(path, counted(batch.put_verified, done))
        batch.pin(entry.cid)
    text = f"added {entry.cid}; your node serves it while it runs: hydra-node serve --wallet {wallet}"
    Output(as_json).event("added", text, cid=str(entry.cid), path=str(path))


def get(
    content: ContentArgument,
    path: Annotated[Path, typer.Argument(help="The file or folder to make.")],
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Write a file or a folder out of your node's store, fetched from peers first if need be.

    Example: hydra-node data get bafybei... photos
    """
    from hydra_node.storage.disk import appearing
    from hydra_node.storage.ipld.cid import Cid
    from hydra_node.storage.ipld.filesystem import export_tree

    root = Cid.parse(content)
    with appearing(path) as fresh:
        store = _complete(NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap)), root)
        with progress(f"writing {path.name}") as done:

            def read(cid: Cid) -> bytes:
                data = store.get(cid)
                done(len(data))
                return data

            size = export_tree(root, read, fresh)
    Output(as_json).event("written", f"{size} bytes written to {path}", cid=content, path=str(path), size=size)


def export(
    content: ContentArgument,
    file: Annotated[Path, typer.Argument(help="The archive to write, such as digits.car.")],
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Write content, with all that it links to, as a CAR archive that any IPFS tool reads.

    What is not in your node's store is fetched from peers first.

    Example: hydra-node data export bafyrei... digits.car
    """
    from hydra_node.storage.blockstore.car import export_car
    from hydra_node.storage.disk import appearing
    from hydra_node.storage.ipld.cid import Cid

    root = Cid.parse(content)
    size = 0
    with appearing(file) as fresh:
        store = _complete(NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap)), root)
        with fresh.open("wb") as out, progress(f"writing {file.name}") as done:
            for piece in export_car(store, root):
                size += out.write(piece)
                done(len(piece))
    Output(as_json).event("exported", f"{size} bytes written to {file}", cid=content, path=str(file), size=size)


def import_archive(
    file: Annotated[Path, typer.Argument(help="A CAR archive.")],
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take the content of a CAR archive into your node's store, every block checked, and keep it.

    Example: hydra-node data import digits.car
    """
    from hydra_node.storage.blockstore.car import import_car

    store = _store(NodeOptions(wallet, data_dir=data_dir))
    with (
        file.open("rb") as stream,
        store.batch() as batch,
        progress(f"reading {file.name}", file.stat().st_size) as done,
    ):
        roots = import_car(stream, counted(batch.put_verified, done))
        for root in roots:
            batch.pin(root)
    names = [str(root) for root in roots]
    Output(as_json).event("imported", f"kept: {', '.join(names)}", roots=names, path=str(file))


def keep(
    content: ContentArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Have your node fetch content and keep it, as soon as a peer has it. Your node may be running, or start later.

    Example: hydra-node data keep bafyrei...
    """
    from hydra_node.storage.ipld.cid import Cid

    _store(NodeOptions(wallet, data_dir=data_dir)).want(Cid.parse(content))
    Output(as_json).event(
        "wanted", f"your node fetches {content} while it runs: hydra-node serve --wallet {wallet}", cid=content
    )


def list_(wallet: WalletOption = "me", data_dir: DataDirOption = None, as_json: JsonOption = False) -> None:
    """List what your node keeps, and what it is to fetch.

    Example: hydra-node data list
    """
    store = _store(NodeOptions(wallet, data_dir=data_dir))
    incomplete, wanted = set(store.incomplete_pins()), set(store.wanted())
    rows = [(str(cid), "incomplete" if cid in incomplete else "whole") for cid in store.pins()]
    rows += [(str(cid), "wanted") for cid in wanted - set(store.pins())]
    Output(as_json).table("content", ("cid", "state"), sorted(rows), "your node keeps nothing yet")


def remove(
    content: ContentArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove content from your node's store, except what other content there needs, and no longer fetch it.

    Example: hydra-node data remove bafybei...
    """
    from hydra_node.storage.ipld.cid import Cid

    size = _store(NodeOptions(wallet, data_dir=data_dir)).discard(Cid.parse(content))
    Output(as_json).event("removed", f"{size} bytes removed", cid=content, size=size)


def limit(
    gigabytes: Annotated[float | None, typer.Argument(min=0, help="The most for all blocks; 0 for no limit.")] = None,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show or set how much your node's store may take of the disk. What is there already stays.

    Example: hydra-node data limit 50
    """
    store = _store(NodeOptions(wallet, data_dir=data_dir))
    if gigabytes is not None:
        store.limit(int(gigabytes * 1e9) or None)
    used, most = store.usage().size, store.quota
    text = f"{used / 1e9:.3f} GB are used, " + (f"of at most {most / 1e9:g} GB" if most else "without a limit")
    Output(as_json).event("limit", text, used=used, limit=most)


def check(wallet: WalletOption = "me", data_dir: DataDirOption = None, as_json: JsonOption = False) -> None:
    """Read every block of your node's store and put damaged ones aside; a running node fetches them again.

    Example: hydra-node data check
    """

    with progress("reading every block"):
        found = _store(NodeOptions(wallet, data_dir=data_dir)).fsck()
    output = Output(as_json)
    incomplete = [str(cid) for cid in found.incomplete_pins]
    text = f"{found.checked} blocks read, {len(found.quarantined)} damaged and put aside"
    if incomplete:
        text += f"; parts are missing of {', '.join(incomplete)}"
        text += f": add it again, or have your node fetch them: hydra-node serve --wallet {wallet}"
    output.event("checked", text, blocks=found.checked, damaged=list(found.quarantined), incomplete=incomplete)
    if incomplete or found.quarantined:
        raise typer.Exit(1)


def _complete(options: NodeOptions, root: Cid) -> BlockStore:
    """This participant's store, which has `root` with all below it when this returns."""
    from hydra_node.console import session
    from hydra_node.console.dataset_source import own_storage

    store = _store(options)
    if root not in store.pins() or root in store.incomplete_pins():

        async def fetch() -> None:
            async with own_storage(options) as ipfs, arriving(store):
                await asyncio.to_thread(partial(ipfs.pin, root, timeout=FETCH_SECONDS))

        known = session.bootstrap(list(options.bootstrap))
        hint = "" if known else "; none is named to begin with: see --bootstrap"
        typer.echo(f"looking for {root} among the peers{hint}", err=True)
        session.run(fetch())
    return store


def _store(options: NodeOptions) -> BlockStore:
    from hydra_node.storage.blockstore.store import BlockStore

    return BlockStore(options.folder / "store")
