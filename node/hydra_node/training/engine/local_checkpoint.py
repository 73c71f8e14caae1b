"""On-disk checkpoint of the full training state, for resuming after all trainers stop at once."""

import asyncio
import contextlib
import logging
from collections.abc import Generator, Iterable
from pathlib import Path

import numpy as np
from blake3 import blake3

from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.storage.disk import atomic_write
from hydra_node.training.engine.workload import TrainingWorkload

log = logging.getLogger(__name__)

_DIGEST = 32


class LocalCheckpoint:
    """An atomically replaced file with the collective's resumable state, followed by its BLAKE3 digest.

    `run` saves after this process's first step and then every `every` steps, or later if a write is still in progress.
    """

    def __init__(self, file: Path, every: int = 1) -> None:
        self._file = file
        self._every = every
        self._due = asyncio.Event()
        self._started = False

    def read(self) -> Buffer | None:
        """Return the saved state as a writable buffer, or None if it is missing or corrupt."""
        try:
            data = np.fromfile(self._file, np.uint8)
        except FileNotFoundError:
            return None
        content = data[:-_DIGEST].data
        if blake3(content).digest() != data[-_DIGEST:].tobytes():
            log.warning("checkpoint %s is corrupt; restarting without local state", self._file)
            return None
        return content

    def on_step(self, step: int) -> None:
        """Schedule a save if one is due after the committed `step`."""
        if not self._started or (step + 1) % self._every == 0:
            self._started = True
            self.request()

    def request(self) -> None:
        """Schedule a save."""
        self._due.set()

    async def run(self, collective: Collective, workload: TrainingWorkload) -> None:
        """Save checkpoints as they become due, until canceled."""
        while True:
            await self._due.wait()
            self._due.clear()
            await self.save_in_place(collective, workload)

    async def save_in_place(self, collective: Collective, workload: TrainingWorkload) -> None:
        """Like `save`, without copying the state. The next optimizer step waits for the write, but not for fsync."""

        def read() -> Generator[Buffer, None, None]:
            with workload.frozen() as state:
                if (payload := collective.pack_checkpoint(state.step, *state.buffers())) is None:
                    raise LookupError(f"no commit point for step {state.step}")
                yield from payload

        def write() -> None:
            with contextlib.closing(read()) as payload:
                self._write(payload)

        try:
            await asyncio.to_thread(write)
        except LookupError as error:
            log.debug("skipped the local checkpoint: %s", error)
        except (HydraError, OSError) as error:
            log.warning("failed to save the local checkpoint: %s", error)

    async def save(self, collective: Collective) -> int:
        """Save the latest state and return its size in bytes. Failures are only logged, so that training continues."""
        size = 0
        try:
            payload = await collective.checkpoint()
            if payload is not None:
                size = sum(map(len, payload))
                await asyncio.to_thread(self._write, payload)
        except (HydraError, OSError) as error:
            log.warning("failed to save the local checkpoint: %s", error)
        return size

    def delete(self) -> None:
        self._file.unlink(missing_ok=True)

    def _write(self, payload: Iterable[Buffer]) -> None:
        hasher = blake3()
        with atomic_write(self._file) as file:
            for part in payload:
                hasher.update(part)
                file.write(part)
            file.write(hasher.digest())
