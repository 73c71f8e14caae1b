"""Waiting for events, and reading them without the event store."""

import asyncio
from collections.abc import Callable

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.events.logs import EventLog
from hydra_node.chain.events.store import EventStore

POLL_SECONDS = 0.3


async def wait_for_event[E: ContractEvent](
    history: EventStore, seek: Callable[[EventStore], list[E]], what: str, timeout: float
) -> E:
    """Refresh `history` until `seek` finds events, and return the first."""
    try:
        async with asyncio.timeout(timeout):
            while True:
                await asyncio.to_thread(history.refresh)
                if found := seek(history):
                    return found[0]
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        raise AssertionError(f"{what} was not seen on chain in {timeout:.0f} s") from None


def read_events(log: EventLog, from_block: int, to_block: int | None = None) -> list[ContractEvent]:
    """Return the events of an inclusive block range, by default up to the latest block."""
    last = log.tip()[0] if to_block is None else to_block
    records = [record for batch in log.batches(from_block, last) for record in batch.records]
    return list(filter(None, map(log.event, records)))
