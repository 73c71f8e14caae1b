"""Which content a store keeps, and which it wants: one small file each, named by its CID.

pins/CID            kept: "recursive" or "direct"
wanted/CID          to be fetched and pinned (keeper.py)

Files with other names are not the store's and are left alone.
"""

import contextlib
import os
import secrets
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path

from hydra_node.storage.disk import sync_directory, write
from hydra_node.storage.errors import InvalidCidError, NotPinnedError
from hydra_node.storage.ipld.cid import Cid


class PinMode(StrEnum):
    """What a pin keeps: the block and all below it, or the block alone."""

    RECURSIVE = "recursive"
    DIRECT = "direct"


class Pins:
    """The files; whether the content is here is for the block store to know, which also holds the lock for changes."""

    def __init__(self, directory: Path, tmp: Path) -> None:
        self.folder = directory / "pins"
        self.wanted_folder = directory / "wanted"
        self._tmp = tmp
        self._known: dict[tuple[str, int, int], tuple[Cid, PinMode]] = {}

    def set(self, cid: Cid, mode: PinMode) -> None:
        """Keep it from now on, durably; it is no longer wanted then."""
        temporary = self._tmp / f"pin-{secrets.token_hex(8)}"
        write(temporary, mode.encode(), sync=True)
        temporary.replace(self.folder / str(cid))
        sync_directory(self.folder)
        (self.wanted_folder / str(cid)).unlink(missing_ok=True)

    def remove(self, cid: Cid) -> None:
        """Neither keep nor want it; raises NotPinnedError."""
        (self.wanted_folder / str(cid)).unlink(missing_ok=True)
        try:
            (self.folder / str(cid)).unlink()
        except FileNotFoundError as error:
            raise NotPinnedError(f"{cid} is not pinned") from error
        sync_directory(self.folder)

    def want(self, cid: Cid) -> None:
        """Note that it shall be fetched and pinned."""
        (self.wanted_folder / str(cid)).touch()
        sync_directory(self.wanted_folder)

    def wanted(self) -> list[Cid]:
        """What is to be fetched and pinned."""
        return [cid for cid, _path in _named_by_cid(self.wanted_folder)]

    def all(self) -> dict[Cid, PinMode]:
        """Every pin and its mode."""
        # A change makes another file, so each is read once: there may be many, and many ask.
        known, found = self._known, {}
        for file in sorted(os.scandir(self.folder), key=lambda file: file.name):
            with contextlib.suppress(
                FileNotFoundError, InvalidCidError
            ):  # removed by another process meanwhile; no pin
                version = file.name, file.inode(), file.stat().st_mtime_ns
                if version in known:
                    found[version] = known[version]
                elif mode := self.mode(cid := Cid.parse(file.name)):
                    found[version] = cid, mode
        self._known = found
        return dict(found.values())

    def mode(self, cid: Cid) -> PinMode | None:
        """How a CID is pinned, if it is."""
        try:
            # A damaged file keeps as much as it may have meant.
            direct = (self.folder / str(cid)).read_bytes() == PinMode.DIRECT.encode()
        except FileNotFoundError:
            return None
        return PinMode.DIRECT if direct else PinMode.RECURSIVE


def _named_by_cid(folder: Path) -> Iterator[tuple[Cid, Path]]:
    for path in sorted(folder.iterdir()):
        with contextlib.suppress(InvalidCidError):
            yield Cid.parse(path.name), path
