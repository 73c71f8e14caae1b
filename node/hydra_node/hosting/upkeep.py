"""Keep a host's collections in order: erase every copy of what was withdrawn, and mend a damaged record."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.ipfs.blockstore.erasure import erase
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.roles.participant.withdrawals import withdrawn_from

INTERVAL_SECONDS = 10.0
_STORES = ("nodes/*/*/store", "host/*/nodes/*/*/store")  # the owner's and the services', within the owner's home

_log = logging.getLogger(__name__)


def tidy_collections(folder: HostFolder) -> None:
    """Mend each collection, and take out of it what was withdrawn, also from the sponsor's examples. Blocking."""
    for collection in folder.collections.all():
        if examples := collection.state.examples:
            collection.withdraw_examples(withdrawn_from(folder.collections, examples.lineage))
        collection.tidy(time.time())


def erase_withdrawn(folder: HostFolder, is_being_scored: Callable[[int], bool]) -> None:
    """Erase withdrawn items from the block stores of the host and its owner. Blocking.

    A vote would fail if its inputs vanished, so one withdrawal could cost everybody else their credits. The items of a
    campaign that `is_being_scored` therefore stay until its end. A sponsor's examples always stay, since anybody who
    can read them could otherwise erase them by giving the same items and withdrawing those.
    """
    withdrawn, kept = set[str](), set[str]()
    for collection in folder.collections.all():
        uploads = collection.uploads()
        may_erase = any(each.withdrawn for each in uploads) and not is_being_scored(collection.terms.campaign)
        for upload in uploads:
            (withdrawn if upload.withdrawn and may_erase else kept).add(upload.received.payload)
        if examples := collection.state.examples:
            kept.add(examples.payload)
    if payloads := [Cid.parse(each) for each in withdrawn - kept]:
        for store in block_stores(folder):
            erase(store, payloads)


def block_stores(folder: HostFolder) -> list[BlockStore]:
    """Return the block stores of a host's services and of its owner."""
    return [BlockStore(path) for pattern in _STORES for path in folder.path.parent.glob(pattern)]


def awaits_scores(client: ChainClient, campaign: int) -> bool:
    """Return whether a campaign's time for submissions is over, and its result is not final yet. Blocking."""
    client.history.refresh()
    job = job_state(client.history, campaign)
    return not job.ended_at and client.history.now >= job.work_end


async def keep_collections_tidy(folder: HostFolder, client: ChainClient) -> None:
    """Tidy the collections and erase at intervals, until canceled. A node may fetch an item just as it is withdrawn."""
    steps = partial(tidy_collections, folder), partial(erase_withdrawn, folder, partial(awaits_scores, client))
    while True:
        for step in steps:
            try:
                await asyncio.to_thread(step)
            except (HydraError, OSError) as error:
                _log.warning("tidying the collections is delayed: %s", error)
        await asyncio.sleep(INTERVAL_SECONDS)
