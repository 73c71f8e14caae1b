"""Import and export datasets through the IPFS block store of a wallet's node. These functions block.

A dataset is named by its CID, the hash of its content.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.datasets import exporting, importing
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import Table, open_table
from hydra_node.datasets.sealed import UnsealingSource
from hydra_node.datasets.sharded import DatasetReader, open_dataset
from hydra_node.events import Busy, Listener, Notice, Topic
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import readable_collections
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage import kubo
from hydra_node.storage.erasure import stored_lineage, successor_of
from hydra_node.storage.withdrawals import CurrentDataset, apply_withdrawals
from hydra_node.system.terminal import pluralize

PULL_TIMEOUT = 3600.0
_FILE_WRITERS = {".parquet": exporting.export_parquet, ".csv": exporting.export_csv}


def reachable_chain(session: Session) -> ChainClient | None:
    """Return a read-only connection to the chain, or None if no network is configured or its endpoint is down."""
    if not session.has_network or session.is_own_host_down:
        return None
    try:
        return session.reader
    except RpcUnavailableError as error:
        session.note(f"going on without the chain: {error.what}")
        return None


def earlier_store_of(session: Session, cid: Cid) -> BlockStore | None:
    """Return the block store from before the user joined a network, if it has the dataset `cid` and the node does not.

    Nothing may be copied from it into the node's store, whose peers could then fetch it. A dataset with contributors'
    rows does not count, because this network's chain cannot tell which of them were withdrawn.

    Raises:
        InvalidDataError: The dataset has contributors' rows, and the network is a hosted one, where no peer serves it.
    """
    folder = session.node_folder.parent / "store"
    if session.joined_network is None or not folder.is_dir() or WalletNode(session).block_store().has(cid):
        return None
    store = BlockStore(folder)
    if not store.is_pinned(cid):
        return None
    if stored_lineage(store, cid) is None:
        return store
    if session.host_key is not None:
        raise InvalidDataError(
            "the dataset has rows from a campaign on an earlier network, and only that network knows their withdrawals",
            remedy=f"pull it there: hydra-node dataset pull {cid} --out FOLDER --rpc URL --deployment FILE",
        )
    return None


def current_dataset(session: Session, cid: Cid) -> CurrentDataset:
    """Download the dataset `cid`, and return a version of it without the rows that contributors have withdrawn by now.

    If the chain cannot be asked about withdrawals, this only warns. See `apply_withdrawals`.
    """
    if earlier_store_of(session, cid):
        raise InvalidDataError(
            "the dataset was created before this machine joined its network, and is kept from that network",
            remedy=f"use the original files, or those from: hydra-node dataset pull {cid} --out FOLDER",
        )
    client = reachable_chain(session)
    store = WalletNode(session).block_store()
    named, cid = cid, successor_of(store, cid)
    is_new = bool(store.missing([cid]))
    if cid != named:
        session.report(Notice(f"left out the items of {named} that were withdrawn and have been erased"))

    def fetch(ipfs: Blocks) -> CurrentDataset:
        session.report(Busy("waiting for the download"))
        current = apply_withdrawals(ipfs, cid, client, session.report, readable_collections(session))
        if is_new and current.cid == str(cid):
            # Only a root has provider records. A later peer would find it stored, and not learn who has its blocks.
            ipfs.pin(cid, timeout=PULL_TIMEOUT)
            ipfs.unpin(cid)
        return current if cid == named else current._replace(identity=str(named))

    return run_with_peers(session, fetch, client)


@contextmanager
def open_source(session: Session, source: str, columns: ReadOptions) -> Iterator[Table]:
    """Open a file, a folder or a dataset's CID as a table of rows that are going to be published.

    Because the rows will be public, they are checked for personal data, and speakers get pseudonyms. A CID is fetched
    from peers.
    """
    pseudonyms = Pseudonyms(session.config.home)
    with ExitStack() as stack:
        if importing.dataset_cid(source):
            scan = partial(importing.scan, publishes=True, pseudonyms=pseudonyms)
            yield run_with_peers(session, lambda ipfs: stack.enter_context(scan(ipfs, source, columns, session.note)))
        else:
            yield stack.enter_context(open_table(source, columns, session.note, publishes=True, pseudonyms=pseudonyms))


def create(session: Session, source: str, columns: ReadOptions, license_name: str) -> str:
    """Import a file or folder as a dataset into the node's block store, and return the dataset's CID."""

    def store(ipfs: Blocks) -> str:
        pseudonyms = Pseudonyms(session.config.home)
        cid = importing.create(
            ipfs, source, columns, license_name=license_name, report=session.note, pseudonyms=pseudonyms
        )
        data = open_dataset(ipfs, cid)
        text = f"dataset {cid}: {pluralize(len(data), 'item')}, {data.nbytes:,} bytes"
        session.report(Notice(text, Topic.DATASET_CREATED, details={"cid": str(cid), "items": len(data)}))
        return str(cid)

    return run_with_peers(session, store)


def export(session: Session, dataset: str, path: Path) -> int:
    """Download the dataset with the CID `dataset`, save it at `path`, and return its number of items.

    Withdrawn rows are left out. `path` must be new, and names a folder, a .parquet file or a .csv file.
    """
    write_folder = partial(exporting.export_folder, pseudonyms=Pseudonyms(session.config.home))
    write_files = _FILE_WRITERS.get(path.suffix.lower()) if path.suffix else write_folder
    if write_files is None:
        raise InvalidDataError(f"cannot write {path}", expected="a folder, or a name that ends in .parquet or .csv")
    cid = Cid.parse(dataset)

    def write(data: DatasetReader) -> int:
        session.report(Busy(f"writing {path.name}"))
        write_files(data, temporary)
        return len(data)

    def fetch_and_write(ipfs: Blocks) -> int:
        data = open_dataset(UnsealingSource(ipfs, session.node_folder), cid)
        session.report(Busy("waiting for the download"))
        ipfs.pin(cid, timeout=PULL_TIMEOUT)
        return write(data)

    # A folder must be new too. Among the files of an earlier export, withdrawn recordings would survive.
    with atomic_create(path) as temporary:
        if earlier := earlier_store_of(session, cid):
            count = write(open_dataset(StoreClient(earlier), cid))
        else:
            kubo.fetch_dataset(session, cid)
            cid = Cid.parse(current_dataset(session, cid).cid)
            count = run_with_peers(session, fetch_and_write)
    text = f"{pluralize(count, 'item')} written to {path}"
    session.report(Notice(text, Topic.DATASET_EXPORTED, details={"cid": str(cid), "items": count}))
    return count


def run_with_peers[T](session: Session, work: Callable[[Blocks], T], client: ChainClient | None = None) -> T:
    """Start or share the wallet's peer-to-peer node, and return `work(ipfs)`, which runs in a thread.

    The IPFS client fetches missing blocks from peers. With a chain `client`, peers are also found through the chain.
    """

    async def run(_report: Listener) -> T:
        node = WalletNode(session)
        async with node.unconnected() if session.is_own_host_down else node.guest(client) as host:
            return await asyncio.to_thread(work, host.ipfs)

    return session.run(run)
