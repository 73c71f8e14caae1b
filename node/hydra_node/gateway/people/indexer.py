"""Keep the page's review database, the host's collections and the chain in step with one another."""

import asyncio
from functools import partial

from hydra_node.chain.bindings.events import Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.collection.folder import TABLE_FILE, Collection, Collections
from hydra_node.roles.sponsor.campaigns.review import indexing, intake, recording
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewLedger
from hydra_node.roles.sponsor.campaigns.review.table import write_table


async def keep_indexed(client: ChainClient, ledger: ReviewLedger, collections: Collections) -> None:
    """Until canceled, carry the sponsor's decisions to the page, and the chain's withdrawals to the collections.

    Each collection's table is written again whenever something has changed, also long after its campaign has ended.
    """
    seen: dict[int, object] = {}
    history = client.history

    def update(collection: Collection) -> None:
        campaign = collection.terms.campaign
        is_over = bool(job_state(history, campaign).ended_at)
        events = [len(history.find(kind, job_id=campaign)) for kind in (Revealed, Revoked)]
        version = (collection.state.entries, events, is_over)
        if seen.get(campaign) != version or not (collection.path / TABLE_FILE).exists():
            intake.add_submissions(ledger, history, campaign)
            indexing.index(ledger, collection, is_over=is_over)
            recording.record_news(ledger, collection, has_votes=True)
            write_table(ledger, collection)
            seen[campaign] = version

    def update_all() -> None:
        for collection in collections.all():
            update(collection)

    await intake.repeat_update(partial(asyncio.to_thread, update_all), is_over=lambda: False)
