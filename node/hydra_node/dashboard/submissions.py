"""Submissions whose transactions a browser wallet signs.

This machine's node keeps the data, the salt and all that the reveal needs; the browser only ever gets a transaction
and what it does in words. What is on chain decides which one is next, so a page that was closed goes on where it was.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.campaigns.keyring import KeyRing
from hydra_node.campaigns.submit import fetch_policy, prepare, seal
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import RoundState, SubmissionState
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.dashboard.pages.data import scores_of
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.dashboard.snapshot import Snapshot
    from hydra_node.host import Host

_PREFIX = "browser-"


class UnknownSubmissionError(HydraError):
    """A submission that this node does not keep."""


@dataclass(frozen=True, slots=True)
class Kept:
    """What the node keeps of one submission; `size` is that of the stored payload, bytes."""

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

    @property
    def key(self) -> str:
        """Its name in the store of secrets, and in the browser."""
        return f"{_PREFIX}{self.campaign}-{self.account[2:10].lower()}-{self.items_root.hex()[:16]}"

    @property
    def revealed(self) -> tuple[bytes, int, str, bytes, bytes]:
        return (self.items_root, self.item_count, self.cid, self.licence_hash, self.consent_hash)


class Submissions:
    """The submissions of this node's browser wallets; `ring` holds the keys to sealed ones."""

    def __init__(self, host: Host, client: ChainClient, ring: KeyRing) -> None:
        self._host = host
        self._client = client
        self._ring = ring

    @cached_property
    def _secrets(self) -> SecretStore:
        return SecretStore(self._host.directory / "secrets")

    async def add(self, campaign: int, account: str, path: Path, licence: str) -> Kept:
        """Read, check and store a file, and remember how to reveal it. The same file again is the same submission.

        Raises NoSuchCampaignError, SubmissionRejectedError and storage's errors for files that cannot be read.
        """
        client = self._client
        policy = await fetch_policy(client, self._host, client.history, campaign)
        prepared = await asyncio.to_thread(prepare, policy, path, licence)
        payload = prepared.payload
        if prepared.sealed:
            payload = await asyncio.to_thread(seal, prepared, campaign, self._ring)
        cid = str(await asyncio.to_thread(self._host.ipfs.add, payload))
        salt = SecretStore.new_salt()
        revealed = (prepared.items_root, prepared.item_count, cid, prepared.licence_hash, prepared.consent_hash)
        commitment = await asyncio.to_thread(client.submissions.commitment_of, campaign, account, *revealed, salt)
        kept = Kept(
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
        )
        return await asyncio.to_thread(self._keep, kept)

    def _keep(self, kept: Kept) -> Kept:
        if (known := self._secrets.get(kept.key)) is not None:
            return _of(known)
        self._secrets.put(kept.key, asdict(kept))
        return kept

    def get(self, key: str) -> Kept:
        """Raises UnknownSubmissionError."""
        record = self._secrets.get(key) if key.startswith(_PREFIX) else None
        if record is None:
            raise UnknownSubmissionError("this node keeps no such submission", remedy="choose the file again")
        return _of(record)

    def of(self, account: str) -> list[Kept]:
        """The submissions of an account."""
        kept = [_of(record) for record in self._secrets.pending(_PREFIX).values()]
        return [each for each in kept if each.account == account]

    def page(self, seen: Snapshot) -> dict[str, Any]:
        """What the browser shows of the connected wallet's submissions."""
        kept = self.of(seen.account) if seen.account else []
        return {"submissions": [_row(each, seen) for each in kept if each.campaign in seen.books.campaigns]}


def _row(kept: Kept, seen: Snapshot) -> dict[str, Any]:
    return {
        "key": kept.key,
        "campaign": kept.campaign,
        "file": kept.file,
        "items": kept.item_count,
        "size": kept.size,
        "cid": kept.cid,
        "licence": kept.licence,
        **asdict(standing(kept, seen)),
    }


def _of(record: dict[str, Any]) -> Kept:
    return Kept(**record)


@dataclass(frozen=True, slots=True)
class Standing:
    """Where a submission stands, in words; `action` is what its owner can do now, `until` chain time."""

    words: str
    action: str = ""
    until: int | None = None
    number: int | None = None


def standing(kept: Kept, seen: Snapshot) -> Standing:
    """Read from the chain alone."""
    committed = seen.history.find("Committed", "SubmissionRegistry", commitment=kept.commitment)
    if not committed:
        end = seen.books.campaigns[kept.campaign].commit_end
        if seen.now < end:
            return Standing("kept by your node, not submitted yet", "submit", end)
        return Standing("not submitted: the campaign takes no more data")
    number = int(committed[0].args["submissionId"])
    state = seen.books.submissions[number].state
    if state is SubmissionState.COMMITTED:
        return _committed(kept, seen, number)
    if state is SubmissionState.REVEALED:
        return _scored(kept, seen, number)
    return Standing("taken back" if state is SubmissionState.REVOKED else "not revealed in time", number=number)


def _committed(kept: Kept, seen: Snapshot, number: int) -> Standing:
    campaign = seen.books.campaigns[kept.campaign]
    if seen.now < campaign.commit_end:
        return Standing("submitted; come back to reveal it", "", campaign.commit_end, number)
    if seen.now < campaign.reveal_end:
        return Standing("reveal it now, or the bond is lost", "reveal", campaign.reveal_end, number)
    return Standing("not revealed in time", number=number)


def _scored(kept: Kept, seen: Snapshot, number: int) -> Standing:
    rounds = [each for each in seen.books.rounds.values() if each.job_id == kept.campaign]
    if not rounds or rounds[-1].state is not RoundState.TALLIED:
        failed = bool(seen.history.find("Failed", "QualityRounds", jobId=kept.campaign))
        return Standing("the validators did not agree" if failed else "revealed; validators score it", number=number)
    scores = scores_of(seen, kept.campaign)
    entry = next((each for each in scores.submissions if each.id == number), None) if scores else None
    if scores is None or entry is None:
        return Standing("scored; the report is not here yet", number=number)
    why = scores.why(entry)
    result = f"{len(entry.accepted)} of {kept.item_count} items accepted" + (f" ({why})" if why else "")
    claimed = seen.books.claimed.get((kept.campaign, kept.account), 0)
    tree = seen.rewards(kept.campaign)
    reward = tree.reward_of(kept.account) if tree else None
    if reward is None:
        return Standing(result, number=number)
    if claimed >= reward.cumulative:
        return Standing(f"{result}; paid", number=number)
    active = seen.books.rewards[kept.campaign].active_at
    if seen.now < active:
        return Standing(f"{result}; the reward can be claimed soon", "", active, number)
    return Standing(f"{result}; the reward is yours", "claim", number=number)
