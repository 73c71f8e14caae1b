"""Keep the page's review database, the host's collections and the chain in step with one another."""

import asyncio
from collections.abc import Callable
from functools import partial

from hydra_node.campaigns import intake, rounds
from hydra_node.chain.bindings.events import Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collection import parts
from hydra_node.collection.folder import TABLE_FILE, TEXTS_TABLE_FILE, Collection, Collections
from hydra_node.collection.review import indexing, recording
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.table import write_table


async def keep_indexed(
    client: ChainClient, ledger: ReviewLedger, collections: Collections, on_change: Callable[[Collection], None]
) -> None:
    """Until canceled, carry the sponsor's decisions to the page, and the chain's withdrawals to the collections.

    Each collection's table is written again whenever something has changed, also long after its campaign has ended.
    Then `on_change` is called with the collection, in a thread.
    """
    seen: dict[int, object] = {}
    tabled: dict[int, object] = {}
    history = client.history

    def update(collection: Collection) -> None:
        rounds.close_if_over(history, collection)
        campaigns, running = collection.state.campaigns, rounds.running_campaigns(history, collection)
        events = [len(history.find(kind, job_id=each)) for kind in (Revealed, Revoked) for each in campaigns]
        version = (collection.state.entries, events, running)
        if seen.get(collection.number) != version or not (collection.path / TABLE_FILE).exists():
            for campaign in campaigns:
                intake.add_submissions(ledger, history, campaign)
            indexing.index(ledger, collection, running)
            recording.record_news(ledger, collection, has_votes=True)
            write_table(ledger, collection)
            on_change(collection)
            seen[collection.number] = version
        texts = (version, collection.state.texts.changes, (collection.path / TEXTS_TABLE_FILE).exists())
        if collection.terms.recording_column and tabled.get(collection.number) != texts:
            parts.write_table(collection)
            tabled[collection.number] = texts

    def update_all() -> None:
        for collection in collections.all():
            update(collection)

    await intake.repeat_update(partial(asyncio.to_thread, update_all), is_over=lambda: False)
