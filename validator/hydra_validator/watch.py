"""A validator's view of the chain: one task follows the poller while the agents wait on conditions."""

import asyncio
import contextvars
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, TypeVar

from hydra_node.chain.bindings.base import ContractEvent, E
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
SEED_RETRY_SECONDS = 1.0
SEED_SECONDS = 20.0  # relays publish a round a little after its time, and a chain's clock may be ahead
CHAIN_THREADS = 256  # a transaction occupies one until it is mined
T = TypeVar("T")


class ChainMonitor:
    """The deployment's event history and the chain time, kept current by `run`."""

    def __init__(self, client: ChainClient, report: Listener) -> None:
        self.client = client
        self.now = 0  # chain time, seconds
        self.urgent: set[int] = set()  # the jobs in which this validator has a seat, a vote or an unchecked result
        self.is_connected = True  # whether the latest poll has succeeded
        self._report = report
        self._history = client.history
        self._seeds: dict[bytes, bytes] = {}  # by block hash
        self._final_time = 0  # of the latest block that is known to be final, and whose events are known to be complete
        self._time_of_final_block = lru_cache(1)(lambda number: int(client.rpc.w3.eth.get_block(number)["timestamp"]))
        self._updated = asyncio.Condition()
        self._threads = ShrinkingPool(CHAIN_THREADS, "chain")

    async def call(self, function: Callable[..., T], /, *args: Any) -> T:
        """Run a blocking chain call in a pool that judges never use, so that no job can delay a vote."""
        run = partial(contextvars.copy_context().run, function, *args)
        return await asyncio.get_running_loop().run_in_executor(self._threads, run)

    @property
    def turn_seconds(self) -> int:
        """How long a validator waits for each one ranked before it to send a transaction that any of them could."""
        return 2 if self.client.deployment.chain_id in LOCAL_CHAINS else 30

    async def run(self) -> None:
        """Follow the chain until canceled, also through RPC outages."""
        updates = self.client.poller.subscribe()
        while True:
            try:
                # The tick also applies a new urgency, which the agents set after each update.
                if await updates.next(Urgency.WORKING if self.urgent else Urgency.IDLE, tick=TICK_SECONDS):
                    self.is_connected = True
                self.now = self._history.now
            except (RpcUnavailableError, RpcError) as error:
                self.is_connected = False
                self._report(Notice(str(error), CommonTopic.CHAIN_UNAVAILABLE))
            async with self._updated:
                self._updated.notify_all()

    def find(self, kind: type[E], /, *, final: bool = False, **values: Any) -> list[E]:
        """Return the matching events in chain order; with `final`, only finalized ones."""
        return self._history.find(kind, final=final, **values)

    def is_member(self, job_id: int) -> bool:
        """Return whether this validator has accepted a job in its latest draw."""
        draw = len(self.find(DrawRequested, job_id=job_id))
        return bool(self.find(Accepted, job_id=job_id, validator=self.client.address, draw=draw))

    async def until(self, probe: Callable[[], T]) -> T:
        """Return the first truthy result of `probe`, which is called now and after each update."""
        async with self._updated:
            return await self._updated.wait_for(probe)

    async def next_update(self) -> None:
        """Wait until the next poll has finished, or for a tick if that comes first."""
        async with self._updated:
            await self._updated.wait()

    def is_final(self, time: int) -> bool:
        """Return whether no reorg can change the chain up to a time, and the history has all of that. Blocking."""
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
        """Wait for the beacon's seed that was unknown when `event` occurred. Raises SeedUnavailableError."""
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
