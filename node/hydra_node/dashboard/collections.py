"""Show a host's collections to their owner: each as one entry, whichever campaigns and chains have served it."""

from typing import Any

from hydra_node.campaigns import rounds
from hydra_node.campaigns.editing import has_sentences
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.collection.folder import Collection
from hydra_node.collection.index import Tally
from hydra_node.dashboard.view import ChainView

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


def describe_collection(view: ChainView, collection: Collection, status: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON of a collection's row, given the `status` of its latest campaign."""
    state = collection.state
    items = rounds.current_index(view.history, collection).tally(Tally.STORED).total()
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


def describe_changes(collection: Collection) -> dict[str, Any]:
    """Return the JSON with which a collection's page offers to change it. Its sentences have a route of their own."""
    return {
        "can_change": True,
        "sentence_changes": collection.state.prompt_changes if has_sentences(collection) else 0,
        "withdrawn_items": collection.count_set_aside(),
    }
