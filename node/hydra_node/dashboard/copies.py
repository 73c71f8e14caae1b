"""Tell whether a copy of a campaign's items, such as a prepared download, still has what the campaign has."""

import hashlib

from hydra_node.chain.bindings.events import Revoked
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.submissions import IN_DATASET
from hydra_node.dashboard.view import ChainView


def withdrawal_mark(view: ChainView, number: int) -> str:
    """Return a text that changes whenever somebody withdraws items from the campaign with this ID."""
    collection = view.reviews.collection(number)
    campaigns = collection.state.campaigns if collection else [number]
    on_chain = sum(len(view.history.find(Revoked, job_id=each)) for each in campaigns)
    if collection is None:
        return str(on_chain)
    in_collection = sum(each.withdrawn is not None for each in collection.uploads())
    examples = collection.state.examples  # which may have come from an earlier campaign
    removed = len(collection.state.texts.removed_at)
    # Each side learns of a withdrawal from the other, and a sum would count it a second time.
    return f"{max(on_chain, in_collection) + removed} {len(examples.rows) if examples else 0}"


def selection_digest(ledger: ReviewLedger, number: int) -> str:
    """Return a hash of the items that a campaign's review keeps now, and of their corrections and texts."""
    query = """SELECT submission, item, corrections FROM reviewed
        WHERE campaign = ? AND state IN (?, ?) AND NOT is_withdrawn ORDER BY submission, item"""
    kept = list(map(tuple, ledger.read(query, number, *IN_DATASET)))
    collection = ledger.collection(number)
    changes = collection.state.texts.changes if collection else 0
    return hashlib.sha256(repr((kept, changes) if changes else kept).encode()).hexdigest()
