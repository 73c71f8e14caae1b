"""Show a host's collections to their owner: each as one entry, whichever campaigns and chains have served it."""

from dataclasses import dataclass, field
from typing import Any

from hydra_node.campaigns import intake, rounds
from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.client.collections import HostedCollection
from hydra_node.collection.folder import Collection
from hydra_node.collection.review import indexing
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.dashboard.view import ChainView, ChainWatcher
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session

WITHOUT_CHAIN: dict[str, Any] = {
    "phase": "settled",
    "until": None,
    "sponsor": {"name": "you", "account": ""},
    "is_canceled": False,
    "is_own": True,
    "ended": "",
    "is_open": False,
}
"""The status of a collection or a job whose chain the host has replaced. Only the host's owner still has it."""


def own_collections(view: ChainView) -> list[Collection]:
    """Return the collections of the network, oldest first. There are none unless this machine is its host."""
    return view.reviews.collections.all() if view.reviews.collections else []


def campaigns_without_collection(view: ChainView, collections: list[Collection]) -> list[int]:
    """Return the IDs of the chain's campaigns that belong to none of the `collections`, and are not about to."""
    # The plans are read first, because a round may replace one at any moment.
    plans = {planned.policy_hash for each in collections if (planned := each.state.planned)}
    known = {number for each in collections for number in each.state.campaigns}
    others = [number for number in view.projection.campaigns if number not in known]
    return [
        each for each in others if not plans or opening_event(view.history, each).terms.spec_hash.hex() not in plans
    ]


def describe_collection(collection: Collection, status: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON of a collection's row, given the `status` of its latest campaign."""
    state = collection.state
    items = sum(len(each.rows) for each in collection.uploads())
    row = status | {
        "number": collection.number,
        "kind": "campaign",
        "title": collection.terms.title,
        "items": items,
        "parts": sum(len(each.parts) for each in list(state.texts.recordings.values())),
        "items_wanted": state.items_wanted or None,
    }
    if rounds.has_nothing_to_score(collection):
        return row | {"phase": "being written down", "until": None, "is_open": False, "ended": "", "items_wanted": None}
    awaits_campaign = state.planned is not None or status is WITHOUT_CHAIN
    if awaits_campaign and not (state.is_closed or status["is_open"]):
        return row | {"phase": "waiting for validators to accept", "until": None, "is_open": True, "ended": ""}
    if state.is_closed and status["is_open"]:
        return row | {"phase": "waiting for validators", "until": None, "is_open": False}
    if items and status["phase"] in ("canceled", "ended without a result", "ended without submissions"):
        return row | {"phase": "settled", "ended": ""}  # that says only how the last round went
    return row


def describe_changes(collection: HostedCollection, prompt_changes: int) -> dict[str, Any]:
    """Return the JSON with which a collection's page offers to change it. Its sentences have a route of their own."""
    summary = collection.summary()
    return {
        "can_change": True,
        "sentence_changes": prompt_changes if summary.has_sentences else 0,
        "withdrawn_items": summary.withdrawn_items,
    }


@dataclass
class ReviewIndex:
    """Keeps the owner's review of a collection up to date where the owner's background node does not.

    That node follows only the campaigns that run, and pauses for up to a minute, which is too long for a withdrawal.
    """

    session: Session
    watcher: ChainWatcher
    ledger: ReviewLedger
    _indexed: dict[int, object] = field(default_factory=dict, init=False)

    def update(self, number: int) -> None:
        """Index what has changed in the collection of the campaign `number`, or else its withdrawals. Blocking."""
        collection = self.ledger.collection(number)
        if collection is None:
            self._note_withdrawals(number)
            return
        state = collection.state  # first, so that the chain's history has every campaign that it names
        entries, withdrawn = state.entries, sum(each.withdrawn is not None for each in collection.uploads())
        with self.watcher.snapshot(overview=False) as view:
            campaign = rounds.current_campaign(view.history, collection)
            if campaign and view.projection.jobs[campaign].sponsor != self.session.address:
                return
            running = rounds.running_campaigns(view.history, collection)
            # While people record, the record changes all the time, and indexing a large one takes seconds.
            version = (running, withdrawn, state.prompt_changes) if running else entries
            if self._indexed.get(collection.number) == version:
                return
            if self.ledger.delivery(collection.number) is None or campaign is None:
                self.ledger.add_delivery(Delivery.of(collection, self.session.address, WalletNode(self.session).folder))
            indexing.index(self.ledger, collection, running)
            intake.update_doubts(self.ledger, collection.number)
            self._indexed[collection.number] = version

    def _note_withdrawals(self, campaign: int) -> None:
        if self.ledger.delivery(campaign) is None:
            return
        with self.watcher.snapshot(overview=False) as view:
            withdrawn = len(view.history.find(Revoked, job_id=campaign))
            if self._indexed.get(campaign, 0) != withdrawn:
                intake.add_withdrawals(self.ledger, view.history, campaign)
                self._indexed[campaign] = withdrawn
