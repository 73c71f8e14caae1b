"""Keep a host's collections in order: erase every copy of what was withdrawn, and mend a damaged record."""

import asyncio
import logging
import time
from collections.abc import Callable

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.ipfs.blockstore.erasure import erase
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid

INTERVAL_SECONDS = 10.0
_STORES = ("nodes/*/*/store", "host/*/nodes/*/*/store")  # the owner's and the services', within the owner's home

_log = logging.getLogger(__name__)


def tidy_collections(folder: HostFolder, is_being_scored: Callable[[int], bool] = lambda _campaign: False) -> None:
    """Erase withdrawn items from the block stores of the host and its owner, and tidy each collection. Blocking.

    The items of a campaign that `is_being_scored` stay until its end. A vote would fail if its inputs vanished, so one
    withdrawal could cost everybody else their credits.
    """
    withdrawn, kept = set[str](), set[str]()
    for collection in folder.collections.all():
        collection.tidy(time.time())
        may_erase = not is_being_scored(collection.terms.campaign)
        for upload in collection.uploads():
            (withdrawn if upload.withdrawn and may_erase else kept).add(upload.received.payload)
    if payloads := [Cid.parse(each) for each in withdrawn - kept]:
        for pattern in _STORES:
            for store in folder.path.parent.glob(pattern):
                erase(BlockStore(store), payloads)


async def keep_collections_tidy(folder: HostFolder, client: ChainClient) -> None:
    """Run `tidy_collections` at intervals, until canceled. A node may fetch an item again just as it is withdrawn."""

    def is_being_scored(campaign: int) -> bool:
        collection = folder.collections.get(campaign)
        if not (collection and any(each.withdrawn for each in collection.uploads())):
            return False  # which spares an idle host the request
        client.history.refresh()
        job = job_state(client.history, campaign)
        return not job.ended_at and client.history.now >= job.work_end

    while True:
        try:
            await asyncio.to_thread(tidy_collections, folder, is_being_scored)
        except (HydraError, OSError) as error:
            _log.warning("tidying the collections is delayed: %s", error)
        await asyncio.sleep(INTERVAL_SECONDS)
