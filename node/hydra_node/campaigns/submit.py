"""The contributor's agent: commit to the data, reveal it, serve it until it is scored, claim the reward.

What it needs to reveal is on disk before the commit is sent, so a submission goes on from wherever it was
interrupted; running the same command again continues it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra_node.campaigns.claims import claim_job, evidence_of
from hydra_node.campaigns.keyring import Held, KeyRing
from hydra_node.campaigns.keys import KeyExchange
from hydra_node.campaigns.policy import FEWEST_ITEMS, MAX_POLICY_BYTES, CampaignPolicy
from hydra_node.campaigns.scores import read_scores
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.structs import Campaign
from hydra_node.chain.contracts.actions import commit_submission
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time, moment, wait_until
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, sealing, tables
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld import unixfs
from hydra_node.storage.ipld.cid import Cid

Reporter = Callable[[str, str, dict[str, Any]], None]
GRACE_SECONDS = 60.0
WATCH_SECONDS = 0.5

log = logging.getLogger(__name__)


class SubmissionRejectedError(HydraError):
    """Data or a licence that the campaign does not take."""


class NoSuchCampaignError(HydraError):
    """A job number that is no campaign on this chain."""


class NotRevealedError(HydraError):
    """A submission that can be revealed no more."""


@dataclass(frozen=True, slots=True)
class Prepared:
    """A submission ready to be committed: its packed bytes and what will be revealed of them."""

    payload: bytes
    items_root: bytes
    item_count: int
    licence_hash: bytes
    consent_hash: bytes
    sealed: bool = False


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a submission ended: what the validators' report says of it, and what was paid for it (wei)."""

    accepted: int
    items: int
    amount: int
    reason: str


async def fetch_policy(client: ChainClient, host: Host, history: EventStore, campaign: int) -> CampaignPolicy:
    """The campaign's policy from the store, checked against the hash on chain. Raises NoSuchCampaignError, InvalidPolicyError."""
    await asyncio.to_thread(history.refresh)
    opened = history.find("JobOpened", jobId=campaign)
    if not opened or opened[0].args["kind"] != Kind.CAMPAIGN:
        raise NoSuchCampaignError(f"there is no campaign {campaign} here", remedy="see: hydra-node campaign list")
    cid = Cid.parse(str(opened[0].args["specCid"]))
    data = await asyncio.to_thread(host.ipfs.cat, cid, MAX_POLICY_BYTES)
    return CampaignPolicy.from_bytes(data, digest=bytes(opened[0].args["specHash"]))


def prepare(policy: CampaignPolicy, path: Path, licence: str) -> Prepared:
    """Read and pack the items of a file. Raises SubmissionRejectedError, and storage's errors for unreadable files."""
    if licence not in policy.licences:
        raise SubmissionRejectedError(
            f"the campaign does not take data under {licence!r}", expected=f"one of {', '.join(policy.licences)}"
        )
    schema = items.Schema.of(policy.item_schema)
    found = items.from_table(schema, tables.read_file(path, shape=schema.shape), path)
    if len(found) > policy.max_items:
        raise SubmissionRejectedError(f"{path} has {len(found)} items", expected=f"at most {policy.max_items}")
    if len(found) < FEWEST_ITEMS:
        raise SubmissionRejectedError(
            f"{path} has {len(found)} items: so few are never paid",
            expected=f"at least {FEWEST_ITEMS} good ones, so better 20 in all",
            remedy="collect more and send them together",
        )
    hashes = [items.item_hash(item) for item in found]
    return Prepared(
        payload=items.pack(schema, found),
        items_root=items.root(hashes),
        item_count=len(found),
        licence_hash=hashlib.sha256(licence.encode()).digest(),
        consent_hash=hashlib.sha256(policy.consent.encode()).digest(),
        sealed=policy.sealed,
    )


def seal(prepared: Prepared, campaign: int, ring: KeyRing) -> bytes:
    """The sealed form of a submission, the same each time; its keys are on the disk when this returns."""
    plain = items.unpack(prepared.payload)
    known = [held.keys for held in ring.all() if (held.job, held.items_root) == (campaign, prepared.items_root)]
    keys = known[0] if known else sealing.Keys.new()
    payload = sealing.seal(plain.schema, plain.items, keys)
    ring.add(Held(unixfs.cid_of(payload), campaign, keys, prepared.items_root))
    return payload


async def keep_whole(host: Host, served: Mapping[Cid, bytes]) -> None:
    """Until cancelled, put back what the disk damages of `served`: before others have fetched it, nobody else can."""
    seen: tuple[int, ...] = ()
    while True:
        if (now := await asyncio.to_thread(host.store.changes)) != seen:
            try:
                for root in await asyncio.to_thread(host.store.incomplete_pins):
                    if root in served:
                        await asyncio.to_thread(host.ipfs.add, served[root])
                seen = now
            except StorageError as error:
                log.warning("the submitted data is not whole: %s", error)
        await asyncio.sleep(WATCH_SECONDS)


class Submitter:
    """One submission of one contributor to one campaign."""

    def __init__(self, host: Host, client: ChainClient, secrets: SecretStore, campaign: int, report: Reporter) -> None:
        self._host = host
        self._client = client
        self._secrets = secrets
        self._campaign = campaign
        self._report = report
        self._history = client.history
        self._served: dict[Cid, bytes] = {}

    async def policy(self) -> CampaignPolicy:
        return await fetch_policy(self._client, self._host, self._history, self._campaign)

    async def is_committed(self, prepared: Prepared) -> bool:
        """Whether the data is committed already, so that to submit it goes on with that and costs no second bond."""
        known = await asyncio.to_thread(self._secrets.get, self._key(prepared))
        if known is None:
            return False
        cid, salt = known["cid"], known["salt"]
        assert isinstance(cid, str) and isinstance(salt, bytes)
        return await self._committed(await self._commitment(prepared, cid, salt)) is not None

    async def submit(self, prepared: Prepared) -> int:
        """Store the data, commit to it and reveal it when the time has come; the submission's number.

        Sealed data is stored encrypted, and this host answers the validators' requests for its keys from now on.
        Raises NotRevealedError when it was committed by an earlier run, and the time to reveal it is over.
        """
        payload = prepared.payload
        if prepared.sealed:
            ring = KeyExchange(self._host, self._client).ring
            payload = await asyncio.to_thread(seal, prepared, self._campaign, ring)
        cid = await asyncio.to_thread(self._host.ipfs.add, payload)
        self._served[cid] = payload
        secret = await asyncio.to_thread(self._remember, prepared, str(cid))
        submission = await self._commit(prepared, str(cid), secret)
        await self._reveal(submission, prepared, str(cid), secret)
        return submission

    async def outcome(self, submission: int) -> Outcome:
        """Serve the data until the round is final; what became of the submission."""
        keeping = asyncio.create_task(keep_whole(self._host, self._served), name="keep whole")
        try:
            final = await self._history.wait_for(self._final, "the end of the scoring round", await self._patience())
        finally:
            keeping.cancel()
            await asyncio.wait([keeping])
        if final.name == "Failed":
            return Outcome(0, 0, 0, "the scoring round failed: the validators did not agree")
        document = await asyncio.to_thread(self._host.ipfs.get_node, Cid.parse(evidence_of(self._history, final)))
        entry = read_scores(document).of(submission)
        outcome = Outcome(len(entry.accepted), len(entry.buckets), entry.amount, entry.fault)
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
        """Claim what the campaign gives this account; the wei that were paid."""
        tallied = self._history.find("Tallied", jobId=self._campaign)
        if not tallied:
            return 0
        cid = evidence_of(self._history, tallied[-1])
        return await claim_job(self._client, self._host.ipfs, self._campaign, cid)

    def _remember(self, prepared: Prepared, cid: str) -> bytes:
        key = self._key(prepared)
        known = self._secrets.get(key)
        if known is None:
            known = {"salt": SecretStore.new_salt(), "cid": cid, "items_root": prepared.items_root}
            self._secrets.put(key, known)
        salt = known["salt"]
        assert isinstance(salt, bytes)
        return salt

    def _key(self, prepared: Prepared) -> str:
        return f"job-{self._campaign}-{prepared.items_root.hex()[:16]}"

    async def _commitment(self, prepared: Prepared, cid: str, salt: bytes) -> bytes:
        client = self._client
        revealed = self._revealed(prepared, cid)
        return await asyncio.to_thread(
            client.submissions.commitment_of, self._campaign, client.address, *revealed, salt
        )

    async def _committed(self, commitment: bytes) -> int | None:
        """The number of the submission that the chain has under this commitment."""
        await asyncio.to_thread(self._history.refresh)
        mine = self._history.find("Committed", "SubmissionRegistry", jobId=self._campaign, commitment=commitment)
        return int(mine[0].args["submissionId"]) if mine else None

    async def _commit(self, prepared: Prepared, cid: str, salt: bytes) -> int:
        commitment = await self._commitment(prepared, cid, salt)
        if (submission := await self._committed(commitment)) is not None:
            await self._require_revealable(submission)
            fields = {"submission": submission, "cid": cid, "items": prepared.item_count}
            self._report("resumed", f"submission {submission} goes on where it stopped", fields)
            return submission
        submission = await asyncio.to_thread(commit_submission, self._client, self._campaign, commitment)
        text = f"submission {submission} committed: {prepared.item_count} items"
        self._report("committed", text, {"submission": submission, "cid": cid, "items": prepared.item_count})
        return submission

    async def _reveal(self, submission: int, prepared: Prepared, cid: str, salt: bytes) -> None:
        client = self._client
        if self._is_revealed(submission):
            return
        campaign = await asyncio.to_thread(client.submissions.campaign, self._campaign)
        again = f"run the same command again before {moment(campaign.reveal_end)}, or {_loss(campaign)}"
        due = {
            "submission": submission,
            "reveal_from_at": campaign.commit_end,
            "reveal_until_at": campaign.reveal_end,
            "bond_wei": campaign.terms.bond,
        }
        text = f"it is revealed at {moment(campaign.commit_end)}: keep this running; if it stops, {again}"
        self._report("reveal_due", text, due)
        revealed = self._revealed(prepared, cid)
        try:
            await self._chain_time(campaign.commit_end)
            await self._require_revealable(submission)
            await asyncio.to_thread(client.submissions.reveal, submission, *revealed, salt, key=f"reveal-{submission}")
        except asyncio.CancelledError:
            self._report("interrupted", f"to reveal submission {submission}, {again}", due)
            raise
        self._report("revealed", f"submission {submission} revealed as {cid}", {"submission": submission, "cid": cid})

    def _is_revealed(self, submission: int) -> bool:
        return bool(self._history.find("Revealed", "SubmissionRegistry", submissionId=submission))

    async def _require_revealable(self, submission: int) -> None:
        """Raises NotRevealedError, unless the submission is revealed or can be."""
        if self._is_revealed(submission):
            return
        if self._history.find("Revoked", "SubmissionRegistry", submissionId=submission):
            raise NotRevealedError(f"submission {submission} was taken back")
        campaign = await asyncio.to_thread(self._client.submissions.campaign, self._campaign)
        if await asyncio.to_thread(chain_time, self._client.rpc) >= campaign.reveal_end:
            ended = f"the time to reveal submission {submission} ended at {moment(campaign.reveal_end)}"
            raise NotRevealedError(f"{ended}: {_loss(campaign)}")

    @staticmethod
    def _revealed(prepared: Prepared, cid: str) -> tuple[bytes, int, str, bytes, bytes]:
        return (prepared.items_root, prepared.item_count, cid, prepared.licence_hash, prepared.consent_hash)

    def _final(self, history: EventStore) -> list[Event]:
        job = self._campaign
        return history.find("Tallied", jobId=job) + history.find("Failed", "QualityRounds", jobId=job)

    async def _patience(self) -> float:
        terms = (await asyncio.to_thread(self._client.submissions.campaign, self._campaign)).terms
        windows = terms.reveal_seconds + terms.score_commit_seconds + terms.score_reveal_seconds
        return float(terms.commit_seconds + windows) + GRACE_SECONDS

    async def _chain_time(self, timestamp: int) -> None:
        remaining = timestamp - await asyncio.to_thread(chain_time, self._client.rpc)
        await wait_until(self._client.rpc, timestamp, max(0, remaining) + GRACE_SECONDS)


def _loss(campaign: Campaign) -> str:
    """What a submission costs that is not revealed in time."""
    bond = campaign.terms.bond
    return f"the bond of {format_hydra(bond)} is lost" if bond else "the data does not count"
