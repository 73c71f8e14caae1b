"""Tell whether a copy of a campaign's items, such as a prepared download, still has what the campaign has."""

from hydra_node.campaigns.reviews import Reviews
from hydra_node.campaigns.rounds import current_index
from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.part_index import part_index_of
from hydra_node.dashboard.view import ChainView


def withdrawal_mark(view: ChainView, number: int) -> str:
    """Return a text that changes whenever items or texts are taken out of the campaign with this ID for good."""
    collection = view.reviews.collection(number)
    campaigns = collection.state.campaigns if collection else [number]
    on_chain = sum(len(view.history.find(Revoked, job_id=each)) for each in campaigns)
    if collection is None:
        return str(on_chain)
    state = collection.state
    examples = len(state.examples.rows) if state.examples else 0  # which may have come from an earlier campaign
    authors = sorted(each for each in state.texts.ignored if state.texts.count_by(each))
    # Each side learns of a withdrawal from the other, and a sum would count it a second time.
    return " ".join(
        [str(max(on_chain, state.withdrawn_uploads) + len(state.texts.removed_at)), str(examples), *authors]
    )


def selection_digest(reviews: Reviews, history: EventStore, number: int) -> str:
    """Return a hash of the items that a campaign's review keeps now, and of their corrections and texts."""
    collection = reviews.folder.get(number)
    if collection is None:
        return ""
    return f"{current_index(history, collection).digest() ^ part_index_of(collection).digest():064x}"
