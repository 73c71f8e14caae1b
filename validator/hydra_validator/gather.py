"""Fetch a campaign's scoring inputs from the chain and the block store, within size and time limits."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Mapping
from dataclasses import dataclass

from hydra_node.campaigns.keys import KeyExchange
from hydra_node.campaigns.policy import MAX_POLICY_BYTES, CampaignPolicy
from hydra_node.chain.events.logs import Event
from hydra_node.datasets import items, sealing
from hydra_node.datasets.errors import KeyMissingError
from hydra_node.errors import HydraError
from hydra_node.storage.errors import StorageError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.scoring.report import Payload
from hydra_validator.scoring.score import MAX_REFERENCE, Submission
from hydra_validator.watch import Watch, position

UNAVAILABLE = "payload-unavailable"
NO_KEYS = "keys-unavailable"
MALFORMED = "payload-malformed"
TOO_LARGE = "payload-too-large"
ROOT_DIFFERS = "items-root-differs"
COUNT_DIFFERS = "item-count-differs"
TOO_MANY = "too-many-items"
LICENCE = "licence-not-accepted"
CONSENT = "consent-differs"

_ITEM_OVERHEAD = 64  # bytes of a packed item beyond its features
_PAYLOAD_OVERHEAD = 64 * 1024
_MAX_CONCURRENT_FETCHES = 4  # bounds memory use


class NoSpecificationError(HydraError):
    """The job does not exist on this chain."""


@dataclass(frozen=True, slots=True)
class Gathered:
    """The inputs of `score_campaign`, and each submission's revealed items root and CID."""

    policy: CampaignPolicy
    reference: tuple[items.Item, ...]
    submissions: tuple[Submission, ...]
    payloads: Mapping[int, Payload]


def revealed(watch: Watch, job_id: int, opened: Event) -> list[Event]:
    """Return the reveals included in the round `opened`, in commit order.

    Reveals and revocations after the round opened are ignored, so that all validators score the same inputs.
    """

    def before(event: Event) -> bool:
        return position(event) < position(opened)

    place = {
        event.args["submissionId"]: position(event)
        for event in watch.find("Committed", "SubmissionRegistry", jobId=job_id)
    }
    revoked = {e.args["submissionId"] for e in watch.find("Revoked", "SubmissionRegistry", jobId=job_id) if before(e)}
    reveals = [
        event
        for event in watch.find("Revealed", "SubmissionRegistry", jobId=job_id)
        if before(event) and event.args["submissionId"] not in revoked
    ]
    return sorted(reveals, key=lambda event: place[event.args["submissionId"]])


async def fetch_policy(watch: Watch, ipfs: IpfsClient, job_id: int) -> CampaignPolicy:
    """Fetch, verify and pin a campaign's policy. Raises NoSpecificationError, InvalidPolicyError, StorageError."""
    opened = watch.first("JobOpened", "JobEscrow", jobId=job_id)
    if opened is None:
        raise NoSpecificationError(f"job {job_id} was never opened on this chain")
    place = Cid.parse(str(opened.args["specCid"]))
    data = await asyncio.to_thread(ipfs.cat, place, MAX_POLICY_BYTES)
    policy = CampaignPolicy.from_bytes(data, digest=bytes(opened.args["specHash"]))
    await asyncio.to_thread(ipfs.pin, place)
    return policy


async def gather(
    watch: Watch, ipfs: IpfsClient, exchange: KeyExchange, job_id: int, opened: Event, *, max_items: int, timeout: float
) -> Gathered:
    """Fetch a campaign's policy, reference set and payloads, using `exchange` for the keys of sealed ones.

    Payloads not fetched within a total of `timeout` seconds are marked as faults. A missing policy or reference set
    raises instead, so that the caller retries.
    """
    policy = await fetch_policy(watch, ipfs, job_id)
    place = Cid.parse(policy.reference)
    packed = await asyncio.to_thread(ipfs.cat, place, _limit(policy, MAX_REFERENCE))
    reference = items.unpack(packed, schema=policy.item_schema).items
    # Explaining scores requires the policy and the reference set, even after the sponsor goes offline.
    await asyncio.to_thread(ipfs.pin, place)
    reveals = revealed(watch, job_id, opened)
    deadline = time.monotonic() + timeout
    gate = asyncio.Semaphore(_MAX_CONCURRENT_FETCHES)

    async def one(event: Event) -> Submission:
        submission_id, contributor = int(event.args["submissionId"]), str(event.args["contributor"]).lower()
        found: tuple[items.Item, ...] = ()
        fault = _rejection_reason(policy, event, max_items)
        if not fault:
            async with gate:
                found, fault = await _fetch(ipfs, exchange, policy, event, deadline)
        return Submission(submission_id, contributor, found, fault)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(one(event)) for event in reveals]
    return Gathered(
        policy,
        reference,
        tuple(task.result() for task in tasks),
        {int(e.args["submissionId"]): Payload(bytes(e.args["itemsRoot"]), str(e.args["cid"])) for e in reveals},
    )


def _rejection_reason(policy: CampaignPolicy, event: Event, max_items: int) -> str:
    """Return the reason to reject a submission without fetching it, or an empty string."""
    if not 0 < int(event.args["itemCount"]) <= min(max_items, policy.max_items):
        return TOO_MANY
    if bytes(event.args["licenceHash"]) not in {hashlib.sha256(text.encode()).digest() for text in policy.licences}:
        return LICENCE
    if bytes(event.args["consentHash"]) != hashlib.sha256(policy.consent.encode()).digest():
        return CONSENT
    return ""


async def _fetch(
    ipfs: IpfsClient, exchange: KeyExchange, policy: CampaignPolicy, event: Event, deadline: float
) -> tuple[tuple[items.Item, ...], str]:
    """Return (items, "") on success and ((), fault) on failure. `deadline` is in monotonic time."""
    timeout = deadline - time.monotonic()
    if timeout <= 0:
        return (), UNAVAILABLE
    count = int(event.args["itemCount"])
    try:
        cid = Cid.parse(str(event.args["cid"]))
        packed = await asyncio.to_thread(
            ipfs.cat, cid, _limit(policy, count), timeout=timeout, expired=lambda: time.monotonic() > deadline
        )
    except TooLargeError:
        return (), TOO_LARGE
    except StorageError:
        return (), UNAVAILABLE
    try:
        if policy.sealed:
            found = await _unseal(exchange, policy, event, packed, deadline)
        else:
            # Scoring validates items individually, so one invalid item does not void the submission.
            unpacked = await asyncio.to_thread(items.unpack, packed, schema=policy.item_schema, check_items=False)
            found = unpacked.items
    except KeyMissingError:
        return (), NO_KEYS
    except StorageError:
        return (), MALFORMED
    fault = await asyncio.to_thread(_commitment_fault, event, found)
    if not fault:
        # The contributor may be offline by the time the dataset is built.
        await asyncio.to_thread(ipfs.pin, cid)
    return (() if fault else found), fault


async def _unseal(
    exchange: KeyExchange, policy: CampaignPolicy, event: Event, packed: bytes, deadline: float
) -> tuple[items.Item, ...]:
    """Decrypt a sealed payload with keys from its contributor or another validator."""
    sealed = await asyncio.to_thread(sealing.unpack, packed, schema=policy.item_schema)
    cid = Cid.parse(str(event.args["cid"]))
    held = await asyncio.to_thread(exchange.ring.get_keys, cid)
    keys = held or await exchange.obtain(int(event.args["jobId"]), cid, deadline - time.monotonic(), sealed.open)
    return await asyncio.to_thread(sealed.open, keys)


def _commitment_fault(event: Event, found: tuple[items.Item, ...]) -> str:
    """Return the fault if the items do not match their commitment, or an empty string."""
    if len(found) != int(event.args["itemCount"]):
        return COUNT_DIFFERS
    if items.root([items.item_hash(item) for item in found]) != bytes(event.args["itemsRoot"]):
        return ROOT_DIFFERS
    return ""


def _limit(policy: CampaignPolicy, count: int) -> int:
    size = count * (items.item_bytes(policy.item_schema) + _ITEM_OVERHEAD) + _PAYLOAD_OVERHEAD
    return min(size, items.MAX_PAYLOAD_BYTES)
