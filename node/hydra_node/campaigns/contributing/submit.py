"""Deliver prepared data to a campaign and claim its pay, with a commit-reveal scheme. Start at `Submitter.contribute`.

`campaigns.stages` explains the scheme, and decides each next step. This module takes those steps with the contributor's
own wallet, and serves the data until validators hold it.

Every step follows from the chain and from a `CommitmentOpening`, so rerunning an interrupted submission resumes it. The
salt is derived from the wallet and the data, so that also works on another machine.
"""

import asyncio
import hashlib
import logging
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from eth_abi.abi import encode
from eth_utils.crypto import keccak

from hydra_node.campaigns.contributing.admission import Admission, find_admission
from hydra_node.campaigns.stages import NextStep, Stage, progress, progress_of, read_facts
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Job, Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, judgments, merkle
from hydra_node.errors import HydraError
from hydra_node.escrow.committee import wait_for_committee
from hydra_node.escrow.documents import fetch_policy
from hydra_node.events import Listener, Notice, Scored, TokensMoved, Topic
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background, race
from hydra_node.protocol.campaigns.budget_queue import expire_overdue, intake_of, reveal_deadline
from hydra_node.protocol.campaigns.custody import wait_until_held
from hydra_node.protocol.campaigns.documents import campaign_terms, download_scores
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import InvalidScoresError
from hydra_node.protocol.claims import claim_job, final_result, settle_bonds
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.secrecy import seal_payload
from hydra_node.session.operation import report_if_canceled
from hydra_node.system.terminal import pluralize

log = logging.getLogger(__name__)


RevealArgs = tuple[bytes, int, str]
"""What a contributor discloses on chain about its data: the items' Merkle root, their number, and the payload's CID."""


@dataclass(frozen=True, slots=True)
class PreparedSubmission:
    """A contributor's items, checked and packed so that `Submitter.contribute` can submit them. See `prepare_items`.

    Attributes:
        payload: All items, packed into one file.
        items_root: The Merkle root of the items' hashes.
        item_count: The number of items.
        admission: The conditions to which the contributor has agreed. None accepts those that apply when it commits.
        only_resume: Whether the contributor has agreed only to continue an earlier submission, and to pay for no new
            one.
        is_secret: Whether only validators may get the items while the campaign is open; see `secrecy`.
    """

    payload: bytes
    items_root: bytes
    item_count: int
    admission: Admission | None = None
    only_resume: bool = False
    is_secret: bool = False

    def reveal_args(self, cid: str) -> RevealArgs:
        """Return the values that a contributor discloses on chain after it has announced a submission by its hash.

        They are the Merkle root of the items, the number of items, and `cid`, the CID of the file that holds the items.
        """
        return (self.items_root, self.item_count, cid)


@dataclass(frozen=True, slots=True)
class CommitmentOpening:
    """The secret values behind the hash with which a submission is announced on chain, together with that `commitment`.

    They are saved to disk before the hash is sent, so that a background node can reveal them if the command dies.
    """

    items_root: bytes
    item_count: int
    cid: str
    salt: bytes
    commitment: bytes

    def reveal(self, client: ChainClient, submission: int) -> None:
        """Send the transaction that discloses these values for a submission. Blocking, and safe to repeat."""
        revealed = (self.items_root, self.item_count, self.cid)
        client.submissions.reveal(submission, *revealed, self.salt, key=f"reveal-{submission}-{self.commitment.hex()}")


def prepare_items(policy: CampaignPolicy, found: Sequence[items.Item], name: str) -> PreparedSubmission:
    """Check items against a campaign's policy, and pack and hash them for submission. Errors call the data `name`.

    Raises:
        HydraError: There are more items than one submission may have.
        MalformedSubmissionError: An item does not fit the campaign's columns.
    """
    if len(found) > policy.max_items:
        raise HydraError(f"{name} has {len(found)} items", expected=f"at most {policy.max_items}")
    items.check(policy.columns, found)
    hashes = [items.item_hash(item) for item in found]
    is_secret = judgments.are_sealed(policy.columns)
    return PreparedSubmission(items.pack(found), merkle.root(hashes), len(found), is_secret=is_secret)


def new_opening(
    client: ChainClient, campaign: int, contributor: str, revealed: RevealArgs, salt: bytes
) -> CommitmentOpening:
    """Compute the salted hash that would announce a submission, and return it with its inputs. Nothing is sent."""
    return CommitmentOpening(*revealed, salt, commitment_of(client, campaign, contributor, revealed, salt))


def commitment_of(client: ChainClient, campaign: int, contributor: str, revealed: RevealArgs, salt: bytes) -> bytes:
    """Return the salted hash with which a contributor announces a submission on chain without disclosing its data.

    This repeats `SubmissionRegistry.commitmentOf` locally, since calling it would show the CID to the RPC provider.
    """
    root, count, cid = revealed
    content = keccak(encode(["bytes32", "uint32", "bytes32"], [root, count, keccak(text=cid)]))
    values = [client.deployment.chain_id, client.submissions.address, campaign, contributor, content, salt]
    return keccak(encode(["uint256", "address", "uint256", "address", "bytes32", "bytes32"], values))


REPAIR_INTERVAL = 0.5
EXPLAIN_WAIT_AFTER = 30.0  # seconds
_OFFLINE_HINT = (
    "your submission is lost unless validators can fetch its data; "
    "to serve it, run: hydra-node volunteer start --no-train"
)
_WAITING_HINT = (
    "too few validators have fetched your data so far; they may be offline or busy, so tell whoever runs them. "
    "This waits until they have it or the campaign ends. To wait in the background instead, "
    "press Ctrl-C and run: hydra-node volunteer start --no-train"
)


class NotRevealedError(HydraError):
    """A submission cannot be completed, because it was withdrawn, or its data was not disclosed on chain in time."""


class Submitter:
    """Takes a wallet's submissions to one campaign through all their stages, from the first transaction to the pay.

    Args:
        host: The running peer-to-peer node that serves the data to validators.
        client: The chain client with the contributor's wallet.
        secrets: Durable storage for the `CommitmentOpening` of each submission.
        campaign: The campaign's ID.
        report: Receives the events.
    """

    def __init__(self, host: Host, client: ChainClient, secrets: SecretStore, campaign: int, report: Listener) -> None:
        self._host = host
        self._client = client
        self._secrets = secrets
        self._campaign = campaign
        self._report = report
        self._find = client.history.find
        self._served: dict[Cid, bytes] = {}

    async def contribute(self, prepared: PreparedSubmission, *, wait: bool = True) -> int:
        """Announce items on chain, deliver them to validators, wait for their score, and claim the pay.

        If the same items were submitted before, this resumes that submission, and pays nothing again.

        Args:
            prepared: The result of `prepare_items`.
            wait: If False, return as soon as a quorum of validators holds the data.

        Returns:
            The submission's ID.

        Raises:
            JobEndedError: No validators accepted the campaign.
            NotRevealedError: The submission was withdrawn, or not revealed in time.
        """
        commit, opening = await self._store_and_commit(prepared)
        submission = await self._reveal(commit, opening) if await self._needs_reveal(commit) else commit.submission_id
        if wait:
            await self._collect(submission)
        else:
            await self._serve(submission)
        return submission

    async def resume(self, submission: int) -> Scored:
        """Continue this wallet's submission with the given ID until it is paid, and return its score.

        Raises:
            NotRevealedError: The data can no longer be revealed, or only by the machine that has submitted it.
        """
        await asyncio.to_thread(self._client.history.refresh)
        (commit,) = self._find(events.Committed, submission_id=submission)
        if await self._needs_reveal(commit) or commit.contributor != self._client.address:
            stored = await asyncio.to_thread(_stored_openings, self._secrets, f"job-{self._campaign}-")
            opening = next((each for each in stored if each.commitment == commit.commitment), None)
            if opening is None:
                raise NotRevealedError(
                    f"submission {submission} was not made from {self._host.directory}",
                    remedy="submit the same data again, which resumes it at no further cost",
                )
            submission = await self._reveal(commit, opening)
        return await self._collect(submission)

    async def _store_and_commit(self, prepared: PreparedSubmission) -> tuple[events.Committed, CommitmentOpening]:
        await wait_for_committee(self._client, self._campaign, self._report)
        # Everything that the reveal needs is on disk before the bond is at stake.
        opening = await asyncio.to_thread(self._derive_opening, prepared)
        if prepared.only_resume and self._commit_event(opening) is None:
            raise NotRevealedError(
                "the submission has just lost its place", remedy="submit the data again, to see the current terms"
            )
        if prepared.is_secret:
            await asyncio.to_thread(seal_payload, self._host, self._client, self._campaign, Cid.parse(opening.cid))
        cid = await asyncio.to_thread(self._host.ipfs.add, prepared.payload)
        self._served[cid] = prepared.payload
        await asyncio.to_thread(self._secrets.put, self._name(opening), asdict(opening))
        return await self._commit(opening, prepared.admission), opening

    async def _collect(self, submission: int) -> Scored:
        outcome = await self.outcome(submission)
        if outcome.amount_wei:
            paid = await claim_job(self._client, self._host.ipfs, self._campaign)
            text = f"{self._client.currency.format(paid)} claimed" if paid else "already claimed"
            self._report(TokensMoved(text, Topic.CLAIMED, paid, job=self._campaign))
        return outcome

    async def policy(self) -> CampaignPolicy:
        """Download the policy that says what the campaign collects. See `fetch_policy` for the errors."""
        return await fetch_policy(self._client, self._host, self._campaign)

    async def is_committed(self, prepared: PreparedSubmission) -> bool:
        """Return whether this wallet has already announced these items on chain. `contribute` then only resumes."""
        opening = await asyncio.to_thread(self._derive_opening, prepared)
        return self._commit_event(opening) is not None

    async def outcome(self, submission: int) -> Scored:
        """Serve a submission's data, wait for the campaign's end, collect the deposit, and return the score."""
        await self._serve(submission)
        await race(self._follow_round(submission), repair_content(self._host, self._served))
        await self._settle_bond(submission)
        outcome = await self._read(submission, final_result(self._client.history, self._campaign))
        self._report(outcome)
        return outcome

    # Commit and reveal

    def _derive_opening(self, prepared: PreparedSubmission) -> CommitmentOpening:
        """Compute a submission's commitment, with a salt that the same wallet and data always reproduce. Blocking."""
        client = self._client
        client.history.refresh()
        content = hashlib.sha256(prepared.payload).hexdigest()
        revealed = prepared.reveal_args(str(unixfs.cid_of(prepared.payload)))
        earlier_attempts = 0
        while True:
            attempt = f"{self._campaign}/{content}/{earlier_attempts}"
            salt = client.derive_secret(f"submission-salt/{attempt}")
            opening = new_opening(client, self._campaign, client.address, revealed, salt)
            committed = self._commit_event(opening)
            # A submission that was withdrawn or not revealed in time cannot be revived, so it gets the next salt.
            if committed is None or not progress_of(client.history, committed).stage.is_lost:
                return opening
            earlier_attempts += 1

    def _name(self, opening: CommitmentOpening) -> str:
        return f"job-{self._campaign}-{opening.commitment.hex()[:32]}"

    async def _commit(self, opening: CommitmentOpening, admission: Admission | None) -> events.Committed:
        client, campaign = self._client, self._campaign
        await asyncio.to_thread(client.history.refresh)
        earlier = self._commit_event(opening)
        topic = Topic.SUBMISSION_COMMITTED if earlier is None else Topic.RESUMED
        if earlier is None:
            await asyncio.to_thread(expire_overdue, client, campaign)
            admission = admission or find_admission(client.history, campaign, client.address)
            lot = admission.lot(opening.commitment, opening.item_count)
            await asyncio.to_thread(actions.commit_submission, client, campaign, lot)
        # An endpoint may serve a receipt before its logs.
        committed = await lifecycle.wait_for(client, campaign, lambda _: self._commit_event(opening), "the commitment")
        submission, fee = committed.submission_id, committed.fee
        count = pluralize(opening.item_count, "item")
        cost = client.about_money(f", fee {client.currency.format(fee)}")
        text = f"submission {submission} {topic}: {count}{cost}"
        details = {"cid": opening.cid, "items": opening.item_count, "fee_wei": fee}
        self._report(Notice(text, topic, submission=submission, details=details))
        return committed

    def _commit_event(self, opening: CommitmentOpening) -> events.Committed | None:
        """Return the event of this wallet's commitment. Another account may have posted the same hash."""
        commits = self._find(events.Committed, contributor=self._client.address, job_id=self._campaign)
        return next((each for each in commits if each.commitment == opening.commitment), None)

    async def _needs_reveal(self, commit: events.Committed) -> bool:
        """Return whether a submission has yet to be revealed. Raises NotRevealedError if it has lost its place."""
        facts = read_facts(self._client.history, self._campaign, commit)
        if not facts.is_revealed:  # the deadline may have passed since the last poll
            facts = replace(facts, now=await asyncio.to_thread(chain_time, self._client.rpc))
        stage = progress(facts).stage
        if stage is Stage.REVOKED:
            raise NotRevealedError(f"submission {commit.submission_id} was revoked")
        if stage is Stage.MISSED:
            ended = f"submission {commit.submission_id} had to be revealed before {format_timestamp(facts.deadline)}"
            raise NotRevealedError(f"{ended}: {self._describe_penalty()}", remedy="submit the data again")
        return stage is Stage.COMMITTED

    async def _wait_for_finality(self, opening: CommitmentOpening, deadline: int) -> events.Committed:
        """Wait until the commitment is final, and return its event. Until then, a reorg can renumber or drop it."""
        history = self._client.history

        def when_final(_job: Job) -> events.Committed | None:
            is_late, commit = history.now >= deadline, self._commit_event(opening)
            if is_late and commit is None:
                raise NotRevealedError("a reorg has undone the commitment", remedy="submit the data again")
            return commit if commit and progress_of(history, commit).step is not NextStep.AWAIT_FINALITY else None

        return await lifecycle.wait_for(self._client, self._campaign, when_final, "the commitment was final")

    async def _reveal(self, commit: events.Committed, opening: CommitmentOpening) -> int:
        """Reveal a submission once its commitment is final, and return its final ID."""
        submission, deadline = commit.submission_id, reveal_deadline(self._client.history, commit)
        again = f"rerun this command before {format_timestamp(deadline)}, or {self._describe_penalty()}"
        text = f"keep this running until validators hold the data; if it stops, {again}"
        self._report(Notice(text, Topic.REVEAL_DUE, submission=submission, details={"reveal_until_at": deadline}))
        text = f"to reveal submission {submission}, {again}"
        with report_if_canceled(self._report, Notice(text, Topic.INTERRUPTED, submission=submission)):
            commit = await self._wait_for_finality(opening, deadline)
            if await self._needs_reveal(commit):
                await asyncio.to_thread(self._send_reveal, commit, opening)
        text = f"submission {commit.submission_id} revealed as {opening.cid}"
        self._report(Notice(text, Topic.SUBMISSION_REVEALED, submission=commit.submission_id))
        return commit.submission_id

    def _send_reveal(self, commit: events.Committed, opening: CommitmentOpening) -> None:
        try:
            opening.reveal(self._client, commit.submission_id)
        except RevertedError:
            self._client.history.refresh()
            # The wallet's node may have been first.
            if not self._find(events.Revealed, submission_id=commit.submission_id, contributor=self._client.address):
                raise

    def _describe_penalty(self) -> str:
        bond = campaign_terms(self._client.history, self._campaign).bond
        loss = self._client.about_money(f"the bond of {self._client.currency.format(bond)} is lost")
        return loss if bond and loss else "the data will not be scored"

    # The validators' round

    async def _serve(self, submission: int) -> None:
        """Serve the data until a quorum of validators holds it, or until they have proposed a result without it."""

        async def explain_wait() -> None:
            # There is no timeout, because a contributor that gave up would lose its bond.
            await asyncio.sleep(EXPLAIN_WAIT_AFTER)
            self._report(Notice(_WAITING_HINT, Topic.DELAYED, submission=submission))

        async def until_held() -> None:
            find_peers = partial(committee_peers, self._client, self._campaign)
            async with in_background(explain_wait()):
                await wait_until_held(self._host, self._client, submission, find_peers)
            text = "the validators hold the data, so you may go offline; collect what you are owed later with: "
            self._report(Notice(text + self._client.command("claim"), Topic.REPLICATED, submission=submission))

        with report_if_canceled(self._report, Notice(_OFFLINE_HINT, Topic.INTERRUPTED, submission=submission)):
            await race(until_held(), self._until_result(submission), repair_content(self._host, self._served))

    async def _until_result(self, submission: int) -> Job:
        """Wait until a result is proposed or the campaign ends. Raises NotRevealedError if it will not be scored."""

        def when_decided(job: Job) -> Job | None:
            if self._find(events.Revoked, submission_id=submission, deferred=False):
                raise NotRevealedError(f"submission {submission} was revoked")
            return job if job.ended_at or self._find(events.ResultProposed, job_id=self._campaign) else None

        return await lifecycle.wait_for(self._client, self._campaign, when_decided, "its end")

    async def _follow_round(self, submission: int) -> None:
        """Wait for the campaign's end. On the way, report the proposed result while it can still be appealed."""
        job = await self._until_result(submission)
        if not job.ended_at:
            await self._report_proposal(submission, self._find(events.ResultProposed, job_id=self._campaign)[-1])
        await lifecycle.wait_for(self._client, self._campaign, lambda job: job.ended_at, "its end")

    async def _report_proposal(self, submission: int, proposed: events.ResultProposed) -> None:
        try:
            text = (await self._read(submission, proposed.result)).message
        except (StorageError, InvalidScoresError) as error:
            text = f"unreadable ({error})"
        command = self._client.command(f"campaign appeal {self._campaign}")
        remedy = f"to contest it before {format_timestamp(proposed.appeal_end)}, keep this running and run: {command}"
        message = f"provisional result: {text}; {remedy}"
        self._report(Notice(message, Topic.PROPOSED, submission=submission, details={"until_at": proposed.appeal_end}))

    async def _settle_bond(self, submission: int) -> None:
        await asyncio.to_thread(settle_bonds, self._client, submission_id=submission)
        await asyncio.to_thread(actions.collect, self._client)
        await asyncio.to_thread(self._client.history.refresh)
        burned = "burned: the data was revoked, or the validators could not fetch it"
        for event in self._find(events.BondSettled, submission_id=submission):
            fate = "returned" if event.returned else burned
            text = f"the bond of {self._client.currency.format(event.bond)} was {fate}"
            self._report(Notice(self._client.about_money(text), submission=submission))

    async def _read(self, submission: int, result: Result | None) -> Scored:
        """Return a submission's part of a result."""
        if result is None:
            reason = "the validators reached no result"
            return Scored(f"nothing is paid: {reason}", 0, 0, 0, reason, submission=submission)
        scores = await asyncio.to_thread(download_scores, self._host.ipfs, result.evidence_cid, timeout=None)
        entry = scores.of(submission)
        accepted, items = len(entry.accepted), len(entry.buckets)
        pay = entry.breakdown(campaign_terms(self._client.history, submission >> 32).price)
        message = "; ".join(filter(None, [scores.summarize(entry), pay.describe(self._client.currency)]))
        return Scored(message, accepted, items, entry.amount, entry.fault, submission=submission)


async def repair_content(host: Host, served: Mapping[Cid, bytes]) -> None:
    """Watch the node's block store until canceled, and add a file of `served` again whenever its blocks are damaged.

    `served` maps CIDs to contents. Until validators have fetched a submission, no peer could supply a lost block.
    """
    seen: tuple[int, ...] = ()
    while True:
        now = await asyncio.to_thread(host.store.changes)
        if now != seen:
            try:
                for root in await asyncio.to_thread(host.store.incomplete_pins):
                    if root in served:
                        await asyncio.to_thread(host.ipfs.add, served[root])
                seen = now
            except (StorageError, OSError) as error:
                log.warning("failed to repair the submitted data: %s", error)
        await asyncio.sleep(REPAIR_INTERVAL)


def reveal_due_submissions(host: Host, client: ChainClient, campaign: int, after: float = 0) -> None:
    """Disclose the data of those submissions to a campaign that this wallet has announced, but not yet revealed.

    A contributor loses its deposit unless it reveals in time. A background node therefore calls this, in case the
    command that announced a submission has died. Blocking.

    Args:
        host: The wallet's node, whose folder holds the secret values.
        client: The chain client with the wallet that has paid for the submissions.
        campaign: The campaign's ID.
        after: How old an announcement must be, as a fraction of the campaign's voting window. The delay gives the
            command that made the announcement time to reveal the data itself.
    """
    secrets = SecretStore(host.directory / "secrets")
    history = client.history
    window = lifecycle.job_state(history, campaign).window
    due = {
        each.commitment: each.submission_id
        for each in intake_of(history, campaign).unrevealed.values()
        if each.payer == client.address
        and each.timestamp + after * window <= history.now
        and progress_of(history, each).step is NextStep.REVEAL
    }
    if not due:
        return
    for opening in _stored_openings(secrets, f"job-{campaign}-"):
        if opening.commitment in due:
            opening.reveal(client, due[opening.commitment])
            history.refresh()  # or the next call would try again


def forget_submission(client: ChainClient, folder: Path, secrets: SecretStore, submission: int) -> None:
    """Withdraw one of the wallet's submissions on chain, and delete its data from the node's directory `folder`.

    This is safe to repeat, and safe while the node runs. `secrets` is the store that the `Submitter` was given.

    Raises:
        HydraError: The submission is not this wallet's.
        RevertedError: The contract refuses the withdrawal.
    """
    history = client.history
    history.refresh()
    commits = history.find(events.Committed, submission_id=submission, contributor=client.address)
    if not commits:
        raise HydraError(
            f"{client.address} does not own submission {submission}", remedy=f"see: {client.command('data status')}"
        )
    job = commits[0].job_id
    if client.submissions.submission(submission).state in (SubmissionState.COMMITTED, SubmissionState.REVEALED):
        client.submissions.revoke(submission)
    payloads = [Cid.parse(event.cid) for event in history.find(events.Revealed, submission_id=submission)]
    if not payloads:  # the CID was never revealed, so only the stored opening has it
        openings = _stored_openings(secrets, f"job-{job}-")
        payloads = [Cid.parse(each.cid) for each in openings if each.commitment == commits[0].commitment]
    for payload in payloads:
        BlockStore(folder / "store").discard(payload)


def _stored_openings(secrets: SecretStore, prefix: str) -> list[CommitmentOpening]:
    records: dict[str, dict[str, Any]] = secrets.pending(prefix)
    return [CommitmentOpening(**record) for record in records.values()]
