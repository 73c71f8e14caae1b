"""Fetch the data that a user names from their Kubo daemon. These functions block. See `ipfs.kubo.bridge`."""

import tempfile
import time
from functools import cache
from pathlib import Path

from hydra_node.datasets import importing
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.readers.parsing.sniffing import guess_suffix
from hydra_node.errors import HydraError
from hydra_node.events import Busy
from hydra_node.ipfs.errors import ContentNotFoundError, StorageUnavailableError
from hydra_node.ipfs.ipld import directories
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo import bridge
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import filesystem
from hydra_node.system.sandbox.scratch import Scratch

SEARCH_SECONDS = 10.0
"""How long Kubo may look for a dataset, before Hydra's own peers are asked instead."""
_PROGRESS_SECONDS = 1.0

_scratch = cache(Scratch.create)  # deleted when this process ends, or else by the next one
_downloads: dict[str, Path] = {}


def connect(session: Session) -> IpfsClient:
    """Return a client of the Kubo daemon that the setting `ipfs_api` names. Raises HydraError if it names none."""
    if not session.config.ipfs_api:
        remedy = "start `ipfs daemon`, and run: hydra-node config set ipfs_api /ip4/127.0.0.1/tcp/5001"
        raise HydraError("this node uses no Kubo daemon, which it needs to reach IPFS", remedy=remedy)
    return IpfsClient(session.config.ipfs_api)


def local_copy(session: Session, source: str) -> str:
    """Download `source` if it names a file or folder in IPFS, and return the copy's path. Return other names as is.

    The copy lasts as long as this process. It stays out of the node's block store, where peers could fetch it, since it
    may be a private test set.
    """
    named = importing.ipfs_path(source)
    if named is None:
        return source
    if source not in _downloads:
        root, names = named
        path = Path(tempfile.mkdtemp(dir=_scratch().folder), directories.plain_name(names[-1] if names else str(root)))
        with connect(session) as kubo:
            progress = show_progress(session, source)
            symlinks = bridge.download(kubo, root, path, progress, names)
        if symlinks:
            listed = abbreviate([each.as_posix() for each in symlinks])
            session.note(f"WARNING: left out {len(symlinks):,} symbolic link(s) of {source}: {listed}")
        _downloads[source] = _with_suffix(session, path) if path.is_file() and not path.suffix else path
    return str(_downloads[source])


def _with_suffix(session: Session, file: Path) -> Path:
    suffix = guess_suffix(file)
    session.note(f"reading {file.name} as {suffix}; if that is wrong, keep the file's name with: ipfs add -w FILE")
    filesystem.replace(file, file.with_suffix(suffix))
    return file.with_suffix(suffix)


def fetch_dataset(session: Session, cid: Cid) -> None:
    """Copy a dataset that this node lacks from Kubo, if there is one and it finds the dataset. Peers may also have it.

    On a hosted network, Kubo is not asked. The dataset may be private, and Kubo would pass its CID on to strangers.
    """
    if not session.config.ipfs_api or session.host_key is not None:
        return
    store = WalletNode(session).block_store()
    if store.has(cid):
        return
    with connect(session) as kubo:
        progress = show_progress(session, str(cid))
        try:
            kubo.block(cid, timeout=SEARCH_SECONDS)
            bridge.copy_from_kubo(store, cid, kubo, progress)
        except (ContentNotFoundError, StorageUnavailableError) as error:
            session.note(f"asking Hydra's peers, because Kubo did not deliver: {error.what}")


def show_progress(session: Session, name: str) -> bridge.Progress:
    """Tell the user that `name` is being fetched, and return a function that adds how many bytes have arrived."""
    session.report(Busy(f"fetching {name} from IPFS"))
    shown_at = time.monotonic()

    def show(copied: int) -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at > _PROGRESS_SECONDS:
            shown_at = time.monotonic()
            session.report(Busy(f"fetching {name} from IPFS: {copied / 1e6:,.0f} MB"))

    return show
