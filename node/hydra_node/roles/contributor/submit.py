"""The contributor workflow: commit, reveal, provide the data until it is scored, and claim the reward.

The salt is persisted before the commit transaction is sent, so rerunning an interrupted submission resumes it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from eth_abi.abi import encode
from eth_utils.crypto import keccak

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Job, Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time, format_timestamp, wait_until
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, sealing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.keyring import KeyRecord, KeyRing
from hydra_node.protocol.campaigns.keys import KeyExchange
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, MIN_ITEMS, CampaignPolicy
from hydra_node.protocol.campaigns.scores import InvalidScoresError, read_scores, submission_bit
from hydra_node.protocol.claims import claim_job, final_result, settle_bonds

if TYPE_CHECKING:
    from hydra_node.datasets.readers.table import Table

Reporter = Callable[[str, str, dict[str, Any]], None]
RevealArgs = tuple[bytes, int, str, bytes, bytes]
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

    def reveal_args(self, cid: str) -> RevealArgs:
        """Return the arguments of `reveal` between the submission ID and the salt."""
        return (self.items_root, self.item_count, cid, self.licence_hash, self.consent_hash)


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
    opened = history.find(events.JobOpened, job_id=campaign)
    if not opened or opened[0].kind != Kind.CAMPAIGN:
        raise NoSuchCampaignError(
            f"there is no campaign {campaign} on this chain", remedy="see: hydra-node campaign list"
        )
    cid = Cid.parse(opened[0].terms.spec_cid)
    data = await asyncio.to_thread(host.ipfs.cat, cid, MAX_POLICY_BYTES)
    policy = CampaignPolicy.from_bytes(data, digest=opened[0].terms.spec_hash)
    # A submission above the limit on chain could be committed but not revealed, which burns its bond.
    limit = history.find(events.CampaignOpened, job_id=campaign)[0].terms.max_items
    return policy.model_copy(update={"max_items": min(policy.max_items, limit)})


async def wait_for_committee(client: ChainClient, job_id: int, report: Reporter) -> None:
    """Wait until validators have accepted a job. Raises JobEndedError with their reasons."""
    if not (job := await asyncio.to_thread(client.escrow.job, job_id)).started_at and not job.ended_at:
        text = f"waiting for validators to accept, until {format_timestamp(job.form_by)} at the latest"
        report("waiting_for_committee", text, {"job": job_id, "until_at": job.form_by})
    await lifecycle.wait_for(client, job_id, lambda job: job.started_at, "it started")


def commitment_of(client: ChainClient, campaign: int, contributor: str, revealed: RevealArgs, salt: bytes) -> bytes:
    """Compute `SubmissionRegistry.commitmentOf` locally, since a call would disclose the CID to the RPC provider."""
    root, count, cid, *hashes = revealed
    content = keccak(encode(["bytes32", "uint32", *["bytes32"] * 3], [root, count, keccak(text=cid), *hashes]))
    values = [client.deployment.chain_id, client.submissions.address, campaign, contributor, content, salt]
    return keccak(encode(["uint256", "address", "uint256", "address", "bytes32", "bytes32"], values))


def commit_authorization(client: ChainClient, campaign: int, contributor: str, commitment: bytes) -> dict[str, Any]:
    """Return the JSON-compatible EIP-712 message with which a contributor lets anyone commit for it. Blocking."""
    registry = client.submissions
    domain = [
        ("name", "string", "Hydra submissions"),
        ("version", "string", "1"),
        ("chainId", "uint256", client.deployment.chain_id),
        ("verifyingContract", "address", registry.address),
    ]
    message = [
        ("jobId", "uint256", campaign),
        ("contributor", "address", contributor),
        ("commitment", "bytes32", "0x" + commitment.hex()),
        ("nonce", "uint256", registry.nonces(contributor)),
        ("deadline", "uint256", registry.deadlines(campaign).commit_end),
    ]
    structs = {"EIP712Domain": domain, "Commit": message}
    return {
        "types": {key: [{"name": name, "type": kind} for name, kind, _ in fields] for key, fields in structs.items()},
        "primaryType": "Commit",
        "domain": {name: value for name, _, value in domain},
        "message": {name: value for name, _, value in message},
    }


def reveal_due(client: ChainClient, secrets: SecretStore, campaign: int) -> None:
    """Reveal the stored commitments that this account paid for, if the reveal window is open. Blocking."""
    history = client.history
    closed = {each.submission_id for each in history.find(events.Revealed)}
    closed |= {each.submission_id for each in history.find(events.Revoked)}
    commits = history.find(events.Committed, job_id=campaign, payer=client.address)
    waiting: dict[object, int] = {
        each.commitment: each.submission_id for each in commits if each.submission_id not in closed
    }
    if not waiting:
        return
    start, end = client.submissions.deadlines(campaign)
    if start <= chain_time(client.rpc) < end:
        for record in secrets.pending(f"job-{campaign}-").values():
            if number := waiting.get(record.get("commitment")):
                values: list[Any] = [record[name] for name in ("root", "count", "cid", "licence", "consent", "salt")]
                root, count, cid, licence, consent, salt = values
                client.submissions.reveal(number, root, count, cid, licence, consent, salt, key=f"reveal-{number}")


def prepare(policy: CampaignPolicy, path: Path, licence: str) -> PreparedSubmission:
    """Read and pack a file, folder or archive. Raises SubmissionRejectedError or InvalidDataError."""
    from hydra_node.datasets.readers.table import open_table

    notes: list[str] = []
    with open_table(path, ReadOptions(), notes.append) as table:
        return replace(prepare_table(policy, table, licence), notes=tuple(notes))


def prepare_table(policy: CampaignPolicy, table: Table, licence: str) -> PreparedSubmission:
    """Pack the rows of a table as the campaign's items. Raises SubmissionRejectedError or InvalidDataError."""
    from hydra_node.protocol.campaigns.reading import to_items

    return prepare_items(policy, to_items(table, policy.item_schema), licence, table.name)


def prepare_items(policy: CampaignPolicy, found: Sequence[items.Item], licence: str, name: str) -> PreparedSubmission:
    """Pack items, which errors call `name`. Raises SubmissionRejectedError or MalformedSubmissionError."""
    if licence not in policy.licences:
        raise SubmissionRejectedError(
            f"the campaign does not accept the license {licence!r}", expected=f"one of {', '.join(policy.licences)}"
        )
    schema = items.Schema.of(policy.item_schema)
    if len(found) > policy.max_items:
        raise SubmissionRejectedError(f"{name} has {len(found)} items", expected=f"at most {policy.max_items}")
    if len(found) < MIN_ITEMS:
        raise SubmissionRejectedError(
            f"{name} has {len(found)} items, too few to earn a reward",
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
    """A client that submits data to a campaign using commit-reveal.

    Args:
        host: Running node that provides the data to validators.
        client: Chain client with the wallet that pays.
        secrets: Durable store for the commitment salt.
        campaign: Campaign ID.
        report: Progress callback, called with the event name, a message and the event's fields.
        keys: The host's key exchange, if it already has one.
    """

    def __init__(
        self,
        host: Host,
        client: ChainClient,
        secrets: SecretStore,
        campaign: int,
        report: Reporter,
        *,
        keys: KeyExchange | None = None,
    ) -> None:
        self._host = host
        self._client = client
        self._secrets = secrets
        self._campaign = campaign
        self._report = report
        self._keys = keys
        self._history = client.history
        self._served: dict[Cid, bytes] = {}

    async def policy(self) -> CampaignPolicy:
        """Fetch the campaign policy and verify it against its on-chain hash."""
        return await fetch_policy(self._client, self._host, self._history, self._campaign)

    async def is_committed(self, prepared: PreparedSubmission) -> bool:
        """Return whether `prepared` is already committed, in which case `submit` resumes without a second bond."""
        known = await asyncio.to_thread(self._secrets.get, self._key(prepared))
        return known is not None and await self._find_submission(known["commitment"]) is not None

    async def submit(self, prepared: PreparedSubmission) -> int:
        """Wait for the committee, commit, reveal when the commit window closes, and return the submission ID.

        Args:
            prepared: Result of `prepare`. If sealed, it is stored encrypted and the host starts serving key requests.

        Raises:
            JobEndedError: No committee accepted the campaign.
            NotRevealedError: The reveal window has closed or the submission was revoked.
        """
        cid, salt, commitment = await self._store(prepared)
        if (submission := await self._find_submission(commitment)) is None:
            kind = "committed"
            submission = await asyncio.to_thread(actions.commit_submission, self._client, self._campaign, commitment)
        else:
            kind = "resumed"
            await self._require_revealable(submission)
        fields = {"submission": submission, "cid": cid, "items": prepared.item_count}
        fee = await asyncio.to_thread(self._client.submissions.submission_fee, self._campaign, submission % 2**32)
        text = f"submission {submission} {kind}: {prepared.item_count} items, fee {self._client.currency.format(fee)}"
        self._report(kind, text, {**fields, "fee_wei": fee})
        if not self._history.find(events.Revealed, submission_id=submission):
            await self._reveal(submission, prepared, cid, salt)
        if not prepared.sealed:  # not before the reveal, when others could still commit to a copy
            await asyncio.to_thread(self._host.store.mark_public, Cid.parse(cid))
        return submission

    async def outcome(self, submission: int) -> SubmissionResult:
        """Provide the data until the campaign ends, settle the bond, and return the result of `submission`."""
        repair = asyncio.create_task(repair_content(self._host, self._served), name="repair submission")
        try:
            await self._follow_round(submission)
        finally:
            repair.cancel()
            await asyncio.wait([repair])
        await asyncio.to_thread(settle_bonds, self._client, submission_id=submission)
        await asyncio.to_thread(actions.collect, self._client)
        await asyncio.to_thread(self._history.refresh)
        for event in self._history.find(events.BondSettled, submission_id=submission):
            bond, returned = event.bond, event.returned
            fate = "returned" if returned else "burned: the data was revoked, or the validators could not fetch it"
            fields = {"submission": submission, "bond_wei": bond, "returned": returned}
            self._report("bond_settled", f"the bond of {self._client.currency.format(bond)} was {fate}", fields)
        outcome, text = await self._read(submission, final_result(self._history, self._campaign))
        counts = {"accepted": outcome.accepted, "items": outcome.items, "amount_wei": outcome.amount}
        self._report("scored", text, {"submission": submission, "reason": outcome.reason, **counts})
        return outcome

    async def claim(self) -> int:
        """Claim the contributor's campaign reward and return the wei paid to it."""
        return await claim_job(self._client, self._host.ipfs, self._campaign)

    async def _follow_round(self, submission: int) -> None:
        """Wait for the campaign's end, reporting when the data is replicated and when a result can be appealed."""

        async def until(probe: Callable[[], object]) -> Job:
            return await lifecycle.wait_for(
                self._client, self._campaign, lambda job: job if job.ended_at or probe() else None, "its end"
            )

        proposals = partial(self._history.find, events.ResultProposed, job_id=self._campaign)
        if not (await until(lambda: proposals() or self._is_held(submission))).ended_at and self._is_held(submission):
            text = "the validators hold the data, so you may go offline; collect the bond and reward later with: "
            text += self._client.command("claim")
            self._report("replicated", text, {"submission": submission})
        if not (await until(proposals)).ended_at:
            await self._report_proposal(submission, proposals()[-1])
        await until(lambda: False)

    def _is_held(self, submission: int) -> bool:
        """Return whether a quorum has reported that it holds the submission."""
        for opened in self._history.find(events.VoteOpened, job_id=self._campaign):
            reports = self._history.find(events.Reported, vote_id=opened.vote_id)
            holders = [each for each in reports if int.from_bytes(each.holdings, "little") & submission_bit(submission)]
            if sum(each.weight for each in holders) >= opened.vote.quorum:
                return True
        return False

    async def _report_proposal(self, submission: int, proposed: events.ResultProposed) -> None:
        try:
            _, text = await self._read(submission, proposed.result)
        except (StorageError, InvalidScoresError) as error:
            text = f"unreadable ({error})"
        end, command = proposed.appeal_end, self._client.command(f"campaign appeal {self._campaign}")
        remedy = f"to contest it before {format_timestamp(end)}, keep this running and run: {command}"
        self._report(
            "proposed", f"provisional result: {text}; {remedy}", {"submission": submission, "appeal_until_at": end}
        )

    async def _read(self, submission: int, result: Result | None) -> tuple[SubmissionResult, str]:
        """Return a submission's part of a result, and its description."""
        if result is None:
            reason = "the validators reached no result"
            return SubmissionResult(0, 0, 0, reason), f"nothing is paid: {reason}"
        scores = read_scores(await asyncio.to_thread(self._host.ipfs.get_node, Cid.parse(result.evidence_cid)))
        entry = scores.of(submission)
        outcome, why = (
            SubmissionResult(len(entry.accepted), len(entry.buckets), entry.amount, entry.fault),
            scores.explain(entry),
        )
        return outcome, f"{outcome.accepted} of {outcome.items} items accepted" + (f" ({why})" if why else "")

    async def _store(self, prepared: PreparedSubmission) -> tuple[str, bytes, bytes]:
        """Persist the payload and salt once the campaign has started, and return the CID, salt and commitment."""
        await wait_for_committee(self._client, self._campaign, self._report)
        payload = prepared.payload
        if prepared.sealed:
            self._keys = self._keys or KeyExchange(self._host, self._client)
            payload = await asyncio.to_thread(seal, prepared, self._campaign, self._keys.ring)
        cid = await asyncio.to_thread(self._host.ipfs.add, payload)
        self._served[cid] = payload
        known = await asyncio.to_thread(self._secrets.get, self._key(prepared))
        salt = known["salt"] if known else SecretStore.new_salt()
        assert isinstance(salt, bytes)
        commitment = commitment_of(
            self._client, self._campaign, self._client.address, prepared.reveal_args(str(cid)), salt
        )
        if not known:
            known = {"salt": salt, "cid": str(cid), "commitment": commitment}
            known |= {"root": prepared.items_root, "count": prepared.item_count}
            known |= {"licence": prepared.licence_hash, "consent": prepared.consent_hash}
            await asyncio.to_thread(self._secrets.put, self._key(prepared), known)
        return str(cid), salt, commitment

    def _key(self, prepared: PreparedSubmission) -> str:
        content = keccak(prepared.items_root + prepared.licence_hash + self._client.address.encode())
        return f"job-{self._campaign}-{content.hex()[:32]}"

    async def _find_submission(self, commitment: object) -> int | None:
        """Return the ID of the contributor's submission with this commitment. Others may have copied the commitment."""
        await asyncio.to_thread(self._history.refresh)
        commits = self._history.find(
            events.Committed, job_id=self._campaign, contributor=self._client.address, commitment=commitment
        )
        return commits[0].submission_id if commits else None

    async def _reveal(self, submission: int, prepared: PreparedSubmission, cid: str, salt: bytes) -> None:
        registry, rpc = self._client.submissions, self._client.rpc
        start, end = await asyncio.to_thread(registry.deadlines, self._campaign)
        penalty = _describe_penalty(self._bond, self._client.currency)
        again = f"rerun this command before {format_timestamp(end)}, or {penalty}"
        due = {"submission": submission, "reveal_from_at": start, "reveal_until_at": end, "bond_wei": self._bond}
        text = f"reveal scheduled for {format_timestamp(start)}: keep this running; if it stops, {again}"
        self._report("reveal_due", text, due)
        try:
            await wait_until(rpc, start, max(0, start - await asyncio.to_thread(chain_time, rpc)) + GRACE_SECONDS)
            await self._require_revealable(submission)
            await asyncio.to_thread(
                registry.reveal, submission, *prepared.reveal_args(cid), salt, key=f"reveal-{submission}"
            )
        except asyncio.CancelledError:
            self._report("interrupted", f"to reveal submission {submission}, {again}", due)
            raise
        self._report("revealed", f"submission {submission} revealed as {cid}", {"submission": submission, "cid": cid})

    async def _require_revealable(self, submission: int) -> None:
        """Raise NotRevealedError unless the submission is revealed or still can be."""
        if self._history.find(events.Revoked, submission_id=submission, deferred=False):
            raise NotRevealedError(f"submission {submission} was revoked")
        if self._history.find(events.Revealed, submission_id=submission):
            return
        end = lifecycle.job_state(self._history, self._campaign).work_end
        if await asyncio.to_thread(chain_time, self._client.rpc) >= end:
            ended = f"the reveal window for submission {submission} closed at {format_timestamp(end)}"
            raise NotRevealedError(f"{ended}: {_describe_penalty(self._bond, self._client.currency)}")

    @property
    def _bond(self) -> int:
        return int(self._history.find(events.CampaignOpened, job_id=self._campaign)[0].terms.bond)


def _describe_penalty(bond: int, currency: Currency) -> str:
    """Describe the penalty for missing the reveal deadline."""
    return f"the bond of {currency.format(bond)} is lost" if bond else "the data will not be scored"
