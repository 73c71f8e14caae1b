"""Put what the people on a host's page give into its collection, and from there into a campaign that pays for it.

Accepting an upload asks nothing of the chain, which is the slowest part of a host. The upload is *handed over* to the
collection's current campaign at once if that has room, and otherwise to the next one. The commitment is signed only
when its turn has come, so any number of a person's uploads can wait for a busy chain.

Nobody knows who will scan a group's code, or how much each will give, so no sponsor could invite them in advance.
Instead, the host vouches for a person with each commitment, and the contract then extends the person's invitation by
just those items.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from hydra_node.campaigns import rounds
from hydra_node.campaigns.contributing.admission import commit_authorization, redemption_message, revoke_authorization
from hydra_node.chain.bindings.events import Committed, JobOpened, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.folder import Collection
from hydra_node.collection.state import Upload
from hydra_node.datasets import items
from hydra_node.gateway.data.relayer import RelayedSubmission, Relayer, RelayStage
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.gateway.people import offers
from hydra_node.gateway.people.access import HostedPeople
from hydra_node.gateway.people.store import Person
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.budget_queue import intake_of, is_queued
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts

QUIET_SECONDS = 10.0
MAX_NEEDLESS_COPIES = 200
"""How many submissions that the validator has checked the page keeps, while uploads leave it no quiet time."""


class PeopleRelayer(Relayer):
    """Stores the uploads of a hosted network's people, and submits them with the keys that the host keeps.

    Wherever a method takes the `number` of what the page offers, that is a collection's, and not its campaign's.

    Args:
        host: The node that serves the data.
        client: Chain client with the wallet that pays the bonds.
        people: The people with their keys, and the host's account that vouches for them.
        offered: Knows the room in each collection.
    """

    CONCURRENCY = 8
    """How many transactions may wait for a block at once. A hosted chain executes about this many in a second."""

    def __init__(self, host: Host, client: ChainClient, people: HostedPeople, offered: offers.Offers) -> None:
        super().__init__(host, client)
        self._people = people
        self._offers = offered
        self._open: dict[int, tuple[int, Collection]] = {}  # the campaign and the collection, by the latter's number
        self._latest_policies: dict[int, CampaignPolicy] = {}  # of the campaigns in `_open`, by the same numbers
        self._by_commitment: dict[str, str] = {}  # the ID of each stored submission, by its hash in hexadecimal
        self._handed_over: set[tuple[int, int]] = set()  # the campaign and the upload, so that each is tried once
        self._submitted_at = 0.0
        self._released: set[str] = set()  # the IDs of those whose data the validator has taken over

    # What the page offers

    def open_campaigns(self) -> dict[int, CampaignPolicy]:
        policies = super().open_campaigns()
        return {
            number: policies.get(campaign) or self._latest_policies[number]
            for number, (campaign, collection) in sorted(self._open.items(), reverse=True)
            if (campaign in policies or self._has_successor(campaign, collection)) and not collection.state.is_closed
        }

    def campaign_of(self, number: int) -> int:
        return self._offer(number)[0]

    def collection(self, number: int) -> Collection:
        """Return the open collection with this number. Raises RelayRefusedError if there is none."""
        return self._offer(number)[1]

    async def prompts(self, number: int, _policy: CampaignPolicy) -> Prompts | None:
        return await asyncio.to_thread(offers.prompts_of, self.collection(number))

    async def counts(self, number: int, account: str, prompts: Prompts) -> bytes:
        campaign, collection = self._offer(number)
        counts = await asyncio.to_thread(offers.count_answers, collection, account, len(prompts))
        # What members submit themselves reaches the collection late or never, so only the validator can count that.
        has_members = intake_of(self._history, campaign).fees.keys() - {self.client.address}
        if not (has_members and (posted := await super().prompts(campaign, self.policy(number)))):
            return counts
        return offers.with_counts_of(prompts, counts, posted, await super().counts(campaign, account, posted))

    def room(self, number: int, account: str) -> int:
        """Return how many more items the person with this account may give to an open collection. Blocking."""
        campaign, collection = self._offer(number)
        room = self._offers.room(collection, account)
        # The host opens a further campaign only for its owner. A member would not get what its own cannot take.
        is_owners = collection.state.rounds[-1].sponsor == self._people.owner
        return room if is_owners else min(room, self._campaign_room(campaign, collection))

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
        """Validate a person's items, store them in a collection, and queue their submission.

        If the same items were accepted before, this returns that earlier upload, so a phone can safely repeat one.

        Raises:
            HydraError: The collection has closed, has no room for the items, or asks for other ones.
        """
        campaign, collection = self._offer(number)
        self._submitted_at = time.monotonic()
        new, payload = self._pack(campaign, self.policy(number), found, person.account)
        with self._admission:
            for earlier in collection.state.with_payload(new.cid):
                if earlier.received.contributor == person.account:  # the phone has not received the answer
                    return earlier
            room = self.room(number, person.account)
            if new.item_count > room:
                raise RelayRefusedError(f"the campaign has room for {room} more items, not for {new.item_count}")
            upload = collection.receive(found, person.account, new.cid, new.commitment)
            if self._is_open(campaign) and self._may_hand_over(campaign, collection, upload):
                self._queue(new, payload, upload)
        return upload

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
        relayed = self.submissions.get(key)
        commitment = relayed.commitment.hex() if relayed else key
        for collection in self._people.collections.all():
            state = collection.state
            if upload := state.uploads.get(state.commitments.get((person.account, commitment), 0)):
                return self._describe(collection, upload)
        return self.status(relayed) if relayed else None

    def _describe(self, collection: Collection, upload: Upload) -> dict[str, Any]:
        relayed = self._relayed(upload)
        if relayed and self._stage(relayed) not in (RelayStage.FAILED, RelayStage.MISSED):
            return self.status(relayed) | ({"revoked": True} if upload.withdrawn else {})
        status: dict[str, Any] = {"revoked": bool(upload.withdrawn), "error": "", "pay_seconds": None}
        if upload.withdrawn:
            return status | {"stage": RelayStage.REVOKED}
        if not (upload.assessed and upload.assessed.paid_wei):
            is_waiting = upload.needs_campaign and not collection.state.is_closed
            return status | {"stage": RelayStage.QUEUED if is_waiting else RelayStage.UNSCORED}
        return status | {
            "stage": RelayStage.SCORED,
            "fault": upload.assessed.rejection,
            "scores": [each.score or 0 for each in upload.assessed.items],
            "reasons": [each.score_reason or "" for each in upload.assessed.items],
            "amount_wei": upload.assessed.paid_wei,
            "currency": asdict(self.client.currency),
            "paid": True,
        }

    # Handing uploads over to campaigns

    def _due_steps(self) -> dict[str, Callable[[], None]]:
        due = super()._due_steps()
        found = {number: offer for number, offer in self._open.items() if self._has_successor(*offer)}
        for campaign, policy in sorted(Relayer.open_campaigns(self).items()):
            collection = self._people.collections.get(campaign)
            if collection is None or all(each.campaign != campaign for each in collection.state.rounds):
                due[f"open {campaign}"] = partial(self._open_collection, campaign, policy)
                continue
            found[collection.number] = (campaign, collection)
            self._latest_policies[collection.number] = policy
            waiting = (each for each in collection.uploads() if each.needs_campaign)
            if campaign == collection.state.campaigns[-1] and any(
                self._may_hand_over(campaign, collection, each) for each in waiting
            ):
                due[f"hand over {campaign}"] = partial(self._hand_over, campaign, policy, collection)
        self._open = found
        for collection in self._people.collections.all():
            for event in (
                at for each in collection.uploads() if each.withdrawn for at in self._unrevoked(collection, each)
            ):
                due[f"revoke {event.submission_id}"] = partial(self._revoke_for, event)
        is_quiet = time.monotonic() - self._submitted_at > QUIET_SECONDS  # deleting would hold up the uploads
        taken_over = [each for _, collection in found.values() for each in self._taken_over(collection)]
        if len(taken_over) >= (1 if is_quiet else MAX_NEEDLESS_COPIES):
            due["release"] = partial(self._release, taken_over)
        return due

    def _open_collection(self, campaign: int, policy: CampaignPolicy) -> None:
        rounds.open_collection(self._people.collections, self.client, self._host.ipfs, campaign, policy)

    def _may_hand_over(self, campaign: int, collection: Collection, upload: Upload) -> bool:
        """Return whether a person's upload is on its way to no campaign, and this one can take it now."""
        account, relayed = upload.received.contributor, self._relayed(upload)
        if relayed and self._stage(relayed) not in (RelayStage.FAILED, RelayStage.MISSED):
            return False
        if (campaign, upload.number) in self._handed_over or not self._people.book.with_account(account):
            return False
        # The validator would take it for a copy of what the person has withdrawn, until the chain knows of that.
        withdrawn = (each for each in collection.uploads() if each.withdrawn and each.received.contributor == account)
        if any(self._unrevoked(collection, each) for each in withdrawn):
            return False
        return upload.received.items <= self._campaign_room(campaign, collection)

    def _campaign_room(self, campaign: int, collection: Collection) -> int:
        """Return the room in a campaign that is not yet promised to uploads that are on their way."""
        waiting = filter(None, map(self._relayed, rounds.waiting_uploads(self._history, collection)))
        queued = [each for each in waiting if each.campaign == campaign and self._stage(each) is RelayStage.QUEUED]
        return rounds.campaign_room(self._history, campaign, [each.item_count for each in queued])

    def _hand_over(self, campaign: int, policy: CampaignPolicy, collection: Collection) -> None:
        for upload in (each for each in collection.uploads() if each.needs_campaign):
            with self._admission:
                if self._may_hand_over(campaign, collection, collection.state.uploads[upload.number]):
                    self._handed_over.add((campaign, upload.number))  # an item may be damaged, and would fail again
                    found = list(map(collection.read, upload.rows))
                    new, payload = self._pack(campaign, policy, found, upload.received.contributor)
                    collection.announce(upload.number, new.cid, new.commitment)
                    self._queue(new, payload, upload)

    def _queue(self, new: RelayedSubmission, payload: bytes, upload: Upload) -> None:
        voucher = self._people.operator.sign_typed_data(redemption_message(self.client, new.campaign, new.account))
        self._keep(replace(new, invitation=new.account, redemption=voucher), payload)
        self._handed_over.add((new.campaign, upload.number))

    def _holds_own_copy(self, _cid: str) -> bool:
        return False  # this node stores nothing but submissions, and may have kept one from an earlier chain

    def _add(self, submission: RelayedSubmission) -> None:
        super()._add(submission)
        self._by_commitment[submission.commitment.hex()] = submission.id

    def _relayed(self, upload: Upload) -> RelayedSubmission | None:
        return self.submissions.get(self._by_commitment.get(upload.received.commitment, ""))

    def _stage(self, submission: RelayedSubmission) -> RelayStage:
        stage = super()._stage(submission)
        if stage in (RelayStage.QUEUED, RelayStage.FAILED, RelayStage.MISSED):
            collection = self._people.collections.get(submission.campaign)
            upload = collection and collection.state.with_commitment(submission.account, submission.commitment)
            if upload and upload.withdrawn:
                return RelayStage.REVOKED
        return stage

    def _signature(self, submission: RelayedSubmission) -> bytes:
        # The message includes the account's current nonce, so it can be signed only when the person's earlier uploads
        # are mined.
        authorization = commit_authorization(self.client, submission.campaign, submission.account, submission.lot)
        return self._wallet_of(submission.account).sign_typed_data(authorization)

    def _wallet_of(self, account: str) -> Wallet:
        person = self._people.book.with_account(account)
        if person is None:
            raise RelayRefusedError("the host no longer knows this person")
        return Wallet.from_key(person.key)

    # Withdrawals on the chain, and this node's copies

    def _unrevoked(self, collection: Collection, upload: Upload) -> list[Committed]:
        """Return the commitments of an upload that this page has made, and that the chain still counts."""
        history, commitment = self._history, bytes.fromhex(upload.received.commitment)
        found = (
            at
            for each in collection.state.campaigns
            for at in history.find(Committed, job_id=each, commitment=commitment)
        )
        own = (each for each in found if each.payer == self.client.address and is_queued(history, each))
        return [each for each in own if not history.find(Revoked, submission_id=each.submission_id)]

    def _revoke_for(self, event: Committed) -> None:
        authorization = revoke_authorization(self.client, event.job_id, event.commitment)
        signature = self._wallet_of(event.contributor).sign_typed_data(authorization)
        self.revoke(event.job_id, event.contributor, event.commitment, signature)

    def _taken_over(self, collection: Collection) -> list[RelayedSubmission]:
        """Return the submissions of which this node still has a copy, although the validator has checked its own."""
        checked = (
            each for each in collection.uploads() if each.submitted and each.assessed and each.assessed.is_checked
        )
        return [each for each in map(self._relayed, checked) if each and each.id not in self._released]

    def _release(self, taken_over: Sequence[RelayedSubmission]) -> None:
        with self._admission:
            self._released.update(each.id for each in taken_over)
            done = self._released | self._erased
            needed = {each.cid for each in self.submissions.values() if each.id not in done}
            self._host.store.discard(*(Cid.parse(each.cid) for each in taken_over if each.cid not in needed))
