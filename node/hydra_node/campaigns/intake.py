"""Bring a review's database up to date with a campaign: its submissions, their checks, their data and the final scores.

A *check* is one validator's provisional verdict on a submission, which is available long before the final scores. A
*payload* is the file with a submission's items.

Each step adds only what is new, and can be repeated or interrupted at any point. A command and the background node may
therefore run the same steps at once.
"""

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable, Container, Sequence

import msgspec

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.folder import Collection
from hydra_node.collection.review.delivery import Delivery, groups_of
from hydra_node.collection.review.ledger import ItemState, ReviewLedger
from hydra_node.collection.review.recording import upload_of
from hydra_node.collection.state import FIRST_OWN_NUMBER
from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.arrival_checks import CheckedSubmission, fetch_checks
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures, assess_clips
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.system.terminal import pluralize

MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 3.0, 60.0
_PAUSE_FACTOR = 30
"""A pause lasts this many times as long as the update before it, so that a long campaign takes little of a core."""
_PINNED_TOGETHER = 64  # every pin is announced to peers again and again, so payloads share one
_OF_CAMPAIGN = f"submission BETWEEN ?1 << 32 AND (?1 << 32) + {FIRST_OWN_NUMBER}"  # those that its chain has numbered
_WITHDRAW = "UPDATE submissions SET is_withdrawn = 1 WHERE submission = ? AND NOT is_withdrawn"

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


def delivery_of(
    client: ChainClient, host: Host, campaign: int, policy: CampaignPolicy, collection: Collection | None
) -> Delivery:
    """Return the `Delivery` that reads a campaign's submissions from its `collection`, or else from the node `host`."""
    sponsor = opening_event(client.history, campaign).sponsor
    if collection:
        return Delivery.of(collection, sponsor, host.directory)
    prompted = policy.prompts.columns if policy.prompts else ()
    return Delivery(campaign, sponsor, str(host.directory), policy.columns, prompted)


async def receive_checks(
    client: ChainClient, host: Host, campaign: int, delivery: Delivery, ledger: ReviewLedger
) -> None:
    """Record a campaign's new submissions and withdrawals in the review, with validators' early verdicts.

    Verdicts are fetched from whichever validators can be reached. The submitted data itself is left to
    `store_payloads`.
    """
    await asyncio.to_thread(ledger.add_delivery, delivery)
    unchecked = await asyncio.to_thread(add_submissions, ledger, client.history, campaign)
    validators = await asyncio.to_thread(committee_peers, client, campaign)
    async for checks in fetch_checks(host, validators.values(), campaign, unchecked):
        await asyncio.to_thread(add_checks, ledger, checks)
    await asyncio.to_thread(update_doubts, ledger, delivery.campaign)


def add_submissions(ledger: ReviewLedger, history: EventStore, campaign: int) -> list[int]:
    """Record a campaign's revealed and withdrawn submissions from the chain's events in the review's database.

    Returns:
        The IDs of the submissions on which no validator's verdict has arrived yet.
    """
    revealed = history.find(Revealed, job_id=campaign)
    withdrawn = {event.submission_id for event in history.find(Revoked, job_id=campaign)}
    reviewed = collection.number if (collection := ledger.collection(campaign)) else campaign
    with ledger.writing() as database:
        rows = database.execute(f"SELECT * FROM submissions WHERE {_OF_CAMPAIGN}", (campaign,))
        known = {row["submission"]: row for row in rows}
        for event in revealed:
            submission = event.submission_id
            row = known.get(submission)
            # A host that restores a backup gives IDs to other submissions. The replacement deletes their review.
            is_new = row is None or (row["contributor"], row["payload"]) != (event.contributor, event.cid)
            if row and not is_new and row["commitment"]:
                continue
            commit = history.latest(Committed, submission_id=submission)
            if is_new:
                invitation = commit.invitation if commit and commit.invitation != ZERO_ADDRESS else ""
                columns = "campaign, submission, contributor, invitation, payload"
                values = (reviewed, submission, event.contributor, invitation, event.cid)
                database.execute(f"REPLACE INTO submissions ({columns}) VALUES (?, ?, ?, ?, ?)", values)
                positions = ((reviewed, submission, index) for index in range(event.item_count))
                database.executemany("INSERT INTO items (campaign, submission, item) VALUES (?, ?, ?)", positions)
            update = "UPDATE submissions SET commitment = ? WHERE submission = ?"
            database.execute(update, (commit and commit.commitment, submission))
        database.executemany(_WITHDRAW, zip(withdrawn))
        query = f"SELECT submission FROM submissions WHERE {_OF_CAMPAIGN} AND NOT is_checked AND NOT is_withdrawn"
        return [row["submission"] for row in database.execute(query, (campaign,))]


def add_withdrawals(ledger: ReviewLedger, history: EventStore, campaign: int) -> None:
    """Mark at once the submissions that the chain or the campaign's collection knows to be withdrawn."""
    collection = ledger.collection(campaign)
    campaigns = collection.state.campaigns if collection else (campaign,)
    withdrawn = {event.submission_id for each in campaigns for event in history.find(Revoked, job_id=each)}
    if collection:
        withdrawn |= {each.submitted.submission for each in collection.uploads() if each.withdrawn and each.submitted}
        unrecorded = (each.received for each in collection.uploads() if each.withdrawn and not each.submitted)
        for upload in unrecorded:
            query = "SELECT submission FROM submissions WHERE campaign = ? AND contributor = ? AND commitment = ?"
            rows = ledger.read(query, collection.number, upload.contributor, bytes.fromhex(upload.commitment))
            withdrawn.update(row["submission"] for row in rows)
    ledger.write(_WITHDRAW, zip(withdrawn))


def add_checks(ledger: ReviewLedger, checks: Sequence[CheckedSubmission]) -> None:
    """Record a validator's provisional verdicts on submissions and their items in the review's database."""
    with ledger.writing() as database:
        for check in checks:
            database.execute("UPDATE submissions SET is_checked = 1 WHERE submission = ?", (check.id,))
            update = "UPDATE submissions SET rejection = ? WHERE submission = ? AND paid_wei IS NULL"
            database.execute(update, (check.fault, check.id))
            for index, item in enumerate(check.items):
                clip = item.clip.to_json().decode() if item.clip else None
                update = "UPDATE items SET advice = ?, anomaly = ?, clip = ? WHERE submission = ? AND item = ?"
                database.execute(update, (item.reason, item.anomaly, clip, check.id, index))


def update_doubts(ledger: ReviewLedger, campaign: int) -> None:
    """Recompute how likely each of a campaign's recordings is to be faulty, if any still lacks that score.

    All scores are recomputed, because each compares a recording with the others.
    """
    clips = "FROM reviewed WHERE campaign = ? AND clip NOT NULL AND NOT is_withdrawn"
    if not ledger.read(f"SELECT 1 {clips} AND doubt IS NULL LIMIT 1", campaign):
        return
    rows = ledger.read(f"SELECT submission, item, contributor, clip {clips} ORDER BY submission, item", campaign)
    measures = [msgspec.json.decode(row["clip"], type=ClipMeasures) for row in rows]
    doubts = assess_clips(measures, [row["contributor"] for row in rows])
    update = "UPDATE items SET (doubt, fault) = (?3, ?4) WHERE submission = ?1 AND item = ?2"
    changes = [(*row[:2], round(doubt.score, 4), doubt.fault) for row, doubt in zip(rows, doubts, strict=True)]
    ledger.write(f"{update} AND (doubt, fault) IS NOT (?3, ?4)", changes)  # most doubts stay as they are


def add_scores(ledger: ReviewLedger, campaign: int, scores: Scores) -> None:
    """Record the validators' final scores and pay for a campaign's submissions in the review's database.

    A submission that is missing from `scores` is recorded as unpaid, with all of its items rejected.
    """
    names = dict(enumerate(scores.reasons))
    with ledger.writing() as database:
        database.execute(f"UPDATE submissions SET paid_wei = '0' WHERE {_OF_CAMPAIGN}", (campaign,))
        database.execute(f"UPDATE items SET score = 0, score_reason = '' WHERE {_OF_CAMPAIGN}", (campaign,))
        for scored in scores.submissions:
            update = "UPDATE submissions SET paid_wei = ?, rejection = ? WHERE submission = ?"
            database.execute(update, (scored.amount_text, scored.fault, scored.id))
            reasons = {index: names.get(code, "") for index, code in enumerate(scored.reasons)}
            rows = [(score, reasons.get(index, ""), scored.id, index) for index, score in enumerate(scored.buckets)]
            database.executemany("UPDATE items SET score = ?, score_reason = ? WHERE submission = ? AND item = ?", rows)


async def store_payloads(
    host: Host, delivery: Delivery, ledger: ReviewLedger, revealed: Container[int], report: Listener, *, is_final: bool
) -> None:
    """Download the data of each `revealed` submission that has accepted items, and is neither withdrawn nor stored.

    It goes into the campaign's collection if this machine has one, and is otherwise pinned.

    Raises:
        HydraError: The campaign's scores are final (`is_final`), and some data is unavailable. Before that, missing
            data is left for a later call.
    """
    missing = [each for each in await asyncio.to_thread(_missing_payloads, host, ledger, delivery) if each in revealed]
    timeout = None if is_final else FETCH_TIMEOUT
    for start in range(0, len(missing), _PINNED_TOGETHER):
        report(Busy(f"downloading: {pluralize(len(missing) - start, 'submission')} left"))
        stored = {}
        for each in missing[start : start + _PINNED_TOGETHER]:
            try:
                stored[each] = await asyncio.to_thread(_download, host, delivery, ledger, each, timeout)
            except HydraError as error:
                if is_final:
                    raise
                _log.info("submission %d is not stored yet: %s", each, error)
        if stored:
            if delivery.collection is None:
                await asyncio.to_thread(host.ipfs.put_node, [*stored.values()])
            update = "UPDATE submissions SET is_stored = 1 WHERE submission = ?"
            await asyncio.to_thread(ledger.write, update, zip(stored))


def _missing_payloads(host: Host, ledger: ReviewLedger, delivery: Delivery) -> list[int]:
    """Return the IDs of the submissions to download. The ledger may have been filled from another data directory."""
    query = """SELECT DISTINCT submission, payload, is_stored, contributor, commitment FROM reviewed
        WHERE campaign = ? AND state != 'rejected' AND NOT is_withdrawn"""
    rows = ledger.read(query, delivery.campaign)
    if collection := delivery.collection:
        state = collection.state
        return [row["submission"] for row in rows if row["commitment"] and not upload_of(state, row)]
    return [row["submission"] for row in rows if not (row["is_stored"] and host.store.has(Cid.parse(row["payload"])))]


def _download(host: Host, delivery: Delivery, ledger: ReviewLedger, submission: int, timeout: float | None) -> Cid:
    """Fetch a submission's data and return its CID. Items are checked again, since a validator may have lied."""
    rows = ledger.read("SELECT * FROM reviewed WHERE submission = ? ORDER BY item", submission)
    payload = Cid.parse(rows[0]["payload"])
    limit = items.payload_limit(items.max_bytes(delivery.columns), len(rows))
    found = items.unpack(host.ipfs.cat(payload, limit, timeout=timeout))
    if len(found) != len(rows):
        raise MalformedSubmissionError(f"submission {submission} has {len(found)} items", expected=str(len(rows)))
    accepted = {index: found[index] for index, row in enumerate(rows) if row["state"] != ItemState.REJECTED}
    items.check(delivery.columns, list(accepted.values()))
    if collection := delivery.collection:
        collection.receive(found, rows[0]["contributor"], str(payload), rows[0]["commitment"], is_new=False)
    parsed = {index: items.parse(delivery.columns, item) for index, item in accepted.items()}
    groups = [(json.dumps(groups_of(delivery.columns, cells)), submission, index) for index, cells in parsed.items()]
    ledger.write("UPDATE items SET groups = ? WHERE submission = ? AND item = ?", groups)
    return payload
