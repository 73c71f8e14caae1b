"""Contributions that were sent, but that the journal does not hold with a committed step (decision 0074)."""

import time
from pathlib import Path
from typing import NamedTuple


class SavedContribution(NamedTuple):
    """The file of a contribution to `step` that was computed from the state with `pre_digest`."""

    step: int
    pre_digest: bytes
    path: Path


class UnconfirmedContributions:
    """A directory with one file per contribution. A step that is planned again can have several.

    Files are not synced: they survive a killed process, and those of short steps are deleted before they reach the
    disk. One that a power failure damages matches no record, so claiming it has no effect.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def save(self, step: int, pre_digest: bytes, vector: memoryview) -> None:
        """Store a contribution before it is sent. Raises OSError."""
        self._directory.mkdir(exist_ok=True)
        temporary = self._directory / "partial"
        try:
            temporary.write_bytes(vector)
            temporary.replace(self._directory / f"{step}-{pre_digest.hex()}-{time.time_ns()}.bin")
        finally:
            temporary.unlink(missing_ok=True)

    def up_to(self, last: int) -> list[SavedContribution]:
        """Return the contributions to steps 0..last in ascending order."""
        names = {path: path.name.split("-") for path in self._directory.glob("[0-9]*.bin")}
        saved = (SavedContribution(int(name[0]), bytes.fromhex(name[1]), path) for path, name in names.items())
        return sorted(each for each in saved if each.step <= last)

    def discard(self, step: int) -> None:
        """Delete the contributions to a step."""
        for path in self._directory.glob(f"{step}-*.bin"):
            path.unlink(missing_ok=True)
