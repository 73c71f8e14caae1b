"""The pinset (`pins/CID`, containing the pin mode), the wantlist (`wanted/CID`) and public roots (`public/CID`)."""

import contextlib
import os
import secrets
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path

from hydra_node.filesystem import sync_directory
from hydra_node.storage.disk import write
from hydra_node.storage.errors import InvalidCidError, NotPinnedError
from hydra_node.storage.ipld.cid import Cid


class PinMode(StrEnum):
    """Whether a pin protects an entire DAG or only its root block."""

    RECURSIVE = "recursive"
    DIRECT = "direct"


class Pins:
    """The pin and wantlist files. `BlockStore` handles locking and checks that pinned blocks exist."""

    def __init__(self, directory: Path, tmp: Path) -> None:
        self.folder = directory / "pins"
        self.wanted_folder = directory / "wanted"
        self.public_folder = directory / "public"
        self._tmp = tmp
        self._cache: dict[tuple[str, int, int], tuple[Cid, PinMode]] = {}

    def set(self, cid: Cid, mode: PinMode) -> None:
        """Write a pin durably and remove the CID from the wantlist."""
        temporary = self._tmp / f"pin-{secrets.token_hex(8)}"
        write(temporary, mode.encode(), sync=True)
        temporary.replace(self.folder / str(cid))
        sync_directory(self.folder)
        (self.wanted_folder / str(cid)).unlink(missing_ok=True)

    def remove(self, cid: Cid) -> None:
        """Remove a CID from the wantlist and the pinset. Raises NotPinnedError."""
        (self.wanted_folder / str(cid)).unlink(missing_ok=True)
        try:
            (self.folder / str(cid)).unlink()
        except FileNotFoundError as error:
            raise NotPinnedError(f"{cid} is not pinned") from error
        sync_directory(self.folder)

    def want(self, cid: Cid) -> None:
        (self.wanted_folder / str(cid)).touch()
        sync_directory(self.wanted_folder)

    def wanted(self) -> list[Cid]:
        return [cid for cid, _path in _named_by_cid(self.wanted_folder)]

    def public(self) -> list[Cid]:
        return [cid for cid, _path in _named_by_cid(self.public_folder)]

    def all(self) -> dict[Cid, PinMode]:
        # Every update replaces the file, so cache by inode and mtime: pinsets are large and listed often.
        cache, found = self._cache, {}
        for file in sorted(os.scandir(self.folder), key=lambda file: file.name):
            with contextlib.suppress(FileNotFoundError, InvalidCidError):  # removed concurrently, or not a pin file
                version = file.name, file.inode(), file.stat().st_mtime_ns
                if version in cache:
                    found[version] = cache[version]
                elif mode := self.mode(cid := Cid.parse(file.name)):
                    found[version] = cid, mode
        self._cache = found
        return dict(found.values())

    def mode(self, cid: Cid) -> PinMode | None:
        try:
            # Treat a corrupt pin file as recursive, so that no data is lost.
            direct = (self.folder / str(cid)).read_bytes() == PinMode.DIRECT.encode()
        except FileNotFoundError:
            return None
        return PinMode.DIRECT if direct else PinMode.RECURSIVE


def _named_by_cid(folder: Path) -> Iterator[tuple[Cid, Path]]:
    for path in sorted(folder.iterdir()):
        with contextlib.suppress(InvalidCidError):
            yield Cid.parse(path.name), path
