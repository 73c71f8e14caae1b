"""Submit the data of the people on a host's page, which the host signs for them and pays for without a budget.

Nobody knows who will scan a group's code, or how much each will give, so no sponsor could invite them in advance.
Instead, the host vouches for a person with each commitment, and the contract then extends the person's invitation by
just those items.

Accepting an upload asks nothing of the chain, which is the slowest part of a host. The commitment is signed only when
its turn has come, so any number of a person's uploads can wait for a busy chain.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.folder import Collection
from hydra_node.collection.state import Upload
from hydra_node.datasets import items
from hydra_node.gateway.data.relayer import RelayedSubmission, Relayer, RelayStage
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.gateway.people.access import HostedPeople
from hydra_node.gateway.people.store import Person
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.budget_queue import intake_of, invited_items, queued_items, wanted_items
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.roles.contributor.admission import commit_authorization, redemption_message, revoke_authorization
from hydra_node.roles.sponsor.campaigns.review.intake import open_collection

LEAST_SHARE = 0.1
"""The fraction of a campaign's items that one person may always give, however many people have joined.

Ten active people can therefore complete a campaign, even if the others give nothing.
"""
EQUAL_SHARES = 2
"""One person may give this many times the campaign's size divided by the number of people; see `largest_share`."""


def largest_share(wanted: int, people: int) -> int:
    """Return the most items, or submissions, that one person may give to a campaign that takes `wanted` in total.

    The limit is twice an equal share among the network's `people`, but at least a tenth of the campaign. A model needs
    many voices, and one person's junk must not leave the others without room.
    """
    return math.ceil(wanted * max(LEAST_SHARE, EQUAL_SHARES / max(1, people)))


class PeopleRelayer(Relayer):
    """Submits the uploads of a hosted network's people to campaigns, signing with the keys that the host keeps.

    Args:
        host: The node that serves the data.
        client: Chain client with the wallet that pays the bonds.
        people: The people with their keys, and the host's account that vouches for them.
    """

    CONCURRENCY = 8
    """How many transactions may wait for a block at once. A hosted chain executes about this many in a second."""

    def __init__(self, host: Host, client: ChainClient, people: HostedPeople) -> None:
        super().__init__(host, client)
        self._people = people
        self._given_items = defaultdict[int, Counter[str]](Counter)  # by campaign and account
        self._stored_submissions = Counter[int]()  # by campaign
        self._given_submissions = Counter[tuple[int, str]]()  # by campaign and account
        self._repairs: dict[str, Callable[[], None]] = {}  # by name, until `_due_steps` takes them

    def room(self, campaign: int, account: str) -> int:
        """Return how many more items the person with this account may give to a campaign.

        Withdrawn items still count.
        """
        history, terms = self._history, self._terms(campaign)
        given, taken = self._given_items[campaign], intake_of(history, campaign)
        if max(taken.submissions, self._stored_submissions[campaign]) >= terms.max_submissions:
            return 0
        people = self._people.book.count()
        # A campaign may take fewer submissions than items, so one person could close it by sending items one by one.
        if self._given_submissions[campaign, account] >= largest_share(terms.max_submissions, people):
            return 0
        wanted = wanted_items(history, campaign)
        # The union takes each person's larger count, so a submission counts once, whether or not it is mined yet.
        promised = (invited_items(history, campaign) | given).total() + queued_items(history, campaign, ZERO_ADDRESS)
        own_room = largest_share(wanted, people) - given[account]
        return max(0, min(own_room, wanted - promised, terms.max_total_items - taken.items))

    def submit(self, campaign: int, found: Sequence[items.Item], person: Person) -> RelayedSubmission:
        """Validate a person's items, store them in a campaign's collection, and queue their submission. Blocking.

        If the same items were accepted before, this returns that earlier submission, so a phone can safely repeat an
        upload.

        Raises:
            HydraError: The campaign has closed, has no room for the items, or asks for other ones.
        """
        new, payload = self._pack(campaign, found, person.account)
        collection = self._open_collection(campaign, self.policy(campaign))
        voucher = self._people.operator.sign_typed_data(redemption_message(self.client, campaign, person.account))
        new = replace(new, invitation=person.account, redemption=voucher)
        with self._admission:
            earlier = self._find_repeated(new)  # the phone has not received the answer
            if earlier is None:
                room = self.room(campaign, person.account)
                if new.item_count > room:
                    raise RelayRefusedError(f"the campaign has room for {room} more items, not for {new.item_count}")
                self._keep(new, payload)
        accepted = earlier or new
        collection.receive(found, person.account, accepted.cid, accepted.commitment)
        return accepted

    def withdraw(self, campaign: int, commitment: bytes, person: Person) -> None:
        """Take one of a person's submissions out of its collection at once, and then withdraw it on the chain.

        If the chain does not have it yet, that happens later, or it never gets there.

        Raises:
            HydraError: The person has made no such submission through this page, or the contract has refused.
        """
        collection = self._people.collections.get(campaign)
        upload = collection and collection.state.with_commitment(person.account, commitment)
        if collection and upload:
            collection.withdraw([upload.number])
            self._active.update(each.id for each in self.submissions.values() if each.commitment == commitment)
        if not upload or self._history.find(Committed, job_id=campaign, commitment=commitment):
            self._revoke_for(person, campaign, commitment)

    def status(self, submission: RelayedSubmission) -> dict[str, Any]:
        upload = self._upload(submission)
        return super().status(submission) | ({"revoked": True} if upload and upload.withdrawn else {})

    def _revoke_for(self, person: Person, campaign: int, commitment: bytes) -> None:
        authorization = revoke_authorization(self.client, campaign, commitment)
        self.revoke(campaign, person.account, commitment, Wallet.from_key(person.key).sign_typed_data(authorization))

    def _open_collection(self, campaign: int, policy: CampaignPolicy) -> Collection:
        return open_collection(self._people.collections, self.client, self._host.ipfs, campaign, policy)

    def _upload(self, submission: RelayedSubmission) -> Upload | None:
        collection = self._people.collections.get(submission.campaign)
        return collection.state.with_commitment(submission.account, submission.commitment) if collection else None

    def _is_open(self, campaign: int) -> bool:
        collection = self._people.collections.get(campaign)
        return super()._is_open(campaign) and not (collection and collection.state.is_closed)

    def _stage(self, submission: RelayedSubmission) -> RelayStage:
        stage = super()._stage(submission)
        if stage not in (RelayStage.QUEUED, RelayStage.FAILED, RelayStage.MISSED):
            return stage
        upload = self._upload(submission)
        if upload and upload.withdrawn:
            return RelayStage.REVOKED
        # While the campaign is open, the phone sends a failed upload again. Afterward, the collection's copy counts.
        is_final = stage is not RelayStage.QUEUED and not self._is_open(submission.campaign)
        return RelayStage.UNSCORED if upload and is_final else stage

    def _observe(self, submission: RelayedSubmission, stage: RelayStage) -> None:
        """Note a submission on which the chain and its collection differ, as after a crash between the two."""
        collection = self._people.collections.get(submission.campaign)
        if collection is None or stage in (RelayStage.QUEUED, RelayStage.REVOKED):
            return
        if self._events(Revoked, submission):
            return
        upload = self._upload(submission)
        if upload is None:
            self._repairs[f"collect {submission.id}"] = partial(self._collect, collection, submission)
        elif upload.withdrawn and (person := self._people.book.with_account(submission.account)):
            revoke = partial(self._revoke_for, person, submission.campaign, submission.commitment)
            self._repairs[f"revoke {submission.id}"] = revoke

    def _due_steps(self) -> dict[str, Callable[[], None]]:
        due = super()._due_steps()
        repairs, self._repairs = self._repairs, {}
        return due | repairs

    def _collect(self, collection: Collection, submission: RelayedSubmission) -> None:
        """Copy a submission from the page's block store into its collection, unless its person has sent it again."""
        same = (submission.campaign, submission.account, submission.cid)
        attempts = [each for each in self.submissions.values() if (each.campaign, each.account, each.cid) == same]
        if not any(self._upload(each) or self._events(Revoked, each) for each in attempts):
            payload = self._host.ipfs.cat(Cid.parse(submission.cid), items.MAX_PAYLOAD_BYTES, timeout=FETCH_TIMEOUT)
            names = (submission.account, submission.cid, submission.commitment)
            collection.receive(items.unpack(payload), *names, is_new=False)

    def _add(self, submission: RelayedSubmission) -> None:
        super()._add(submission)
        # A new counter, because requests read the old one without the lock.
        given = self._given_items[submission.campaign] + Counter({submission.account: submission.item_count})
        self._given_items[submission.campaign] = given
        self._stored_submissions[submission.campaign] += 1
        self._given_submissions[submission.campaign, submission.account] += 1

    def _signature(self, submission: RelayedSubmission) -> bytes:
        person = self._people.book.with_account(submission.account)
        if person is None:
            raise RelayRefusedError("the host no longer knows this person")
        # The message includes the account's current nonce, so it can be signed only when the person's earlier uploads
        # are mined.
        authorization = commit_authorization(self.client, submission.campaign, person.account, submission.lot)
        return Wallet.from_key(person.key).sign_typed_data(authorization)
