"""Enter into a collection's record what a campaign's chain and validators say: submissions, checks, data and scores.

A *check* is one validator's provisional verdict on a submission, which is available long before the final scores. A
*payload* is the file with a submission's items.

Each step adds only what is new, and can be repeated or interrupted at any point. A command, the background node and a
host's page may therefore run the same steps at once. The steps go by the last refresh of the chain's history.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import batched
from pathlib import Path

from msgspec.structs import replace

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.entries import Arrived, Assessed, Entry, ItemFindings, Submitted
from hydra_node.collection.folder import Collection
from hydra_node.collection.index import IndexedUpload, ItemIndex
from hydra_node.collection.review import earlier
from hydra_node.collection.review.scores import with_scores
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import ItemState
from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission, fetch_checks
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.system.terminal import pluralize

MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 3.0, 60.0
_PAUSE_FACTOR = 30
"""A pause lasts this many times as long as the update before it, so that a long campaign takes little of a core."""
_PINNED_TOGETHER = 64  # every pin is announced to peers again and again, so payloads share one
_BYTES_AT_ONCE = 32 * 2**20

_log = logging.getLogger(__name__)


async def repeat_update(update: Callable[[], Awaitable[object]], is_over: Callable[[], object]) -> None:
    """Run `update` with pauses until `is_over` returns a true value. A failure is logged, and the update is retried."""
    while not is_over():
        started = time.monotonic()
        try:
            await update()
        except (HydraError, OSError) as error:
            _log.warning("the review of a campaign is delayed: %s", error)
            await asyncio.sleep(MAX_PAUSE_SECONDS)
        else:
            pause = _PAUSE_FACTOR * (time.monotonic() - started)
            await asyncio.sleep(min(max(pause, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS))


def take_submissions(collection: Collection, history: EventStore, old_reviews: Path | None = None) -> None:
    """Record the submissions that the chain has for a collection's campaigns, and withdraw the revoked ones. Blocking.

    A new submission begins with what the database `old_reviews` of an earlier release knows about it, if that exists.

    Raises:
        HydraError: That database is damaged.
    """
    state = collection.state
    revealed = (event for each in state.campaigns for event in history.find(Revealed, job_id=each))
    if new := [event for event in revealed if not _is_recorded(state, history, event)]:
        known = [
            earlier.SubmissionName(each.submission_id, each.contributor, each.cid, each.item_count) for each in new
        ]
        old = earlier.read_review(old_reviews, known) if old_reviews and old_reviews.exists() else earlier.OldReview()
        collection.record(lambda state: list(_arrivals(state, history, new, old)), is_atomic=True)
    take_withdrawals(collection, history, old_reviews)


def take_withdrawals(collection: Collection, history: EventStore, old_reviews: Path | None = None) -> None:
    """Withdraw the uploads that the chain knows to be revoked. The arguments are those of `take_submissions`."""
    state = collection.state
    revoked = (event.submission_id for each in state.campaigns for event in history.find(Revoked, job_id=each))
    if uploads := [each for each in map(state.submitted_as, revoked) if each and not each.withdrawn]:
        if old_reviews:
            earlier.forget(old_reviews, [each.submitted.payload for each in uploads if each.submitted])
        collection.withdraw([each.number for each in uploads])
        if collection.terms.is_bought:  # where nobody could undo it
            collection.erase_withdrawn()


async def receive_checks(client: ChainClient, host: Host, campaign: int, collection: Collection) -> None:
    """Record the early verdicts on a campaign's unchecked submissions, from whichever validators can be reached."""
    state = await asyncio.to_thread(lambda: collection.state)
    submitted = filter(None, (state.uploads[number].submitted for number in sorted(state.unchecked.copy())))
    if unchecked := [each.submission for each in submitted if each.submission >> 32 == campaign]:
        validators = await asyncio.to_thread(committee_peers, client, campaign)
        async for checks in fetch_checks(host, validators.values(), campaign, unchecked):
            await asyncio.to_thread(take_checks, collection, checks)


def take_checks(collection: Collection, checks: Sequence[CheckedSubmission]) -> None:
    """Record a validator's provisional verdicts on submissions. The first check of each holds. Blocking."""

    def entries(state: CollectionState) -> list[Assessed]:
        found = ((state.submitted_as(each.id), each) for each in checks)
        return [_checked(upload, each) for upload, each in found if upload and upload.number in state.unchecked]

    collection.record(entries)


def take_scores(collection: Collection, campaign: int, scores: Scores) -> None:
    """Record the final scores and pay of a campaign's submissions. One that `scores` lacks is unpaid. Blocking."""
    scored = {each.id: each for each in scores.submissions}

    def entries(state: CollectionState) -> list[Assessed]:
        uploads = [(each, each.submitted.submission) for each in state.uploads.values() if each.submitted]
        own = [(upload, at) for upload, at in uploads if at >> 32 == campaign]
        found = ((upload, with_scores(upload.findings, scored.get(at), scores.reasons)) for upload, at in own)
        return [new for upload, new in found if new != upload.assessed]

    collection.record(entries)


async def store_payloads(host: Host, index: ItemIndex, campaign: int, report: Listener, *, is_final: bool) -> bool:
    """Download the accepted items of a campaign that its collection lacks, and return whether it now has all.

    Raises:
        HydraError: The campaign's scores are final (`is_final`), and some data is unavailable. Before that, missing
            data is left for a later call.
    """
    listed = await asyncio.to_thread(index.listed)
    missing = [each for each in listed if each.submission >> 32 == campaign and _lacks_items(each)]
    left, stored = len(missing), 0
    for batch in batched(missing, _PINNED_TOGETHER, strict=False):
        report(Busy(f"downloading: {pluralize(left, 'submission')} left"))
        stored += await asyncio.to_thread(_store, host.ipfs, index.collection, batch, is_final=is_final)
        left -= len(batch)
    return stored == len(missing)


def _is_recorded(state: CollectionState, history: EventStore, event: Revealed) -> bool:
    upload = state.submitted_as(event.submission_id)
    if not (upload and upload.submitted and upload.received.contributor == event.contributor):
        return False
    # A chain that is reorganized or restored gives IDs to other submissions.
    return upload.submitted.payload == event.cid or _commitment(history, event)[0].hex() in state.announcements(upload)


def _commitment(history: EventStore, event: Revealed) -> tuple[bytes, str]:
    """Return the hash under which a revealed submission was announced, and the key of its invitation or ""."""
    commit = history.latest(Committed, submission_id=event.submission_id)
    assert commit is not None, "the contract lets nobody reveal what was not committed"
    return commit.commitment, "" if commit.invitation == ZERO_ADDRESS else commit.invitation


def _arrivals(
    state: CollectionState, history: EventStore, revealed: Sequence[Revealed], old: earlier.OldReview
) -> Iterator[Entry]:
    number = state.next_number
    for event in (each for each in revealed if not _is_recorded(state, history, each)):
        commitment, invitation = _commitment(history, event)
        submitted = Submitted(upload=number, submission=event.submission_id, invitation=invitation, payload=event.cid)
        upload = state.with_commitment(event.contributor, commitment)
        if upload is None:
            yield Arrived(
                upload=number,
                contributor=event.contributor,
                payload="",
                commitment=commitment.hex(),
                items=event.item_count,
                time=int(time.time()),
            )
            yield from (submitted, *old.entries(event.submission_id, number))
            number += 1
        elif not _is_on_chain(history, upload):
            yield replace(submitted, upload=upload.number)


def _is_on_chain(history: EventStore, upload: Upload) -> bool:
    """Return whether the chain still has an upload under the ID that its collection has recorded."""
    commit = upload.submitted and history.latest(Committed, submission_id=upload.submitted.submission)
    return bool(commit and commit.commitment.hex() in (upload.received.commitment, upload.first_commitment))


def _checked(upload: Upload, check: CheckedSubmission) -> Assessed:
    def with_check(found: ItemFindings, item: CheckedItem | None) -> ItemFindings:
        clip = item.clip.to_json().decode() if item and item.clip else None
        return replace(found, advice=item.reason, anomaly=item.anomaly, clip=clip) if item else found

    checks = dict(enumerate(check.items))
    found = tuple(with_check(each, checks.get(place)) for place, each in enumerate(upload.findings.items))
    return replace(upload.findings, items=found, is_checked=True, rejection=check.fault)


def _accepted(indexed: IndexedUpload) -> set[int]:
    return {place for place, each in enumerate(indexed.items) if each.state not in (None, ItemState.REJECTED)}


def _lacks_items(indexed: IndexedUpload) -> bool:
    return any(each.row is None and each.state not in (None, ItemState.REJECTED) for each in indexed.items)


def _store(ipfs: Blocks, collection: Collection, uploads: Sequence[IndexedUpload], *, is_final: bool) -> int:
    """Download some uploads into their collection, and return how many of them were available."""
    fetched: dict[int, Sequence[items.Item]] = {}
    payloads: list[Cid] = []
    for each in uploads:
        try:
            payload, fetched[each.upload.number] = _download(
                ipfs, collection, each, None if is_final else FETCH_TIMEOUT
            )
        except HydraError as error:
            if is_final:
                raise
            _log.info("submission %d is not stored yet: %s", each.submission, error)
            continue
        payloads.append(payload)
        if sum(len(item) for found in fetched.values() for item in found) > _BYTES_AT_ONCE:
            collection.store(fetched)
            fetched = {}
    if payloads and collection.terms.is_bought:  # a dataset names these very files, and a host packs its own again
        ipfs.put_node([*payloads])
    collection.store(fetched)
    return len(payloads)


def _download(
    ipfs: Blocks, collection: Collection, indexed: IndexedUpload, timeout: float | None
) -> tuple[Cid, Sequence[items.Item]]:
    """Fetch a submission's payload, and return its CID and the items to store.

    The accepted items are checked again, since a validator may have lied.
    """
    upload, terms, accepted = indexed.upload, collection.terms, _accepted(indexed)
    assert upload.submitted is not None
    payload, count = Cid.parse(upload.received.payload or upload.submitted.payload), upload.received.items
    found = items.unpack(ipfs.cat(payload, items.payload_limit(items.max_bytes(terms.columns), count), timeout=timeout))
    if len(found) != count:
        raise MalformedSubmissionError(f"submission {indexed.submission} has {len(found)} items", expected=str(count))
    items.check(terms.columns, [found[place] for place in sorted(accepted)])
    # Strangers can send anything, so what validators reject of theirs becomes no file that other programs would open.
    return payload, [item if place in accepted or not terms.is_bought else b"" for place, item in enumerate(found)]
