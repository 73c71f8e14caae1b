"""Data submissions signed by a browser wallet.

The local node stores the data, the salt and the reveal arguments; the browser receives only transactions and their
descriptions. The next action is derived from chain state, so a submission can resume after the page is closed.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.campaigns.keyring import KeyRing
from hydra_node.campaigns.submit import commitment_of, fetch_policy, prepare, seal
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import phase_of
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.dashboard.pages.data import accepts_data, scores_of
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.dashboard.snapshot import Snapshot
    from hydra_node.host import Host

_PREFIX = "browser-"


class UnknownSubmissionError(HydraError):
    """The submission is not stored on this node."""


@dataclass(frozen=True, slots=True)
class StoredSubmission:
    """The local record of a submission. `size` is the stored payload size in bytes."""

    campaign: int
    account: str
    file: str
    size: int
    cid: str
    items_root: bytes
    item_count: int
    licence: str
    licence_hash: bytes
    consent_hash: bytes
    sealed: int
    salt: bytes
    commitment: bytes
    notes: str = ""

    @property
    def key(self) -> str:
        """The submission's identifier in the secret store and in URLs."""
        return f"{_PREFIX}{self.campaign}-{self.account[2:10].lower()}-{self.items_root.hex()[:16]}"

    @property
    def revealed(self) -> tuple[bytes, int, str, bytes, bytes]:
        return (self.items_root, self.item_count, self.cid, self.licence_hash, self.consent_hash)


class Submissions:
    """Storage for browser wallet submissions. `ring` holds the keys of sealed ones."""

    def __init__(self, host: Host, client: ChainClient, ring: KeyRing) -> None:
        self._host = host
        self._client = client
        self._ring = ring

    @cached_property
    def _secrets(self) -> SecretStore:
        return SecretStore(self._host.directory / "secrets")

    async def add(self, campaign: int, account: str, path: Path, licence: str) -> StoredSubmission:
        """Validate and store a file with its reveal arguments. Adding the same file again returns the same record.

        Raises NoSuchCampaignError, SubmissionRejectedError, or a storage error if the file cannot be read.
        """
        client = self._client
        policy = await fetch_policy(client, self._host, client.history, campaign)
        prepared = await asyncio.to_thread(prepare, policy, path, licence)
        payload = prepared.payload
        if prepared.sealed:
            payload = await asyncio.to_thread(seal, prepared, campaign, self._ring)
        cid = str(await asyncio.to_thread(self._host.ipfs.add, payload))
        salt = SecretStore.new_salt()
        commitment = commitment_of(client, campaign, account, prepared.reveal_args(cid), salt)
        stored = StoredSubmission(
            campaign=campaign,
            account=account,
            file=path.name,
            size=len(payload),
            cid=cid,
            items_root=prepared.items_root,
            item_count=prepared.item_count,
            licence=licence,
            licence_hash=prepared.licence_hash,
            consent_hash=prepared.consent_hash,
            sealed=int(prepared.sealed),
            salt=salt,
            commitment=commitment,
            notes="; ".join(prepared.notes).replace(str(path), path.name),
        )
        return await asyncio.to_thread(self._save, stored)

    def _save(self, stored: StoredSubmission) -> StoredSubmission:
        if (known := self._secrets.get(stored.key)) is not None:
            return _from_record(known)
        self._secrets.put(stored.key, asdict(stored))
        return stored

    def get(self, key: str) -> StoredSubmission:
        """Look up a submission by key. Raises UnknownSubmissionError."""
        record = self._secrets.get(key) if key.startswith(_PREFIX) else None
        if record is None:
            raise UnknownSubmissionError("submission not found on this node", remedy="upload the file again")
        return _from_record(record)

    def for_account(self, account: str) -> list[StoredSubmission]:
        stored = [_from_record(record) for record in self._secrets.pending(_PREFIX).values()]
        return [each for each in stored if each.account == account]

    def page(self, snapshot: Snapshot) -> dict[str, Any]:
        """Return the page data for the connected wallet's submissions."""
        stored = self.for_account(snapshot.account) if snapshot.account else []
        return {
            "submissions": [_row(each, snapshot) for each in stored if each.campaign in snapshot.projection.campaigns]
        }


def _row(stored: StoredSubmission, snapshot: Snapshot) -> dict[str, Any]:
    return {
        "key": stored.key,
        "campaign": stored.campaign,
        "file": stored.file,
        "notes": stored.notes,
        "items": stored.item_count,
        "size": stored.size,
        "cid": stored.cid,
        "licence": stored.licence,
        **asdict(get_status(stored, snapshot)),
    }


def _from_record(record: dict[str, Any]) -> StoredSubmission:
    return StoredSubmission(**record)


@dataclass(frozen=True, slots=True)
class Status:
    """A submission's status text, the `action` available to its owner, and the next deadline in chain time."""

    words: str
    action: str = ""
    until: int | None = None
    number: int | None = None


def get_status(stored: StoredSubmission, snapshot: Snapshot) -> Status:
    """Derive a submission's status from chain state."""
    # Anyone can copy a commitment, so the contributor is part of the query.
    query: dict[str, Any] = {"jobId": stored.campaign, "contributor": stored.account, "commitment": stored.commitment}
    committed = snapshot.history.find("Committed", "SubmissionRegistry", **query)
    if not committed:
        if accepts_data(snapshot, stored.campaign):
            end = snapshot.projection.campaigns[stored.campaign].commit_end
            return Status("stored locally, not submitted yet", "submit", end)
        return Status("not submitted: the campaign is not accepting data")
    number = int(committed[0].args["submissionId"])
    state = snapshot.projection.submissions[number].state
    if state is SubmissionState.COMMITTED:
        return _committed(stored, snapshot, number)
    if state is SubmissionState.REVEALED:
        status = _scored(stored, snapshot, number)
        if not status.action and _bond_is_returnable(snapshot, number):
            return Status(f"{status.words}; the bond can be withdrawn", "withdraw", number=number)
        return status
    return Status("revoked", number=number)


def _bond_is_returnable(snapshot: Snapshot, number: int) -> bool:
    submission = snapshot.projection.submissions[number]
    job, result = snapshot.projection.jobs[submission.job_id], snapshot.projection.rewards.get(submission.job_id)
    word, bit = divmod(number % 2**32 - 1, 256)
    unavailable = result is not None and word < len(result.penalties) and result.penalties[word] >> bit & 1
    held = submission.bond_returned is None and snapshot.projection.campaigns[submission.job_id].terms.bond
    return bool(job.ended_at and held and submission.payer == submission.contributor and not unavailable)


def _committed(stored: StoredSubmission, snapshot: Snapshot, number: int) -> Status:
    campaign = snapshot.projection.campaigns[stored.campaign]
    if snapshot.now < campaign.commit_end:
        return Status("submitted; come back to reveal it", "", campaign.commit_end, number)
    if snapshot.now < campaign.reveal_end:
        return Status("reveal it now or forfeit the bond", "reveal", campaign.reveal_end, number)
    return Status("not revealed in time", number=number)


def _scored(stored: StoredSubmission, snapshot: Snapshot, number: int) -> Status:
    if stored.campaign not in snapshot.projection.rewards:
        phase = phase_of(snapshot.history, snapshot.projection, snapshot.now, stored.campaign)
        return Status(f"revealed; campaign status: {phase.label}", "", phase.until, number)
    scores = scores_of(snapshot, stored.campaign)
    entry = next((each for each in scores.submissions if each.id == number), None) if scores else None
    if scores is None or entry is None:
        return Status("scored; fetching the report", number=number)
    why = scores.explain(entry)
    result = f"{len(entry.accepted)} of {stored.item_count} items accepted" + (f" ({why})" if why else "")
    claimed = snapshot.projection.claimed.get((stored.campaign, stored.account), 0)
    tree = snapshot.rewards(stored.campaign)
    reward = tree.reward_of(stored.account) if tree else None
    if reward is None:
        return Status(result, number=number)
    if claimed >= reward.cumulative:
        return Status(f"{result}; paid", number=number)
    return Status(f"{result}; ready to claim", "claim", number=number)
