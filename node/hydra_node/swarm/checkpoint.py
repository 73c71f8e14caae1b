"""On-disk checkpoint of the full training state, for resuming after all members stop at once."""

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path

import numpy as np
from blake3 import blake3

from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.ipfs.disk import atomic_write
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)

_DIGEST = 32


class LocalCheckpoint:
    """An atomically replaced file with the all-reduce's resumable state, followed by its BLAKE3 digest."""

    def __init__(self, file: Path) -> None:
        self._file = file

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

    def _write(self, payload: Iterable[Buffer]) -> None:
        hasher = blake3()
        with atomic_write(self._file) as file:
            for part in payload:
                hasher.update(part)
                file.write(part)
            file.write(hasher.digest())
