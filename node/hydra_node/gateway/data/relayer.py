"""Submit browsers' data to campaigns at the gateway's expense, even after the contributor has closed the page.

A submission takes several transactions: a commitment to its hash, the reveal of its CID, and the claim of its pay. Its
record is on disk before the contributor gets an answer, and never changes. `campaigns.stages` derives each next
step from the chain's events, and each is idempotent, so a crash loses nothing. The node's own background tasks get the
bonds back.

A long campaign leaves thousands of records that only wait for its end. Each poll of the chain therefore examines only
the *active* records: those that are not revealed yet, and a few of the others in rotation. The rotation eventually
notices what is rare or not urgent, such as a reorganization of the chain, a withdrawal that did not pass through this
gateway, or a cost that no longer counts against the budget.
"""

import asyncio
import contextlib
import logging
import secrets
import threading
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self

from hydra_node.campaigns.contributing.admission import revoke_authorization
from hydra_node.campaigns.contributing.submit import CommitmentOpening, new_opening, prepare_items
from hydra_node.campaigns.stages import NextStep, Stage, SubmissionProgress, progress, progress_of, read_facts
from hydra_node.chain.abi.reverts import RevertedError, TokenRefusedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, Lot
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.base import require_sender
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.enums import Kind, State
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards import NO_ROOT, RewardTree, claim
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_typed_data_signer
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway.data.delegation import require_accepted
from hydra_node.gateway.data.previews import Example, examples_of, prompts_of
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld import large_nodes, unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.protocol.access import has_private_reference
from hydra_node.protocol.campaigns.budget_queue import expire_overdue
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT, campaign_terms, download_policy, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompt_assignment import fetch_answer_counts
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.campaigns.scores import FULL_SCORE, Scores
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.secrecy import seal_payload
from hydra_node.protocol.terms import finality_seconds
from hydra_node.web.cache import DocumentCache

log = logging.getLogger(__name__)

DAY_SECONDS = 86_400
TICK_SECONDS = 1.0  # between looks at the submissions that browsers have queued
REVISITED_PER_TICK = 16
RETRY_SECONDS = 5.0
REFUSED_RETRY_SECONDS = 600
"""The seconds before retrying a transaction that the token contract has refused, as for an account on its blocklist."""
CLOSING_SECONDS = 30
"""The gateway stops taking uploads this many seconds before a campaign closes, since they might be mined too late."""
MAX_LABELS = 1000
COMMIT_GAS = 450_000
"""The gas limit of a commitment for a visitor, at `state_prices.BASE_PRICES`. No estimate can raise it.

A contributor can be a contract, whose signature check could otherwise burn a whole block's gas at the gateway's
expense.
"""
REVOKE_GAS = 200_000
"""The gas limit of a withdrawal for a visitor, which is capped like `COMMIT_GAS`."""


Steps = dict[str, Callable[[], None]]
"""Blocking actions that are due, such as reveals and claims, by name. Actions with the same name never overlap."""


def describe_result(history: EventStore, scores: Scores, commit: Committed) -> dict[str, Any]:
    """Describe as JSON the verdicts on a submission's items, and how its pay follows from the campaign's price."""
    entry = scores.of(commit.submission_id)
    names = dict(enumerate(scores.reasons))
    price = campaign_terms(history, commit.job_id).price
    amounts = {"amount": entry.amount, "price": price, **entry.breakdown(price)._asdict()}
    return {
        "fault": entry.fault,
        "scores": list(entry.buckets),
        "full_score": FULL_SCORE,
        "reasons": [names.get(reason, "") for reason in entry.reasons],
        **{f"{name}_wei": str(wei) for name, wei in amounts.items()},
    }


def records_folder(host: Host, client: ChainClient, kind: str) -> Path:
    """Return the folder for a gateway's records of one `kind`. Each deployment has its own, since IDs overlap."""
    return host.directory / kind / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"


@dataclass(frozen=True, slots=True)
class RelayedSubmission(CommitmentOpening):
    """The gateway's stored record of a browser's submission, with all that it needs to commit and reveal that.

    Attributes:
        id: A random secret, with which the browser asks for the submission's status.
        campaign: The campaign's ID.
        account: The contributor's address, which receives the pay.
        size: The bytes of the packed items.
        created_at: The chain time at which the gateway has accepted the submission.
        subnet: On a public gateway, the IP subnet whose share of the budget pays.
        invitation: The key of the campaign's invitation that the submission uses, or the zero address.
        min_unchecked: The fewest items that must be paid even if validators cannot judge them.
        redemption: The signature that gives the invitation to the contributor, if it needs one.
        max_fee: The most that the gateway pays as the submission's fee, in the token's smallest unit.
        gas: The wei of ether that the budget has set aside for its transactions.
        signature: The contributor's authorization of the commitment. It is empty if a host signs later.
        is_secret: 1 if only validators may get the items while the campaign is open. A `SecretStore` takes no bool.
    """

    id: str
    campaign: int
    account: str
    size: int
    created_at: int
    subnet: str = ""
    invitation: str = ZERO_ADDRESS
    min_unchecked: int = 0
    redemption: bytes = b""
    max_fee: int = 0
    gas: int = 0
    signature: bytes = b""
    is_secret: int = 0

    @property
    def lot(self) -> Lot:
        """The submission's hash, item count and invitation, as the `Lot` struct that the contract's `commitFor` takes.

        Its `min_guaranteed` is the whole item count, so the commitment fails unless the campaign can pay for every
        item.
        """
        return Lot(
            self.commitment, self.item_count, self.invitation, self.item_count, self.min_unchecked, self.redemption
        )


class Custodian(Protocol):
    """Acts for contributors whose keys and data a host keeps, and who therefore tell a `Relayer` nothing themselves."""

    def sign(self, submission: RelayedSubmission) -> bytes:
        """Return the contributor's signature of a submission that is about to be committed."""

    def has_withdrawn(self, submission: RelayedSubmission) -> bool:
        """Return whether the contributor has taken a submission back, whether or not the chain knows that."""

    def due_steps(self) -> Steps:
        """Return the custodian's own actions that are due. The relayer asks after each poll, and runs them."""


class Relayer:
    """Takes browsers' submissions through a campaign: it commits, reveals and serves them, and claims their pay.

    It stores the submissions that it is told to `keep`, and sends their transactions while `running`. Others decide
    which ones to accept: the subclass `BudgetedRelayer` on a public gateway, and `PeopleRelayer` on a host's page.

    Args:
        host: The node that serves the data to validators and sponsors.
        client: Chain client with the wallet that pays the fees, bonds and gas.
        custodian: Acts for the contributors. Without one, each submission must come with its signature.
        concurrency: How many commitments, and how many other transactions, may wait for a block at once.

    Attributes:
        submissions: The stored submissions, by their secret ID.
        now: The chain time as of the latest poll.
    """

    def __init__(
        self, host: Host, client: ChainClient, custodian: Custodian | None = None, concurrency: int = 32
    ) -> None:
        self.client = client
        self._history = client.history
        self._host = host
        self._store = SecretStore(records_folder(host, client, "relayed"))
        self._custodian = custodian
        self._concurrency = concurrency
        self.submissions: dict[str, RelayedSubmission] = {}  # other threads add to it, so iterate over a copy
        self._by_commitment: dict[bytes, RelayedSubmission] = {}
        self._by_cid: dict[str, tuple[RelayedSubmission, ...]] = {}
        self._policies = DocumentCache(host.ipfs)
        self._results = DocumentCache(host.ipfs)  # apart, so that strangers' unavailable policies delay no pay
        self._references = DocumentCache(host.ipfs)  # apart, because they are large
        self._prompts = DocumentCache(host.ipfs)  # apart, because visitors wait for them
        self._admission = threading.RLock()
        # These two are lost in a restart, after which the steps are harmlessly repeated.
        self._commit_errors: dict[str, str] = {}  # by ID
        self._erased: set[str] = set()  # the IDs of the submissions whose data has been deleted
        self._active: set[str] = set()
        self._rotation = deque[str]()  # the IDs, in the order in which they are revisited
        self._unpaid = defaultdict[int, set[str]](set)  # the accounts, by campaign
        self._pay_errors: dict[tuple[int, str], str] = {}  # by campaign and account
        self._terms = partial(campaign_terms, client.history)
        self.now = 0
        self._finality_seconds = 0

    # State, as of the last poll

    def open_campaigns(self) -> dict[int, CampaignPolicy]:
        """Return the campaigns that visitors can submit to now, each with its policy, by ID.

        This never waits for a download.

        A campaign is missing until its policy has been fetched in the background.
        """
        numbers = [number for number, opened in running_jobs(self._history).items() if opened.kind == Kind.CAMPAIGN]
        found = {}
        for number in self._offered([each for each in numbers if self._is_open(each)]):
            policy = self._policies.load(_read_policy, *policy_source(self._history, number)).value
            if policy:
                found[number] = policy
        return found

    def policy(self, campaign: int) -> CampaignPolicy:
        """Return the rules and columns of one of the `open_campaigns`.

        Raises RelayRefusedError for any other campaign.
        """
        policy = self.open_campaigns().get(campaign)
        if policy is None:
            raise RelayRefusedError(f"campaign {campaign} is not accepting data through this gateway")
        return policy

    def campaign_of(self, number: int) -> int:
        """Return the ID of the campaign behind one of the `open_campaigns`. On a public gateway, that is its number."""
        return number

    def examples(self, policy: CampaignPolicy) -> list[Example]:
        """Return the example rows that the page shows for a campaign.

        There are none while they load, or if they are private.
        """
        if not policy.reference or has_private_reference(self.client, policy):
            return []
        return examples_of(self._references, self._host.store, policy)

    async def prompts(self, _number: int, policy: CampaignPolicy) -> Prompts | None:
        """Return a campaign's prompts, such as the sentences to read aloud.

        Return None if it has none, or they are loading.
        """
        return prompts_of(self._prompts, self._host.store, policy)

    async def counts(self, campaign: int, account: str, prompts: Prompts) -> bytes:
        """Ask a campaign's validators how often each prompt was answered, to choose the next ones for `account`.

        Returns:
            One byte for each prompt. All are zero if no validator answers.
        """
        validators = await asyncio.to_thread(committee_peers, self.client, campaign)
        counts = await fetch_answer_counts(self._host, validators.values(), campaign, account, len(prompts))
        return counts or bytes(len(prompts))

    def commit_end(self, campaign: int) -> int:
        """Return the chain time, in Unix seconds, at which a campaign stops taking submissions."""
        return lifecycle.job_state(self._history, campaign).work_end

    def open_seconds(self, campaign: int) -> int:
        """Return for how many more seconds the gateway takes uploads for a campaign."""
        return self.commit_end(campaign) - CLOSING_SECONDS - self.now

    def will_claim(self, campaign: int, account: str) -> bool:
        """Return whether the gateway has yet to claim what a campaign pays to `account`."""
        return account in self._unpaid.get(campaign, ())

    def pay_seconds(self, campaign: int) -> int | None:
        """Estimate the seconds from now until a campaign pays its contributors.

        Return None if that cannot be estimated.
        """
        pay_at = expected_pay_at(self._history, campaign, self.now, self._finality_seconds)
        return None if pay_at is None else pay_at - self.now

    def status(self, submission: RelayedSubmission) -> dict[str, Any]:
        """Describe a submission as JSON for the page: its stage and, once it is scored, its scores and its pay."""
        stage = self.progress(submission).stage
        pay_error = self._pay_errors.get((submission.campaign, submission.account), "")
        status: dict[str, Any] = {
            "stage": stage,
            "revoked": bool(self._events(Revoked, submission)),
            "error": self._commit_errors.get(submission.id, pay_error),
            "pay_seconds": self.pay_seconds(submission.campaign),
        }
        result = self._result(submission.campaign)
        commit = self._commit_event(submission)
        if stage is Stage.SCORED and result and commit:
            status |= describe_result(self._history, result[0], commit)
            status["currency"] = asdict(self.client.currency)
            status["paid"] = not self.will_claim(submission.campaign, submission.account)
        return status

    def progress(self, submission: RelayedSubmission) -> SubmissionProgress:
        """Return a stored submission's stage and next step."""
        facts = read_facts(self._history, submission.campaign, self._commit_event(submission))
        is_withdrawn = self._custodian is not None and self._custodian.has_withdrawn(submission)
        return progress(replace(facts, is_refused=submission.id in self._commit_errors, is_withdrawn=is_withdrawn))

    def with_commitment(self, commitment: bytes) -> RelayedSubmission | None:
        """Return the stored submission that is announced under this hash, if there is one."""
        return self._by_commitment.get(commitment)

    def queued(self) -> list[RelayedSubmission]:
        """Return the stored submissions that wait for their commitments."""
        active = filter(None, map(self.submissions.get, list(self._active)))
        return [each for each in active if self.progress(each).stage is Stage.QUEUED]

    def _offered(self, campaigns: list[int]) -> list[int]:
        """Return those of the open campaigns that the page offers, in its order. By default, the newest is first."""
        return sorted(campaigns, reverse=True)

    def _is_open(self, campaign: int) -> bool:
        job = lifecycle.job_state(self._history, campaign)
        is_active = job.state == State.ACTIVE and not job.canceled_at
        return is_active and self.open_seconds(campaign) > 0

    def _commit_event(self, each: RelayedSubmission) -> Committed | None:
        """Return the event with which a submission was committed on the chain, if any."""
        # Anyone may send the signed commitment first, or copy it under another name.
        events = self._history.find(
            Committed, job_id=each.campaign, contributor=each.account, commitment=each.commitment
        )
        # The contributor can also commit a decoy, which must not hide the one that holds the gateway's bond.
        return min(events, key=lambda event: event.payer != self.client.address, default=None)

    def _number(self, submission: RelayedSubmission) -> int:
        """Return a submission's ID in the contract, or 0 if it has not been committed."""
        event = self._commit_event(submission)
        return event.submission_id if event else 0

    def _events[E: ContractEvent](self, kind: type[E], submission: RelayedSubmission) -> list[E]:
        return self._history.find(kind, submission_id=self._number(submission))

    def _result(self, campaign: int) -> tuple[Scores, RewardTree | None] | None:
        result = final_result(self._history, campaign)
        return self._results.load(_read_result, campaign, result.evidence_cid, result.root).value if result else None

    # Admission. These methods block.

    def pack(
        self, campaign: int, policy: CampaignPolicy, found: Sequence[items.Item], account: str
    ) -> tuple[RelayedSubmission, bytes]:
        """Validate items, and return their submission and its payload, without storing either. Raises HydraError."""
        prepared = prepare_items(policy, found, "the submission")
        revealed = prepared.reveal_args(str(unixfs.cid_of(prepared.payload)))
        opening = new_opening(self.client, campaign, account, revealed, SecretStore.new_salt())
        submission = RelayedSubmission(
            **asdict(opening),
            id=secrets.token_hex(16),
            campaign=campaign,
            account=account,
            size=len(prepared.payload),
            created_at=self.now,
            is_secret=int(prepared.is_secret),
        )
        return submission, prepared.payload

    def keep(self, new: RelayedSubmission, payload: bytes) -> None:
        """Store a submission and its payload on disk, and queue its commitment."""
        with self._admission:
            # The data comes first. After a crash in between, a record without its data would be committed, and lose
            # its bond.
            if new.is_secret:
                seal_payload(self._host, self.client, new.campaign, Cid.parse(new.cid))
            self._host.ipfs.add(payload)
            self._store.put(new.id, asdict(new))
            self._observe(new, Stage.QUEUED)
            self._add(new)

    def release(self, unneeded: Sequence[RelayedSubmission]) -> None:
        """Delete this node's copy of some submissions' data, unless another live submission has the same.

        Deleting from the block store reads all of its pins, so pass many submissions at once.
        """
        with self._admission:
            keys = {each.id for each in unneeded}

            def is_needed(cid: str) -> bool:
                others = (each for each in self._by_cid.get(cid, ()) if each.id not in keys and self.has_copy(each))
                return any(not self.progress(each).stage.is_lost for each in others)

            self._host.store.discard(*(Cid.parse(cid) for cid in {each.cid for each in unneeded} if not is_needed(cid)))
            self._erased |= keys

    def has_copy(self, submission: RelayedSubmission) -> bool:
        """Return whether a submission's data has not been released since the relayer was started."""
        return submission.id not in self._erased

    def _add(self, submission: RelayedSubmission) -> None:
        """Start to follow a stored submission. This is called once for each, also after a restart."""
        self.submissions[submission.id] = self._by_commitment[submission.commitment] = submission
        self._by_cid[submission.cid] = (*self._by_cid.get(submission.cid, ()), submission)
        self._unpaid[submission.campaign].add(submission.account)
        self._rotation.append(submission.id)
        self._active.add(submission.id)

    def _delete(self, submission: RelayedSubmission) -> None:
        self._store.delete(submission.id)
        del self.submissions[submission.id]
        self._by_commitment.pop(submission.commitment, None)
        if others := tuple(each for each in self._by_cid[submission.cid] if each is not submission):
            self._by_cid[submission.cid] = others
        else:
            del self._by_cid[submission.cid]

    def _observe(self, submission: RelayedSubmission, stage: Stage) -> None:
        """Let a subclass note a submission's stage, when it is stored and on each of its turns."""

    def _forget(self, key: str) -> None:
        """Stop following the submission with this ID, whose record has been deleted."""
        self._active.remove(key)
        self._commit_errors.pop(key, None)
        self._erased.discard(key)

    def revoke(self, campaign: int, account: str, commitment: bytes, signature: bytes) -> None:
        """Withdraw a visitor's submission on the chain at the gateway's expense, and wait until that is mined.

        Safe to repeat.

        This needs only the chain, so it also works after the gateway has deleted its record.

        Args:
            campaign: The campaign's ID.
            account: The contributor's address.
            commitment: The hash under which the submission was committed.
            signature: The contributor's signature of `revoke_authorization`.

        Raises:
            RelayRefusedError: The signature is wrong, or no such submission was made through this gateway.
            RevertedError: The contract has refused.
        """
        authorization = revoke_authorization(self.client, campaign, commitment)
        if recover_typed_data_signer(authorization, signature) != account:
            raise RelayRefusedError("the signature is not the contributor's", remedy="use the account that submitted")
        self._history.refresh()
        commits = self._history.find(Committed, job_id=campaign, contributor=account, commitment=commitment)
        # Only what passed the budget once is paid for, or anybody could spend the gateway's gas.
        stored = self.with_commitment(commitment)
        relayed = {self._number(stored): stored.id} if stored else {}
        own = [each for each in commits if each.payer == self.client.address or each.submission_id in relayed]
        if not own:
            raise RelayRefusedError(
                "this gateway has not committed that submission", remedy="if you have just sent it, try again shortly"
            )
        number = own[0].submission_id
        if progress_of(self._history, own[0], is_withdrawn=True).step is NextStep.REVOKE:
            key = f"revoke-{number}-{commitment.hex()}"
            # An account with code of its own (EIP-7702) can pass the simulation and then fail, again and again.
            if require_sender(self.client.sender, "a withdrawal").outbox.has_reverted(key):
                raise RelayRefusedError("this withdrawal has failed on the chain", remedy="use the command line")
            require_accepted(self.client, account, authorization, signature)
            call = self.client.submissions.call("revokeFor", number, signature, gas=REVOKE_GAS)
            self.client.send(call, key=key, is_capped=True)
            self._history.refresh()
            self._active.update(relayed.values())  # so that its data is erased at once

    def _deposits(self, submissions: Sequence[RelayedSubmission]) -> int:
        return sum(each.max_fee + self._terms(each.campaign).bond for each in submissions)

    # Transactions

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Load the stored submissions, and send their due transactions in the background until the context ends."""
        tasks = TaskOwner()
        try:
            await asyncio.to_thread(self._load)
            tasks.start(self._run(tasks))
            yield self
        finally:
            await tasks.close()
            self._policies.close()
            self._references.close()
            self._prompts.close()
            self._results.close()

    def _load(self) -> None:
        """Read the stored records, and find out from the chain what each of them still needs and costs."""
        stored: dict[str, dict[str, Any]] = self._store.pending()
        self._finality_seconds = finality_seconds(self.client)
        self._history.refresh()
        for each in sorted((RelayedSubmission(**each) for each in stored.values()), key=lambda each: each.created_at):
            self._add(each)
        self._due_steps()

    async def _run(self, tasks: TaskOwner) -> None:
        running = dict[str, asyncio.Task[None]]()
        slots = asyncio.Semaphore(self._concurrency)

        async def attempt(step: Callable[[], None]) -> None:
            try:
                async with slots:
                    await asyncio.to_thread(step)
                    await asyncio.to_thread(self._history.refresh)  # or the step would seem to be due again
            except (HydraError, OSError) as error:
                log.warning("a relayed submission is delayed: %s", error)
                await asyncio.sleep(REFUSED_RETRY_SECONDS if isinstance(error, TokenRefusedError) else RETRY_SECONDS)

        updates = self.client.poller.subscribe()
        while True:
            await asyncio.sleep(TICK_SECONDS)
            # Before the history is read, so that a step that has just finished is seen in it and not repeated.
            running = {name: task for name, task in running.items() if not task.done()}
            try:
                await updates.next(self._urgency(), tick=TICK_SECONDS)
                due = await asyncio.to_thread(self._due_steps)
            except (HydraError, OSError) as error:
                log.warning("relaying is delayed: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            running |= {name: tasks.start(attempt(step)) for name, step in due.items() if name not in running}

    def _urgency(self) -> Urgency:
        """Poll the chain often while a submission waits for a block."""
        return Urgency.WORKING if self._active else Urgency.IDLE

    def _due_steps(self) -> Steps:
        self.now = self._history.now
        due = self._due_payments()
        queued, unneeded = [], []
        for each in self._take_turns():
            stage, step = self.progress(each)
            self._observe(each, stage)
            if step is NextStep.COMMIT:
                queued.append(each)
            elif step is NextStep.REVEAL:
                due[each.id] = partial(each.reveal, self.client, self._number(each))
            elif stage is Stage.COMMITTED:
                continue  # it stays active until it is final, or its custodian has revoked it
            elif self._has_expired(each) or (step is NextStep.ERASE and self.has_copy(each)):
                unneeded.append(each)
            else:
                self._active.remove(each.id)
        if queued:
            due["commit"] = partial(self._commit_all, queued)
        if unneeded:
            due["erase"] = partial(self._erase_all, unneeded)
        return due | (self._custodian.due_steps() if self._custodian else {})

    def _take_turns(self) -> Iterator[RelayedSubmission]:
        """Make the next few submissions active, and yield all active ones. Those that were deleted are forgotten."""
        for _ in range(min(REVISITED_PER_TICK, len(self._rotation))):
            key = self._rotation.popleft()
            self._active.add(key)
            if key in self.submissions:
                self._rotation.append(key)
        for key in list(self._active):
            if each := self.submissions.get(key):
                yield each
            else:
                self._forget(key)

    def _due_payments(self) -> Steps:
        due: Steps = {}
        for campaign, accounts in list(self._unpaid.items()):
            if accounts and (result := self._result(campaign)):
                due |= {f"{campaign} {each}": partial(self._pay, campaign, each, result[1]) for each in list(accounts)}
        return due

    def _has_expired(self, each: RelayedSubmission) -> bool:
        until = lifecycle.retained_until(self._history, each.campaign)
        return until is not None and self.now > until + DAY_SECONDS  # its charges last a day

    def _commit_all(self, queued: Sequence[RelayedSubmission]) -> None:
        """Commit under one approval, so that the transactions can share a block."""
        # An account's commitments are numbered, so only its oldest can be sent. The others wait for the next round.
        newest_first = sorted(queued, key=lambda each: each.created_at, reverse=True)
        queued = list({each.account: each for each in newest_first}.values())
        for campaign in {each.campaign for each in queued}:
            expire_overdue(self.client, campaign)
        approval = actions.ensure_allowance(self.client, self.client.submissions.address, self._deposits(queued))
        with approval, ThreadPoolExecutor(self._concurrency, "commit") as pool:
            list(pool.map(self._commit, queued))

    def _commit(self, each: RelayedSubmission) -> None:
        try:
            signature = self._custodian.sign(each) if self._custodian else each.signature
            terms = (each.lot, each.max_fee, self.commit_end(each.campaign), signature)
            call = self.client.submissions.call("commitFor", each.campaign, each.account, *terms, gas=COMMIT_GAS)
            self.client.send(call, key=f"commit-{each.id}", is_capped=True)
        except (RevertedError, RelayRefusedError) as error:
            log.warning("campaign %d: failed to commit for %s: %s", each.campaign, each.account, error)
            self._history.refresh()
            if not self._number(each):  # otherwise someone else has sent it first
                self._commit_errors[each.id] = str(error)

    def _pay(self, campaign: int, account: str, tree: RewardTree | None) -> None:
        try:
            if tree is not None:
                claim(self.client, tree, account)
        except RevertedError as error:  # the token blocks the account, for example
            self._pay_errors[campaign, account] = str(error)
            raise
        self._pay_errors.pop((campaign, account), None)
        self._unpaid[campaign].discard(account)

    def _erase_all(self, unneeded: Sequence[RelayedSubmission]) -> None:
        """Delete the data of some submissions, and then those of their records that have expired."""
        with self._admission:
            # In this order, because nothing would ever delete the data if a crash came after its record had gone.
            self.release(unneeded)
            for each in unneeded:
                if each.id in self.submissions and self._has_expired(each):
                    self._delete(each)


def _read_policy(ipfs: Blocks, terms: CampaignTerms, job: JobTerms) -> CampaignPolicy | None:
    """Return a policy, or None if it has too many labels for a page. Raises HydraError if it is invalid."""
    policy = download_policy(ipfs, terms, job)
    if policy.view.classes > MAX_LABELS:
        return None
    return policy


def _read_result(ipfs: Blocks, campaign: int, cid: str, root: bytes) -> tuple[Scores, RewardTree | None]:
    document = large_nodes.read(Cid.parse(cid), partial(ipfs.block, timeout=FETCH_TIMEOUT)).value
    return Scores.read(document), None if root == NO_ROOT else RewardTree.from_document(campaign, document, root)
