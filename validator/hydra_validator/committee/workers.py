"""Threads and memory for the judges' computations. Anyone can open jobs, so no job may exhaust what others need."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import psutil

from hydra_node.chain.contracts.ceilings import MEMORY_SHARE

TURN_SECONDS = 60.0

T = TypeVar("T")


class Workers:
    """Runs each computation in its own thread, once its memory is free.

    A *trial* is work for a job that pays this validator nothing yet. Trials start in order of arrival, each when the
    previous one has ended or has had its turn of TURN_SECONDS. They take no memory while paid work is waiting for it.
    """

    def __init__(self) -> None:
        self.memory = int(MEMORY_SHARE * psutil.virtual_memory().total)
        self._reserved = self._paid_waiting = 0
        self._released = asyncio.Event()
        self._turn = asyncio.Lock()
        self._turn_ends = 0.0
        self._trial: asyncio.Future[Any] | None = None

    async def run(self, work: Callable[[], T], *, memory: int = 0, trial: bool = False) -> T:
        """Return the result of `work`, which needs `memory` bytes.

        Canceling the call drops work that has not started. Other work keeps its memory until its thread ends.
        """
        if not trial:
            self._paid_waiting += 1
            try:
                await self._until(lambda: self._fits(memory))
            finally:
                self._paid_waiting -= 1
                self._released.set()
            return await asyncio.shield(self._start(work, memory))

        def may_start() -> bool:
            return self._fits(memory) and not (memory and self._paid_waiting)

        while True:
            await self._until(may_start)  # outside the queue, or it would hold up smaller trials
            async with self._turn:
                if self._trial is not None:
                    await asyncio.wait([self._trial], timeout=max(0, self._turn_ends - time.monotonic()))
                if may_start():
                    self._trial = running = self._start(work, memory)
                    self._turn_ends = time.monotonic() + TURN_SECONDS
                    break
        running.add_done_callback(self._forget)
        return await asyncio.shield(running)

    def _fits(self, memory: int) -> bool:
        return not self._reserved or self._reserved + memory <= self.memory

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._released.clear()
            await self._released.wait()

    def _start(self, work: Callable[[], T], memory: int) -> asyncio.Future[T]:
        def release(_: object) -> None:
            self._reserved -= memory
            self._released.set()

        self._reserved += memory
        thread = ThreadPoolExecutor(1, "judge")
        running = asyncio.get_running_loop().run_in_executor(thread, work)
        thread.shutdown(wait=False)
        running.add_done_callback(release)
        return running

    def _forget(self, trial: asyncio.Future[Any]) -> None:
        """Drop the reference to a finished trial, whose result may hold a whole model."""
        if self._trial is trial:
            self._trial = None
