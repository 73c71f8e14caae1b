"""The `hydra-node data` subcommands that manage the local block store."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console import session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import DataDirOption, JsonOption, WalletOption
from hydra_node.console.output import Output
from hydra_node.console.progress import download_progress

if TYPE_CHECKING:
    from hydra_node.storage.blockstore.store import BlockStore
    from hydra_node.storage.ipld.cid import Cid

ContentArgument = Annotated[str, typer.Argument(help="CID of a dataset, a document or a file.")]
FETCH_TIMEOUT = 3600.0


def keep(
    content: ContentArgument,
    publish: Annotated[bool, typer.Option("--publish", help="Also copy it to your node's Kubo daemon.")] = False,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Queue content to be fetched and pinned. Your node fetches it once it is running and a peer provides it.

    Example: hydra-node data keep bafyrei...
    """
    from hydra_node.storage.ipld.cid import Cid

    store, root = _store(NodeOptions(wallet, data_dir=data_dir)), Cid.parse(content)
    store.want(root)
    if publish:
        store.mark_public(root)
    text = f"queued {content}; it is fetched while your node is running: hydra-node serve --wallet {wallet}"
    Output(as_json).event("wanted", text, cid=content)


def list_(wallet: WalletOption = "me", data_dir: DataDirOption = None, as_json: JsonOption = False) -> None:
    """List pinned and queued content.

    Example: hydra-node data list
    """
    from hydra_node.storage.blockstore import tags

    store = _store(NodeOptions(wallet, data_dir=data_dir))
    incomplete, pins = set(store.incomplete_pins()), {pin: tags.read(store, pin) for pin in store.pins()}
    rows = [(str(cid), "incomplete" if pin in incomplete else "whole", tag) for pin, (tag, cid) in pins.items()]
    rows += [(str(cid), "wanted", "") for cid in set(store.wanted()) - pins.keys()]
    Output(as_json).table("content", ("cid", "state", "tag"), sorted(rows), "no pinned or queued content")


def remove(
    content: ContentArgument,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete content and stop fetching it. Blocks shared with other content are kept.

    Example: hydra-node data remove bafybei...
    """
    from hydra_node.storage.blockstore import tags
    from hydra_node.storage.ipld.cid import Cid

    store, root = _store(NodeOptions(wallet, data_dir=data_dir)), Cid.parse(content)
    # A running job's evidence is not the user's to delete: its loss would cost pay or stake.
    models = [pin for pin in store.pins() if (tag := tags.read(store, pin))[0].startswith("model/") and tag[1] == root]
    size = store.discard(root, *models)
    Output(as_json).event("removed", f"{size} bytes removed", cid=content, size=size)


def limit(
    gigabytes: Annotated[float | None, typer.Argument(min=0, help="New quota in GB; 0 for unlimited.")] = None,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show or set the disk quota of the block store and of training. Existing blocks are kept.

    Example: hydra-node data limit 50
    """
    store = _store(NodeOptions(wallet, data_dir=data_dir))
    if gigabytes is not None:
        store.set_quota(int(gigabytes * 1e9) or None)
    used, quota = store.usage().size, store.quota
    text = f"{used / 1e9:.3f} GB used " + (f"of {quota / 1e9:g} GB" if quota else "(no limit)")
    Output(as_json).event("limit", text, used=used, limit=quota)


def ensure_local(options: NodeOptions, root: Cid) -> BlockStore:
    """Return the local block store after fetching any missing blocks of `root`."""
    from hydra_node.console.dataset_source import local_ipfs

    store = _store(options)
    if root not in store.pins() or root in store.incomplete_pins():

        async def fetch() -> None:
            async with local_ipfs(options) as ipfs, download_progress(store):
                await asyncio.to_thread(partial(ipfs.pin, root, timeout=FETCH_TIMEOUT))

        known = session.bootstrap(list(options.bootstrap))
        hint = "" if known else "; no bootstrap peers configured: see --bootstrap"
        typer.echo(f"searching peers for {root}{hint}", err=True)
        session.run(fetch())
    return store


def _store(options: NodeOptions) -> BlockStore:
    from hydra_node.storage.blockstore.store import BlockStore

    return BlockStore(options.folder / "store")
