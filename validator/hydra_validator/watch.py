"""A validator's view of the chain. One task follows the chain, and all other tasks wait for conditions on it.

A *reorg* replaces the latest blocks of a chain. A block is *final* once it is so deep that no reorg is expected to
reach it. *Chain time* is the time in seconds that the contracts see, which can differ from this machine's clock.
"""

import asyncio
import contextvars
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Accepted, DrawRequested
from hydra_node.chain.contracts import beacon
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.finality import LOCAL_CHAINS, finality_depth
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.events import Listener, Notice
from hydra_node.events import Topic as CommonTopic
from hydra_node.system.threads import ShrinkingPool

TICK_SECONDS = 0.5  # between an agent's looks at its peers and its own work, which need no request
IDLE_TICK_SECONDS = 5.0
SETTLING_SECONDS = 10.0  # after an event, within which the agents have said whether it makes a job urgent
SEED_RETRY_SECONDS = 1.0
SEED_SECONDS = 20.0  # relays publish a round a little after its time, and a chain's clock may be ahead
CHAIN_THREADS = 256  # a transaction occupies one until it is mined


class ChainMonitor:
    """Keeps the contracts' events and the chain time current, and lets a validator's tasks wait for changes in them.

    Nothing changes unless `run` is running.

    Attributes:
        client: The connection to the contracts, with the validator's wallet if it has one.
        now: The latest chain time in seconds. It is 0 until the first poll.
        urgent: The IDs of the jobs that need quick reactions. The chain is polled less often while this is empty.
        is_connected: Whether the latest poll has succeeded.
    """

    def __init__(self, client: ChainClient, report: Listener) -> None:
        self.client = client
        self.now = 0
        self.urgent: set[int] = set()
        self.is_connected = True
        self._report = report
        self._history = client.history
        self._seeds: dict[bytes, bytes] = {}  # by block hash
        self._final_time = 0  # of the latest block that is known to be final, and whose events are known to be complete
        self._time_of_final_block = lru_cache(1)(lambda number: int(client.rpc.w3.eth.get_block(number)["timestamp"]))
        self._updated = asyncio.Condition()
        self._threads = ShrinkingPool(CHAIN_THREADS, "chain")

    async def call[T](self, function: Callable[..., T], /, *args: Any) -> T:
        """Run a blocking call to the chain in a thread, and return its result.

        The threads are reserved for such calls, so a job whose downloads hang cannot delay a vote.
        """
        run = partial(contextvars.copy_context().run, function, *args)
        return await asyncio.get_running_loop().run_in_executor(self._threads, run)

    @property
    def turn_seconds(self) -> int:
        """The seconds that a validator waits for each one ranked before it, when any of them could send a transaction.

        Taking turns means that usually only one validator pays the gas.
        """
        return 2 if self.client.deployment.chain_id in LOCAL_CHAINS else 30

    async def run(self) -> None:
        """Follow the chain until canceled, and wake the waiting tasks after each poll. Outages are reported and
        survived.
        """
        updates = self.client.poller.subscribe()
        changes, active_at = None, time.monotonic()
        while True:
            if self.urgent or changes != self._history.changes:
                changes, active_at = self._history.changes, time.monotonic()
            # The tick also applies a new urgency, which the agents set after each update.
            tick = TICK_SECONDS if time.monotonic() - active_at < SETTLING_SECONDS else IDLE_TICK_SECONDS
            try:
                if await updates.next(Urgency.WORKING if self.urgent else Urgency.IDLE, tick=tick):
                    self.is_connected = True
                self.now = self._history.now
            except (RpcUnavailableError, RpcError) as error:
                self.is_connected = False
                self._report(Notice(str(error), CommonTopic.CHAIN_UNAVAILABLE))
            async with self._updated:
                self._updated.notify_all()

    def find[E: ContractEvent](self, kind: type[E], /, *, final: bool = False, **values: Any) -> list[E]:
        """Return the contract events of a `kind` whose fields have the given `values`, in the order of the chain.

        With `final`, the events of blocks that a reorg could still remove are left out.
        """
        return self._history.find(kind, final=final, **values)

    def is_member(self, job_id: int) -> bool:
        """Return whether this validator is on a job's committee, that is, has accepted the job's latest draw."""
        draw = len(self.find(DrawRequested, job_id=job_id))
        return bool(self.find(Accepted, job_id=job_id, validator=self.client.address, draw=draw))

    async def until[T](self, probe: Callable[[], T]) -> T:
        """Wait until `probe` returns a truthy value, and return that value.

        `probe` is called now and after each poll.
        """
        async with self._updated:
            return await self._updated.wait_for(probe)

    async def next_update(self) -> None:
        """Wait until the next poll of the chain has finished, or for a tick if that comes first."""
        async with self._updated:
            await self._updated.wait()

    def is_final(self, time: int) -> bool:
        """Return whether no reorg can change the chain up to a chain `time`. This blocks.

        If it returns True, all events up to that time have also been fetched.
        """
        if time <= self._final_time:
            return True
        final_time = self._finalized_time()
        if time > final_time:
            return False
        self._history.refresh()  # a poll may lack the newest events, and a ballot on other inputs would be slashed
        self._final_time = final_time
        return True

    def _finalized_time(self) -> int:
        depth = finality_depth(self.client.deployment.chain_id)
        if not depth:
            return self.now
        final = max(self.client.deployment.block, self._history.latest_block_number - depth)
        return min(self.now, self._time_of_final_block(final))

    async def until_time(self, timestamp: int) -> None:
        """Wait until chain time has reached `timestamp`."""
        await self.until(lambda: self.now >= timestamp)

    async def seed_after(self, event: ContractEvent) -> bytes:
        """Wait for the first seed of the randomness beacon that nobody could know when `event` occurred, and return it.

        Raises:
            SeedUnavailableError: The seed is due, but no source has provided it for `SEED_SECONDS`.
        """
        if event.block_hash not in self._seeds:
            await self.until_time(await self.call(beacon.seed_time, self.client, event))
            deadline = time.monotonic() + SEED_SECONDS
            while event.block_hash not in self._seeds:
                try:
                    self._seeds[event.block_hash] = await self.call(beacon.seed_after, self.client, event)
                except beacon.SeedUnavailableError:
                    if time.monotonic() > deadline:
                        raise
                    await asyncio.sleep(SEED_RETRY_SECONDS)
        return self._seeds[event.block_hash]
