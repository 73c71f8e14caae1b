"""The contributor workflow: commit, reveal, provide the data until it is scored, and claim the reward.

The salt is persisted before the commit transaction is sent, so rerunning an interrupted submission resumes it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.campaigns.claims import claim_job, evidence_of
from hydra_node.campaigns.keyring import KeyRecord, KeyRing
from hydra_node.campaigns.keys import KeyExchange
from hydra_node.campaigns.policy import MAX_POLICY_BYTES, MIN_ITEMS, CampaignPolicy
from hydra_node.campaigns.scores import read_scores
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.structs import Campaign
from hydra_node.chain.contracts.actions import commit_submission
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time, format_timestamp, wait_until
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, sealing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld import unixfs
from hydra_node.storage.ipld.cid import Cid

if TYPE_CHECKING:
    from hydra_node.datasets.readers.table import Table

Reporter = Callable[[str, str, dict[str, Any]], None]
GRACE_SECONDS = 60.0
REPAIR_INTERVAL = 0.5

log = logging.getLogger(__name__)


class SubmissionRejectedError(HydraError):
    """The data or its license violates the campaign policy."""


class NoSuchCampaignError(HydraError):
    """The job ID does not identify a campaign on this chain."""


class NotRevealedError(HydraError):
    """The submission can no longer be revealed."""


@dataclass(frozen=True, slots=True)
class PreparedSubmission:
    """A packed payload and the values to reveal for it."""

    payload: bytes
    items_root: bytes
    item_count: int
    licence_hash: bytes
    consent_hash: bytes
    sealed: bool = False
    notes: tuple[str, ...] = ()
    """What was read, converted or left out, to show before the user commits."""


@dataclass(frozen=True, slots=True)
class SubmissionResult:
    """A submission's accepted and total item counts, its reward in wei, and the reason if it failed entirely."""

    accepted: int
    items: int
    amount: int
    reason: str


async def fetch_policy(client: ChainClient, host: Host, history: EventStore, campaign: int) -> CampaignPolicy:
    """Fetch a policy and verify its on-chain hash. Raises NoSuchCampaignError or InvalidPolicyError."""
    await asyncio.to_thread(history.refresh)
    opened = history.find("JobOpened", jobId=campaign)
    if not opened or opened[0].args["kind"] != Kind.CAMPAIGN:
        raise NoSuchCampaignError(
            f"there is no campaign {campaign} on this chain", remedy="see: hydra-node campaign list"
        )
    cid = Cid.parse(str(opened[0].args["specCid"]))
    data = await asyncio.to_thread(host.ipfs.cat, cid, MAX_POLICY_BYTES)
    return CampaignPolicy.from_bytes(data, digest=bytes(opened[0].args["specHash"]))


def prepare(policy: CampaignPolicy, path: Path, licence: str) -> PreparedSubmission:
    """Read and pack a file, folder or archive. Raises SubmissionRejectedError or InvalidDataError."""
    from hydra_node.datasets.readers.table import open_table

    notes: list[str] = []
    with open_table(path, ReadOptions(), notes.append) as table:
        return replace(prepare_table(policy, table, licence), notes=tuple(notes))


def prepare_table(policy: CampaignPolicy, table: Table, licence: str) -> PreparedSubmission:
    """Pack the rows of a table as the campaign's items. Raises SubmissionRejectedError or InvalidDataError."""
    from hydra_node.campaigns.reading import to_items

    if licence not in policy.licences:
        raise SubmissionRejectedError(
            f"the campaign does not accept the license {licence!r}", expected=f"one of {', '.join(policy.licences)}"
        )
    schema = items.Schema.of(policy.item_schema)
    found = to_items(table, policy.item_schema)
    if len(found) > policy.max_items:
        raise SubmissionRejectedError(f"{table.name} has {len(found)} items", expected=f"at most {policy.max_items}")
    if len(found) < MIN_ITEMS:
        raise SubmissionRejectedError(
            f"{table.name} has {len(found)} items, too few to earn a reward",
            expected=f"at least {MIN_ITEMS} valid items (20 or more recommended)",
            remedy="collect more items and submit them together",
        )
    hashes = [items.item_hash(item) for item in found]
    return PreparedSubmission(
        payload=items.pack(schema, found),
        items_root=items.root(hashes),
        item_count=len(found),
        licence_hash=hashlib.sha256(licence.encode()).digest(),
        consent_hash=hashlib.sha256(policy.consent.encode()).digest(),
        sealed=policy.sealed,
    )


def seal(prepared: PreparedSubmission, campaign: int, ring: KeyRing) -> bytes:
    """Encrypt a submission and persist its keys. Existing keys are reused, so a retry yields the same payload."""
    plain = items.unpack(prepared.payload)
    known = [record.keys for record in ring.all() if (record.job, record.items_root) == (campaign, prepared.items_root)]
    keys = known[0] if known else sealing.Keys.new()
    payload = sealing.seal(plain.schema, plain.items, keys)
    ring.add(KeyRecord(unixfs.cid_of(payload), campaign, keys, prepared.items_root))
    return payload


async def repair_content(host: Host, served: Mapping[Cid, bytes]) -> None:
    """Re-add corrupted content from `served` until canceled, since no peer may have a copy yet."""
    seen: tuple[int, ...] = ()
    while True:
        if (now := await asyncio.to_thread(host.store.changes)) != seen:
            try:
                for root in await asyncio.to_thread(host.store.incomplete_pins):
                    if root in served:
                        await asyncio.to_thread(host.ipfs.add, served[root])
                seen = now
            except StorageError as error:
                log.warning("failed to repair the submitted data: %s", error)
        await asyncio.sleep(REPAIR_INTERVAL)


class Submitter:
    """A client that submits a contributor's data to a campaign using commit-reveal.

    Args:
        host: Running node that provides the data to validators.
        client: Chain client with the contributor's wallet.
        secrets: Durable store for the commitment salt.
        campaign: Campaign ID.
        report: Progress callback, called with the event name, a message and the event's fields.
    """

    def __init__(self, host: Host, client: ChainClient, secrets: SecretStore, campaign: int, report: Reporter) -> None:
        self._host = host
        self._client = client
        self._secrets = secrets
        self._campaign = campaign
        self._report = report
        self._history = client.history
        self._served: dict[Cid, bytes] = {}

    async def policy(self) -> CampaignPolicy:
        """Fetch the campaign policy and verify it against its on-chain hash."""
        return await fetch_policy(self._client, self._host, self._history, self._campaign)

    async def is_committed(self, prepared: PreparedSubmission) -> bool:
        """Return whether `prepared` is already committed, in which case `submit` resumes without a second bond."""
        known = await asyncio.to_thread(self._secrets.get, self._key(prepared))
        if known is None:
            return False
        cid, salt = known["cid"], known["salt"]
        assert isinstance(cid, str) and isinstance(salt, bytes)
        return await self._find_submission(await self._commitment(prepared, cid, salt)) is not None

    async def submit(self, prepared: PreparedSubmission) -> int:
        """Store and commit the data, reveal it when the commit window closes, and return the submission ID.

        Args:
            prepared: Result of `prepare`. If sealed, it is stored encrypted and the host starts serving key requests.

        Raises:
            NotRevealedError: The reveal window has closed or the submission was revoked.
        """
        payload = prepared.payload
        if prepared.sealed:
            ring = KeyExchange(self._host, self._client).ring
            payload = await asyncio.to_thread(seal, prepared, self._campaign, ring)
        cid = await asyncio.to_thread(self._host.ipfs.add, payload)
        self._served[cid] = payload
        secret = await self._load_or_create_salt(prepared, str(cid))
        submission = await self._commit(prepared, str(cid), secret)
        await self._reveal(submission, prepared, str(cid), secret)
        return submission

    async def outcome(self, submission: int) -> SubmissionResult:
        """Provide the data until scoring ends and return the result of `submission`."""
        repair = asyncio.create_task(repair_content(self._host, self._served), name="repair submission")
        try:
            final = await self._history.wait_for(
                self._scoring_results, "the end of the scoring round", await self._scoring_timeout()
            )
        finally:
            repair.cancel()
            await asyncio.wait([repair])
        if final.name == "Failed":
            return SubmissionResult(0, 0, 0, "the scoring round failed: the validators did not agree")
        document = await asyncio.to_thread(self._host.ipfs.get_node, Cid.parse(evidence_of(self._history, final)))
        entry = read_scores(document).of(submission)
        outcome = SubmissionResult(len(entry.accepted), len(entry.buckets), entry.amount, entry.fault)
        self._report(
            "scored",
            f"{outcome.accepted} of {outcome.items} items accepted" + (f": {entry.fault}" if entry.fault else ""),
            {
                "submission": submission,
                "accepted": outcome.accepted,
                "items": outcome.items,
                "amount_wei": outcome.amount,
            },
        )
        return outcome

    async def claim(self) -> int:
        """Claim this account's campaign reward and return the amount paid, in wei."""
        return await claim_job(self._client, self._host.ipfs, self._campaign)

    async def _load_or_create_salt(self, prepared: PreparedSubmission, cid: str) -> bytes:
        key = self._key(prepared)
        if known := await asyncio.to_thread(self._secrets.get, key):
            assert isinstance(known["salt"], bytes)
            return known["salt"]
        salt = SecretStore.new_salt()
        known = {"salt": salt, "cid": cid, "commitment": await self._commitment(prepared, cid, salt)}
        await asyncio.to_thread(self._secrets.put, key, known)
        return salt

    def _key(self, prepared: PreparedSubmission) -> str:
        return f"job-{self._campaign}-{prepared.items_root.hex()[:16]}"

    async def _commitment(self, prepared: PreparedSubmission, cid: str, salt: bytes) -> bytes:
        client = self._client
        revealed = self._reveal_args(prepared, cid)
        return await asyncio.to_thread(
            client.submissions.commitment_of, self._campaign, client.address, *revealed, salt
        )

    async def _find_submission(self, commitment: bytes) -> int | None:
        """Return the ID of the on-chain submission with this commitment, if any."""
        await asyncio.to_thread(self._history.refresh)
        commits = self._history.find("Committed", "SubmissionRegistry", jobId=self._campaign, commitment=commitment)
        return int(commits[0].args["submissionId"]) if commits else None

    async def _commit(self, prepared: PreparedSubmission, cid: str, salt: bytes) -> int:
        commitment = await self._commitment(prepared, cid, salt)
        if (submission := await self._find_submission(commitment)) is not None:
            await self._require_revealable(submission)
            fields = {"submission": submission, "cid": cid, "items": prepared.item_count}
            self._report("resumed", f"submission {submission} resumed", fields)
            return submission
        submission = await asyncio.to_thread(commit_submission, self._client, self._campaign, commitment)
        text = f"submission {submission} committed: {prepared.item_count} items"
        self._report("committed", text, {"submission": submission, "cid": cid, "items": prepared.item_count})
        return submission

    async def _reveal(self, submission: int, prepared: PreparedSubmission, cid: str, salt: bytes) -> None:
        client = self._client
        if self._is_revealed(submission):
            return
        campaign = await asyncio.to_thread(client.submissions.campaign, self._campaign)
        again = f"rerun this command before {format_timestamp(campaign.reveal_end)}, or {_describe_penalty(campaign)}"
        due = {
            "submission": submission,
            "reveal_from_at": campaign.commit_end,
            "reveal_until_at": campaign.reveal_end,
            "bond_wei": campaign.terms.bond,
        }
        text = f"reveal scheduled for {format_timestamp(campaign.commit_end)}: keep this running; if it stops, {again}"
        self._report("reveal_due", text, due)
        revealed = self._reveal_args(prepared, cid)
        try:
            await self._wait_until(campaign.commit_end)
            await self._require_revealable(submission)
            await asyncio.to_thread(client.submissions.reveal, submission, *revealed, salt, key=f"reveal-{submission}")
        except asyncio.CancelledError:
            self._report("interrupted", f"to reveal submission {submission}, {again}", due)
            raise
        self._report("revealed", f"submission {submission} revealed as {cid}", {"submission": submission, "cid": cid})

    def _is_revealed(self, submission: int) -> bool:
        return bool(self._history.find("Revealed", "SubmissionRegistry", submissionId=submission))

    async def _require_revealable(self, submission: int) -> None:
        """Raise NotRevealedError unless the submission is revealed or still can be."""
        if self._is_revealed(submission):
            return
        if self._history.find("Revoked", "SubmissionRegistry", submissionId=submission):
            raise NotRevealedError(f"submission {submission} was revoked")
        campaign = await asyncio.to_thread(self._client.submissions.campaign, self._campaign)
        if await asyncio.to_thread(chain_time, self._client.rpc) >= campaign.reveal_end:
            ended = f"the reveal window for submission {submission} closed at {format_timestamp(campaign.reveal_end)}"
            raise NotRevealedError(f"{ended}: {_describe_penalty(campaign)}")

    @staticmethod
    def _reveal_args(prepared: PreparedSubmission, cid: str) -> tuple[bytes, int, str, bytes, bytes]:
        return (prepared.items_root, prepared.item_count, cid, prepared.licence_hash, prepared.consent_hash)

    def _scoring_results(self, history: EventStore) -> list[Event]:
        job = self._campaign
        return history.find("Tallied", jobId=job) + history.find("Failed", "QualityRounds", jobId=job)

    async def _scoring_timeout(self) -> float:
        terms = (await asyncio.to_thread(self._client.submissions.campaign, self._campaign)).terms
        scoring = terms.score_commit_seconds + terms.score_reveal_seconds + GRACE_SECONDS
        return terms.commit_seconds + terms.reveal_seconds + 2 * scoring  # A failed round is redrawn once.

    async def _wait_until(self, timestamp: int) -> None:
        remaining = timestamp - await asyncio.to_thread(chain_time, self._client.rpc)
        await wait_until(self._client.rpc, timestamp, max(0, remaining) + GRACE_SECONDS)


def _describe_penalty(campaign: Campaign) -> str:
    """Describe the penalty for missing the reveal deadline."""
    bond = campaign.terms.bond
    return f"the bond of {format_hydra(bond)} is lost" if bond else "the data will not be scored"
