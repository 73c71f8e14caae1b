"""What a host's page does for its collections by itself: it records the news of others, and writes their tables."""

import asyncio
from functools import partial

from hydra_node.campaigns import intake, rounds
from hydra_node.campaigns.exchange import serve_reviews
from hydra_node.chain.bindings.events import Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collection import parts
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.tables import CollectionTables
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.p2p.host import Host
from hydra_node.tasks.retries import RetryRule
from hydra_node.tasks.runner import Runner

_RETRIES = RetryRule(first_seconds=intake.MIN_PAUSE_SECONDS, max_seconds=intake.MAX_PAUSE_SECONDS)


async def keep_collections(host: Host, client: ChainClient, collections: Collections, book: PeopleStore) -> None:
    """Until canceled, record the chain's submissions and withdrawals, the validator's checks, and who is removed.

    Each collection's tables are written again whenever something has changed, also long after its campaign has ended.
    Members who sponsor a campaign get its votes, and their decisions are recorded too.
    """
    history = client.history
    runner = Runner[str](_RETRIES)  # so that a table which is open in a spreadsheet holds up nothing else
    seen: dict[int, object] = {}
    tables: dict[int, CollectionTables] = {}

    def update(collection: Collection) -> None:
        number, campaigns = collection.number, collection.state.campaigns
        rounds.close_if_over(history, collection)
        events = [len(history.find(kind, job_id=each)) for kind in (Revealed, Revoked) for each in campaigns]
        if seen.get(number) != events:
            intake.take_submissions(collection, history)
            seen[number] = events

    def write_tables(collection: Collection) -> None:
        number, ended = collection.number, rounds.ended_campaigns(history, collection)
        if number not in tables or tables[number].ended != ended:
            tables[number] = CollectionTables(collection, ended)
        tables[number].write()

    async def follow(collection: Collection) -> None:
        await asyncio.to_thread(update, collection)
        for campaign in rounds.running_campaigns(history, collection):
            await intake.receive_checks(client, host, campaign, collection)

    async def update_all() -> None:
        await runner.attempt("noting who is removed", partial(asyncio.to_thread, ignore_removed, collections, book))
        for each in await asyncio.to_thread(collections.all):
            await runner.attempt(f"following collection {each.path.name}", partial(follow, each))
            await runner.attempt(f"writing the tables in {each.path}", partial(asyncio.to_thread, write_tables, each))

    await serve_reviews(host, history, collections)
    await intake.repeat_update(update_all, is_over=lambda: False)


def ignore_removed(collections: Collections, book: PeopleStore) -> None:
    """Note in each collection whose texts and votes do not count, because the organizer has removed them. Blocking."""
    removed = [each.account for each in book.everybody() if each.state is PersonState.REMOVED]
    for collection in collections.all():
        parts.ignore_authors(collection, removed)
