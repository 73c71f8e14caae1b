"""The `hydra-node data` subcommands that manage the local block store."""

from __future__ import annotations

from typing import Annotated

import typer

from hydra_node.console.node_options import StoreOptions
from hydra_node.console.output import Output

ContentArgument = Annotated[str, typer.Argument(help="CID of a dataset, a document or a file.")]


def keep(
    content: ContentArgument,
    publish: Annotated[bool, typer.Option("--publish", help="Also copy it to your node's Kubo daemon.")] = False,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Queue content to be fetched and pinned. Your node fetches it once it is running and a peer provides it.

    Example: hydra-node data keep bafyrei...
    """
    from hydra_node.storage.ipld.cid import Cid

    store, root = node.block_store(), Cid.parse(content)
    store.want(root)
    if publish:
        store.mark_public(root)
    text = f"queued {content}; it is fetched while your node is running: hydra-node node start --wallet {node.wallet}"
    output.event("wanted", text, cid=content)


def list_(node: StoreOptions, output: Output) -> None:
    """List pinned and queued content.

    Example: hydra-node data list
    """
    from hydra_node.storage.blockstore import tags

    store = node.block_store()
    incomplete, pins = set(store.incomplete_pins()), {pin: tags.read(store, pin) for pin in store.pins()}
    rows = [(str(cid), "incomplete" if pin in incomplete else "whole", tag) for pin, (tag, cid) in pins.items()]
    rows += [(str(cid), "wanted", "") for cid in set(store.wanted()) - pins.keys()]
    output.table("content", ("cid", "state", "tag"), sorted(rows), "no pinned or queued content")


def remove(content: ContentArgument, node: StoreOptions, output: Output) -> None:
    """Delete content and stop fetching it. Blocks shared with other content are kept.

    Example: hydra-node data remove bafybei...
    """
    from hydra_node.storage.blockstore import tags
    from hydra_node.storage.ipld.cid import Cid

    store, root = node.block_store(), Cid.parse(content)
    # A running job's evidence is not the user's to delete: its loss would cost pay or stake.
    models = [pin for pin in store.pins() if (tag := tags.read(store, pin))[0].startswith("model/") and tag[1] == root]
    size = store.discard(root, *models)
    output.event("removed", f"{size} bytes removed", cid=content, size=size)


def limit(
    gigabytes: Annotated[float | None, typer.Argument(min=0, help="New quota in GB; 0 for unlimited.")] = None,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Show or set the disk quota of the block store and of training. Existing blocks are kept.

    Example: hydra-node data limit 50
    """
    store = node.block_store()
    if gigabytes is not None:
        store.set_quota(int(gigabytes * 1e9) or None)
    used, quota = store.usage().size, store.quota
    text = f"{used / 1e9:.3f} GB used " + (f"of {quota / 1e9:g} GB" if quota else "(no limit)")
    output.event("limit", text, used=used, limit=quota)
