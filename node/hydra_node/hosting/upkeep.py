"""Keep a host's folder in order: erase withdrawn items and needless copies, mend records, and note credits."""

import asyncio
import time
from collections.abc import Callable
from functools import partial

from hydra_node.campaigns.rounds import running_campaigns
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc import hosted_url
from hydra_node.collection.review import earlier
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.recovery.backups import discard_killed_backups
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.ipfs.blockstore.erasure import erase
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.storage.withdrawals import withdrawn_from
from hydra_node.system.sandbox import scratch
from hydra_node.tasks.retries import EVERY_ROUND
from hydra_node.tasks.runner import Runner

INTERVAL_SECONDS = 10.0
_SERVICES_STORES = "*/nodes/*/*/store"
_STORES = ("nodes/*/*/store", f"host/{_SERVICES_STORES}")  # the owner's and the services', within the owner's home
_REVIEWS = ("reviews", "host/page/nodes/*/*/reviews")


def tidy_collections(folder: HostFolder) -> None:
    """Mend each collection, and take out of it what was withdrawn, also from the sponsor's examples. Blocking."""
    for collection in folder.collections.all():
        if examples := collection.state.examples:
            collection.withdraw_examples(withdrawn_from(folder.collections, examples.lineage))
        collection.tidy(time.time())


def erase_withdrawn(folder: HostFolder, is_being_scored: Callable[[int], bool]) -> None:
    """Erase withdrawn items from the block stores and reviews of the host and its owner. Blocking.

    A vote would fail if its inputs vanished, so one withdrawal could cost everybody else their credits. The items of a
    campaign that `is_being_scored` therefore stay until its end. A sponsor's examples always stay, since anybody who
    can read them could otherwise erase them by giving the same items and withdrawing those.
    """
    withdrawn, kept = set[str](), set[str]()
    for collection in folder.collections.all():
        uploads = collection.uploads()
        may_erase = any(each.withdrawn for each in uploads) and not any(
            map(is_being_scored, collection.state.campaigns)
        )
        for upload in uploads:
            (withdrawn if upload.withdrawn and may_erase else kept).add(upload.received.payload)
        if examples := collection.state.examples:
            kept.add(examples.payload)
    if payloads := [Cid.parse(each) for each in withdrawn - kept - {""}]:
        for store in block_stores(folder):
            erase(store, payloads)
        # Earlier releases have repeated corrections in databases, also in those of former chains.
        name = f"{hosted_url.label_of(folder.identity().public_key)}-*.sqlite"
        for path in (each for pattern in _REVIEWS for each in folder.path.parent.glob(f"{pattern}/{name}")):
            earlier.forget(path, map(str, payloads))


def block_stores(folder: HostFolder) -> list[BlockStore]:
    """Return the block stores of a host's services and of its owner."""
    return [BlockStore(path) for pattern in _STORES for path in folder.path.parent.glob(pattern)]


def awaits_scores(client: ChainClient, campaign: int) -> bool:
    """Return whether a campaign's time for submissions is over, and its result is not final yet. Blocking."""
    client.history.refresh()
    if not client.history.latest(JobOpened, job_id=campaign):  # it was on a former chain
        return False
    job = job_state(client.history, campaign)
    return not job.ended_at and client.history.now >= job.work_end


def release_scored(folder: HostFolder, history: EventStore, released: set[str]) -> None:
    """Delete the services' copies of uploads that no campaign will score any more, and add their CIDs to `released`.

    The collections have them. A member who has sponsored a campaign fetches its data from the validator, so that stays.
    """
    done, needed = set[str](), set[str]()
    owner, collections = folder.owner_account(), folder.collections.all()
    history.refresh()
    for collection in collections:
        is_owners = all(each.sponsor == owner for each in collection.state.rounds)
        running = running_campaigns(history, collection)
        for upload in collection.uploads():
            # A collection does not keep a malformed item, nor what nobody has fetched into it.
            is_kept = is_owners and upload.received.payload and None not in upload.rows
            is_done = is_kept and upload.submitted and not upload.awaits_result(running)
            (done if is_done else needed).add(upload.received.payload)
        if examples := collection.state.examples:
            needed.add(examples.payload)
    if payloads := done - needed - released:
        for store in folder.path.glob(_SERVICES_STORES):
            erase(BlockStore(store), list(map(Cid.parse, payloads)))
        released |= payloads


def copy_credits(folder: HostFolder, history: EventStore) -> None:
    """Copy the credits and the latest job's number out of the chain, which may be lost at any time. Blocking."""
    history.refresh()
    record = ChainRecord.load(folder.chains_file)
    if (updated := record.updated(history)) != record:
        updated.save(folder.chains_file)


async def keep_in_order(folder: HostFolder, client: ChainClient) -> None:
    """Do all of the above at intervals, until canceled. A node may fetch an item just as it is withdrawn."""
    history = await asyncio.to_thread(lambda: client.history)  # opening it asks the chain, which this loop serves
    steps: dict[str, Callable[[], object]] = {
        "noting the credits": partial(copy_credits, folder, history),
        "tidying the collections": partial(tidy_collections, folder),
        "erasing withdrawn items": partial(erase_withdrawn, folder, partial(awaits_scores, client)),
        "deleting needless copies": partial(release_scored, folder, history, set()),
        # A killed command may have left copies there, which no withdrawal would reach.
        "emptying the temporary folder": scratch.delete_abandoned,
        "deleting unfinished backups": partial(discard_killed_backups, folder),
    }
    in_threads = {name: partial(asyncio.to_thread, step) for name, step in steps.items()}
    await Runner[str](EVERY_ROUND).repeat(in_threads, INTERVAL_SECONDS)
