"""Put what the people on a host's page give into its collection, and from there into a campaign that pays for it.

Thanking a phone needs only the collection. Its upload is *handed over* later: to the collection's current campaign if
that has room, and otherwise to the next one. The chain and the validator spend several times as much on an upload as
the collection does, and share its machine. So while uploads keep arriving, handing over waits for a lull. A commitment
is signed only when its turn has come, so any number of a person's uploads can wait for a busy chain.

Nobody knows who will scan a group's code, or how much each will give, so no sponsor could invite them in advance.
Instead, the host vouches for a person with each commitment, and the contract then extends the person's invitation by
just those items.
"""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Self

from hydra_node.campaigns import rounds
from hydra_node.campaigns.contributing.admission import commit_authorization, redemption_message, revoke_authorization
from hydra_node.campaigns.contributing.submit import commitment_of
from hydra_node.campaigns.stages import NextStep, Stage, progress_of
from hydra_node.chain.bindings.events import Committed, JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.folder import Collection
from hydra_node.collection.state import Upload
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway.data.relayer import RelayedSubmission, Relayer, Steps
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.gateway.people import offers
from hydra_node.gateway.people.access import HostedPeople
from hydra_node.gateway.people.backlog import Need, UploadBacklog
from hydra_node.gateway.people.store import Person
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.budget_queue import intake_of
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts

CONCURRENCY = 8
"""How many transactions may wait for a block at once. A hosted chain executes about this many in a second."""
BATCH = 4 * CONCURRENCY
"""The most uploads that are handed over at once, which keeps the chain busy until the next ones follow."""
LULL_SECONDS = 0.5
"""How long no upload must have been stored before the waiting ones are handed over."""
MAX_WAIT_SECONDS = 120
"""The longest that an upload waits for a lull."""
LAST_CALL_SECONDS = 900
"""No upload waits for a lull if its campaign closes within this time, which the chain may need for a whole class."""
QUIET_SECONDS = 10.0
MAX_NEEDLESS_COPIES = 200
"""How many submissions that the validator has checked the page keeps, while uploads leave it no quiet time."""


class _Arrivals:
    """Counts the items that are being stored, so that uploads can be stored side by side without exceeding any room."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._items = 0
        self._last_at = -math.inf

    @property
    def quiet_seconds(self) -> float:
        """For how long no upload has been stored."""
        return 0.0 if self._items else time.monotonic() - self._last_at

    @contextlib.contextmanager
    def admitting(self, count: int, find_room: Callable[[], int]) -> Iterator[int]:
        """Yield the room that is certain. If that is `count` or more, reserve so many items while the block runs."""
        with self._changed:
            # The items under way may fail, or may already count against the room. So they never cause a refusal.
            while (room := find_room() - self._items) < count and self._items:
                self._changed.wait()
            reserved = count if count <= room else 0
            self._items += reserved
        try:
            yield room
        finally:
            with self._changed:
                self._last_at = time.monotonic()
                self._items -= reserved
                self._changed.notify_all()


class PeopleRelayer:
    """Stores the uploads of a hosted network's people, and submits them with the keys that the host keeps.

    It is the `Custodian` of its `relayer`, which sends the transactions, and the `Catalog` of the page's routes.
    Wherever a method takes the `number` of what the page offers, that is a collection's, and not its campaign's.

    Args:
        host: The node that serves the data.
        client: Chain client with the wallet that pays the bonds.
        people: The people with their keys, and the host's account that vouches for them.
        offered: Knows the room in each collection.
    """

    def __init__(self, host: Host, client: ChainClient, people: HostedPeople, offered: offers.Offers) -> None:
        self.relayer = Relayer(host, client, self, CONCURRENCY)
        self._host = host
        self._client = client
        self._history = client.history
        self._people = people
        self._offers = offered
        self._open: dict[int, tuple[int, Collection]] = {}  # the campaign and the collection, by the latter's number
        self._latest_policies: dict[int, CampaignPolicy] = {}  # of the campaigns in `_open`, by the same numbers
        self._taking: dict[int, tuple[CampaignPolicy, Collection]] = {}  # by campaign, until its very last second
        self._backlogs: dict[Collection, UploadBacklog] = {}
        self._arrivals = _Arrivals()
        self._handed_over: set[tuple[int, int]] = set()  # the campaign and the upload, so that each is tried once

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Hand uploads over, and send their transactions, in the background until the context ends."""
        async with self.relayer.running():
            yield self

    # What the page offers

    def open_campaigns(self) -> dict[int, CampaignPolicy]:
        """Return the policy of each collection that people can give to now, by its number."""
        policies = self.relayer.open_campaigns()
        return {
            number: policies.get(campaign) or self._latest_policies[number]
            for number, (campaign, collection) in sorted(self._open.items(), reverse=True)
            if (campaign in policies or self._has_successor(campaign, collection)) and not collection.state.is_closed
        }

    def policy(self, number: int) -> CampaignPolicy:
        """Return the rules and columns of an open collection. Raises RelayRefusedError for any other."""
        policy = self.open_campaigns().get(number)
        if policy is None:
            raise RelayRefusedError(f"campaign {number} is not accepting data through this gateway")
        return policy

    def campaign_of(self, number: int) -> int:
        """Return the ID of the campaign that serves an open collection."""
        return self._offer(number)[0]

    def collection(self, number: int) -> Collection:
        """Return the open collection with this number. Raises RelayRefusedError if there is none."""
        return self._offer(number)[1]

    async def prompts(self, number: int, _policy: CampaignPolicy) -> Prompts | None:
        """Return all prompts that an open collection has ever offered, or None if it has none."""
        return await asyncio.to_thread(offers.prompts_of, self.collection(number))

    async def counts(self, number: int, account: str, prompts: Prompts) -> bytes:
        """Return one byte for each prompt that says how often it was answered; see `offers.count_answers`."""
        campaign, collection = self._offer(number)
        counts = await asyncio.to_thread(offers.count_answers, collection, account, len(prompts))
        # What members submit themselves reaches the collection late or never, so only the validator can count that.
        has_members = intake_of(self._history, campaign).fees.keys() - {self._client.address}
        if not (has_members and (posted := await self.relayer.prompts(campaign, self.policy(number)))):
            return counts
        return offers.with_counts_of(prompts, counts, posted, await self.relayer.counts(campaign, account, posted))

    def room(self, number: int, account: str) -> int:
        """Return how many more items the person with this account may give to an open collection. Blocking."""
        campaign, collection = self._offer(number)
        room = self._offers.room(collection, account)
        # The host opens a further campaign only for its owner. A member would not get what its own cannot take.
        is_owners = collection.state.rounds[-1].sponsor == self._people.owner
        return room if is_owners else min(room, self._plan(campaign, collection)[1])

    def _offer(self, campaign: int) -> tuple[int, Collection]:
        if offer := self._open.get(campaign):
            return offer
        raise RelayRefusedError(f"campaign {campaign} is not accepting data through this gateway")

    def _has_successor(self, campaign: int, collection: Collection) -> bool:
        """Return whether a later campaign is about to take a collection over, which is offered as before until then."""
        latest = collection.state.campaigns[-1]
        if latest == campaign:
            return False
        job = job_state(self._history, latest) if self._history.latest(JobOpened, job_id=latest) else None
        return job is None or not (job.ended_at or job.canceled_at)

    # What people do. These methods block.

    def submit(self, number: int, found: Sequence[items.Item], person: Person) -> Upload:
        """Validate a person's items, store them in a collection, from where they are handed over later.

        If the same items were accepted before, this returns that earlier upload, so a phone can safely repeat one.

        Raises:
            HydraError: The collection has closed, has no room for the items, or asks for other ones.
        """
        campaign, collection = self._offer(number)
        new, _ = self.relayer.pack(campaign, self.policy(number), found, person.account)
        with self._arrivals.admitting(new.item_count, partial(self.room, number, person.account)) as room:
            for earlier in collection.state.with_payload(new.cid):
                if earlier.received.contributor == person.account:  # the phone has not received the answer
                    return earlier
            if new.item_count > room:
                raise RelayRefusedError(f"the campaign has room for {room} more items, not for {new.item_count}")
            return collection.receive(found, person.account, new.cid, self._salted(collection, new).commitment)

    def _salted(self, collection: Collection, new: RelayedSubmission, promised: str = "") -> RelayedSubmission:
        """Give a submission the first derived salt whose commitment is unused, or is the `promised` one.

        A phone is told its commitment before anything but the collection is stored, so the salt must be reproducible.
        """
        revealed, attempt = (new.items_root, new.item_count, new.cid), 0
        while True:
            salt = self._client.derive_secret(f"relayed-salt/{new.campaign}/{new.account}/{new.cid}/{attempt}")
            commitment = commitment_of(self._client, new.campaign, new.account, revealed, salt)
            is_free = commitment.hex() == promised or not collection.state.with_commitment(new.account, commitment)
            if is_free and not self.relayer.with_commitment(commitment):
                return replace(new, salt=salt, commitment=commitment)
            attempt += 1

    def withdraw(self, number: int, commitment: bytes, person: Person) -> None:
        """Take one of a person's uploads out of its collection at once, and then withdraw it on the chain.

        If the chain does not have it yet, that happens later, or it never gets there.

        Raises:
            HydraError: The person has made no such upload through this page, or the contract has refused.
        """
        collection = self._people.collections.get(number)
        upload = collection and collection.state.with_commitment(person.account, commitment)
        if not (collection and upload):
            raise RelayRefusedError("this gateway has not committed that submission")
        collection.withdraw([upload.number])
        for event in self._unrevoked(collection, upload):
            self._revoke_for(event)

    def status_of(self, key: str, person: Person) -> dict[str, Any] | None:
        """Describe the person's upload whose ID or commitment is `key` for the page, or return None."""
        relayed = self.relayer.submissions.get(key)
        commitment = relayed.commitment.hex() if relayed else key
        for collection in self._people.collections.all():
            state = collection.state
            if upload := state.uploads.get(state.commitments.get((person.account, commitment), 0)):
                return self._describe(collection, upload)
        return self.relayer.status(relayed) if relayed else None

    def _describe(self, collection: Collection, upload: Upload) -> dict[str, Any]:
        if relayed := self._on_its_way(upload):
            return self.relayer.status(relayed) | ({"revoked": True} if upload.withdrawn else {})
        status: dict[str, Any] = {"revoked": bool(upload.withdrawn), "error": "", "pay_seconds": None}
        if upload.withdrawn:
            return status | {"stage": Stage.REVOKED}
        if not (upload.assessed and upload.assessed.paid_wei):
            campaign = collection.state.campaigns[-1]
            if upload.needs_campaign and campaign in self._taking:
                return status | {"stage": Stage.QUEUED, "pay_seconds": self.relayer.pay_seconds(campaign)}
            is_waiting = upload.needs_campaign and not collection.state.is_closed
            return status | {"stage": Stage.QUEUED if is_waiting else Stage.UNSCORED}
        return status | {
            "stage": Stage.SCORED,
            "fault": upload.assessed.rejection,
            "scores": [each.score or 0 for each in upload.assessed.items],
            "reasons": [each.score_reason or "" for each in upload.assessed.items],
            "amount_wei": upload.assessed.paid_wei,
            "currency": asdict(self._client.currency),
            "paid": True,
        }

    # What the relayer asks of its custodian

    def sign(self, submission: RelayedSubmission) -> bytes:
        """Sign a commitment with its person's key.

        The message has the account's current nonce, so the person's earlier commitments must have been mined.
        """
        authorization = commit_authorization(self._client, submission.campaign, submission.account, submission.lot)
        return self._wallet_of(submission.account).sign_typed_data(authorization)

    def has_withdrawn(self, submission: RelayedSubmission) -> bool:
        """Return whether a submission's upload has been taken out of its collection."""
        collection = self._people.collections.get(submission.campaign)
        upload = collection and collection.state.with_commitment(submission.account, submission.commitment)
        return bool(upload and upload.withdrawn)

    def due_steps(self) -> Steps:
        """Bring what the page offers up to date, and return what the collections need of the chain and of this node."""
        due = self._follow_campaigns()
        for campaign, (policy, collection) in self._taking.items():
            if any(self._is_due(campaign, each) for each in self._plan(campaign, collection)[0]):
                due[f"hand over {campaign}"] = partial(self._hand_over, campaign, policy, collection)
        needless = []
        for collection in self._people.collections.all():
            due |= {f"revoke {at.submission_id}": partial(self._revoke_for, at) for at in self._to_revoke(collection)}
            needless += self._needless_copies(collection)
        is_quiet = self._arrivals.quiet_seconds > QUIET_SECONDS
        if len(needless) >= (1 if is_quiet else MAX_NEEDLESS_COPIES):
            due["release"] = partial(self.relayer.release, needless)
        return due

    def _wallet_of(self, account: str) -> Wallet:
        person = self._people.book.with_account(account)
        if person is None:
            raise RelayRefusedError("the host no longer knows this person")
        return Wallet.from_key(person.key)

    def _backlog(self, collection: Collection) -> UploadBacklog:
        return self._backlogs.get(collection) or self._backlogs.setdefault(collection, UploadBacklog(collection))

    # Handing uploads over to campaigns

    def _follow_campaigns(self) -> Steps:
        """Note which collection each open campaign serves, and return the steps that open those that are missing."""
        due: Steps = {}
        offered = {number: offer for number, offer in self._open.items() if self._has_successor(*offer)}
        # The page stops taking uploads shortly before a campaign closes, so that the last ones still get there.
        taking = {at: each for at, each in self._taking.items() if not rounds.has_closed(self._history, at)}
        for campaign, policy in sorted(self.relayer.open_campaigns().items()):
            collection = self._people.collections.get(campaign)
            if collection is None or all(each.campaign != campaign for each in collection.state.rounds):
                due[f"open {campaign}"] = partial(self._open_collection, campaign, policy)
                continue
            offered[collection.number] = (campaign, collection)
            taking[campaign] = (policy, collection)
            self._latest_policies[collection.number] = policy
        self._open = offered
        self._taking = {at: each for at, each in taking.items() if at == each[1].state.campaigns[-1]}
        return due

    def _open_collection(self, campaign: int, policy: CampaignPolicy) -> None:
        rounds.open_collection(self._people.collections, self._client, self._host.ipfs, campaign, policy)

    def _plan(self, campaign: int, collection: Collection) -> tuple[list[Upload], int]:
        """Return the uploads that a campaign can take now, and how many items it has room for after those."""
        # In this order, an upload that moves on meanwhile is counted twice at worst, and never left out.
        waiting = self._left_for(campaign, collection)
        coming = [each.item_count for each in self.relayer.queued() if each.campaign == campaign]
        room = rounds.campaign_room(self._history, campaign, coming)
        taken = intake_of(self._history, campaign).submissions + len(coming)
        places = campaign_terms(self._history, campaign).max_submissions - taken
        fitting: list[Upload] = []
        for upload in waiting:
            if upload.received.items <= room and len(fitting) < places:
                fitting.append(upload)
                room -= upload.received.items
        # The validator would take an upload for a copy of what its person has withdrawn, until the chain knows of that.
        blocked = {each.contributor for each in self._to_revoke(collection)}
        chosen = [each for each in fitting if each.received.contributor not in blocked]
        return chosen, room if len(fitting) < places else 0

    def _left_for(self, campaign: int, collection: Collection) -> list[Upload]:
        """Return the people's uploads that are on their way to no campaign, and were not tried with this one."""
        waiting = self._backlog(collection).with_need(Need.CAMPAIGN)
        left = [
            each for each in waiting if not ((campaign, each.number) in self._handed_over or self._on_its_way(each))
        ]
        people = {each.account for each in self._people.book.everybody()} if left else set()
        return [each for each in left if each.received.contributor in people]

    def _is_due(self, campaign: int, upload: Upload) -> bool:
        """Return whether an upload should be handed over now, instead of leaving the machine to those that arrive."""
        return (
            self._arrivals.quiet_seconds >= LULL_SECONDS
            or time.time() - upload.received.time >= MAX_WAIT_SECONDS
            or self.relayer.open_seconds(campaign) <= LAST_CALL_SECONDS
        )

    def _hand_over(self, campaign: int, policy: CampaignPolicy, collection: Collection) -> None:
        # A few at a time, since the plan does not notice a withdrawal or a member's submission that follows it.
        for planned in self._plan(campaign, collection)[0][:BATCH]:
            upload = collection.state.uploads[planned.number]
            if upload.needs_campaign and self._is_due(campaign, upload):
                self._queue(campaign, policy, collection, upload)

    def _queue(self, campaign: int, policy: CampaignPolicy, collection: Collection, upload: Upload) -> None:
        account = upload.received.contributor
        try:
            new, payload = self.relayer.pack(campaign, policy, list(map(collection.read, upload.rows)), account)
        except HydraError:  # an item is damaged, and would fail again
            self._handed_over.add((campaign, upload.number))
            raise
        new = self._salted(collection, new, upload.received.commitment)
        if new.commitment.hex() != upload.received.commitment:
            collection.announce(upload.number, new.cid, new.commitment)
        voucher = self._people.operator.sign_typed_data(redemption_message(self._client, campaign, account))
        self.relayer.keep(replace(new, invitation=account, redemption=voucher), payload)
        self._handed_over.add((campaign, upload.number))

    def _relayed(self, upload: Upload) -> RelayedSubmission | None:
        return self.relayer.with_commitment(bytes.fromhex(upload.received.commitment))

    def _on_its_way(self, upload: Upload) -> RelayedSubmission | None:
        """Return the submission of an upload, unless it has none, or one that has failed to reach its campaign."""
        relayed = self._relayed(upload)
        return relayed if relayed and self.relayer.progress(relayed).stage not in (Stage.FAILED, Stage.MISSED) else None

    # Withdrawals on the chain, and this node's copies

    def _to_revoke(self, collection: Collection) -> list[Committed]:
        """Return the commitments of a collection's withdrawn uploads that the chain still counts."""
        backlog, found = self._backlog(collection), []
        for upload in backlog.with_need(Need.REVOCATION):
            # Asked first, or a commitment that is mined between the two questions would be missed for good.
            may_be_committed = self._may_be_committed(upload)
            if unrevoked := self._unrevoked(collection, upload):
                found += unrevoked
            elif not may_be_committed:
                backlog.dismiss(Need.REVOCATION, [upload])
        return found

    def _may_be_committed(self, upload: Upload) -> bool:
        """Return whether the chain lacks an upload's commitment, although its transaction may be under way."""
        relayed = self._relayed(upload)
        if relayed is None or rounds.has_closed(self._history, relayed.campaign):
            return False
        return not self._history.find(Committed, job_id=relayed.campaign, commitment=relayed.commitment)

    def _unrevoked(self, collection: Collection, upload: Upload) -> list[Committed]:
        """Return the commitments of an upload that this page has made, and that the chain still counts."""
        history, commitment = self._history, bytes.fromhex(upload.received.commitment)
        found = (
            at
            for each in collection.state.campaigns
            for at in history.find(Committed, job_id=each, commitment=commitment)
        )
        own = (each for each in found if each.payer == self._client.address)
        return [each for each in own if progress_of(history, each, is_withdrawn=True).step is NextStep.REVOKE]

    def _revoke_for(self, event: Committed) -> None:
        authorization = revoke_authorization(self._client, event.job_id, event.commitment)
        signature = self._wallet_of(event.contributor).sign_typed_data(authorization)
        self.relayer.revoke(event.job_id, event.contributor, event.commitment, signature)

    def _needless_copies(self, collection: Collection) -> list[RelayedSubmission]:
        """Return the submissions of which this node still has a copy, although the validator has checked its own."""
        backlog, found, released = self._backlog(collection), [], []
        for upload in backlog.with_need(Need.RELEASE):
            if (relayed := self._relayed(upload)) and self.relayer.has_copy(relayed):
                found.append(relayed)
            else:
                released.append(upload)
        backlog.dismiss(Need.RELEASE, released)
        return found
