"""Chooses the one process that runs a wallet's peer, among those that share its data directory.

Two processes with one peer key would receive each other's traffic, but a command, the background daemon and a trainer
may all be running. The process with the highest `registry.Rank` runs the peer, and another takes over when it exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.errors import HydraError
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.session.registry import Rank, Registration, processes
from hydra_node.system import terminal

if TYPE_CHECKING:
    from hydra_node.p2p.host import Host


log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
RETRY_SECONDS = 10.0
TAKEOVER_SECONDS = 60.0
Start = Callable[[], contextlib.AbstractAsyncContextManager["Host"]]


class ElectionCandidate:
    """Runs the peer of a data directory in this process, whenever no other process has a better claim to do so.

    Args:
        folder: The data directory.
        me: This process's entry in that directory's registry, which holds its rank.
        start: Returns a context manager that runs the peer.

    Attributes:
        host: The running peer and its services while this process has them, and otherwise None.
    """

    def __init__(self, folder: Path, me: Registration, start: Start) -> None:
        self._folder = folder
        self._me = me
        self._start = start
        self._running = contextlib.AsyncExitStack()
        self.host: Host | None = None

    @contextlib.asynccontextmanager
    async def run_election(self) -> AsyncIterator[None]:
        """For the duration of an `async with` block, start and stop the peer as other processes come and go.

        A request to stop this process cancels the calling task. With the rank EXCLUSIVE, `host` is set on entry and
        never changes.

        Raises:
            DirectoryBusyError: Another process has the same rank, which only commands may share, or does not yield.
            HydraError: The peer failed to start.
        """
        rank = self._me.record.rank
        caller = asyncio.current_task()
        assert caller is not None
        if rank > Rank.COMMAND and sum(each.rank == rank for each in processes(self._folder).values()) > 1:
            raise self._busy()
        async with self._running, TaskOwner() as tasks:
            tasks.start(self._cancel_on_stop(caller))
            await self._step()
            if rank is Rank.EXCLUSIVE:
                await self._take_over()
            else:
                tasks.start(self._follow())
            yield

    async def _take_over(self) -> None:
        for _ in range(int(TAKEOVER_SECONDS / POLL_SECONDS)):
            if self.host is not None:
                return
            await asyncio.sleep(POLL_SECONDS)
            await self._step()
        if self.host is None:
            raise self._busy()

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                await self._step()
            except (HydraError, OSError) as error:
                log.warning("failed to start the node: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _step(self) -> None:
        """Start or stop the node as the registry requires. The directory's lock breaks ties."""
        live = processes(self._folder).values()
        if any(each.rank > self._me.record.rank for each in live):
            if self.host is not None:
                self.host = None
                await self._running.aclose()
        elif self.host is None and not any(each.address for each in live):
            with contextlib.suppress(DirectoryBusyError):
                self.host = await self._running.enter_async_context(self._start())
        address = str(self.host.address) if self.host else ""
        if address != self._me.record.address:
            self._me.update(address=address)

    async def _cancel_on_stop(self, caller: asyncio.Task[object]) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._me.must_stop:
                caller.cancel()
                return

    def _busy(self) -> DirectoryBusyError:
        return DirectoryBusyError(
            f"another process runs a node in {self._folder}",
            remedy=f"see: hydra-node volunteer status --data-dir {terminal.quote(self._folder)}; "
            "stop it, or choose another --data-dir",
        )
