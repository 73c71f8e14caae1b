"""The whole state of a training on this disk, so that it goes on even if all trainers were gone at once."""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from blake3 import blake3

from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.storage.disk import replacing

log = logging.getLogger(__name__)

_DIGEST = 32


class LocalCheckpoint:
    """One file: what `Collective.kept` gives, and its BLAKE3. A newer state replaces it as a whole.

    `run` writes it after the first step that this process sees, then every `every` steps, or later if the one before is
    still being written. The training waits for a copy in memory alone.
    """

    def __init__(self, file: Path, every: int = 1) -> None:
        self._file = file
        self._every = every
        self._due = asyncio.Event()
        self._begun = False

    def read(self) -> Buffer | None:
        """What was kept last, to be changed in place; None if there is nothing, or if the disk has damaged it."""
        try:
            whole = np.fromfile(self._file, np.uint8)
        except FileNotFoundError:
            return None
        content = whole[:-_DIGEST].data
        if blake3(content).digest() != whole[-_DIGEST:].tobytes():
            log.warning("%s is damaged: this trainer comes back without a state of its own", self._file)
            return None
        return content

    def stepped(self, step: int) -> None:
        """The step of that number was committed."""
        if not self._begun or (step + 1) % self._every == 0:
            self._begun = True
            self._due.set()

    async def run(self, collective: Collective) -> None:
        """Works until it is cancelled; a full disk costs the state on it, not the training."""
        while True:
            await self._due.wait()
            self._due.clear()
            await self.save(collective)

    async def save(self, collective: Collective) -> int:
        """Keeps the newest state if it can; how many bytes it has."""
        size = 0
        try:
            payload = await collective.kept()
            if payload is not None:
                size = sum(map(len, payload))
                await asyncio.to_thread(self._write, payload)
        except (HydraError, OSError) as error:
            log.warning("the training's state could not be kept on this disk: %s", error)
        return size

    def forget(self) -> None:
        """The training is over."""
        self._file.unlink(missing_ok=True)

    def _write(self, payload: Sequence[Buffer]) -> None:
        hasher = blake3()
        with replacing(self._file) as file:
            for part in payload:
                hasher.update(part)
                file.write(part)
            file.write(hasher.digest())
