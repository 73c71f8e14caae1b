"""The pinset (`pins/CID`), the wantlist (`wanted/CID`) and public roots (`public/CID`)."""

import contextlib
from pathlib import Path

from hydra_node.ipfs.errors import InvalidCidError, NotPinnedError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system.filesystem import sync_directory


class Pins:
    """The pin and wantlist files. `BlockStore` handles locking and checks that pinned blocks exist."""

    def __init__(self, directory: Path) -> None:
        self.folder = directory / "pins"
        self.wanted_folder = directory / "wanted"
        self.public_folder = directory / "public"
        self._parsed: dict[str, Cid] = {}

    def add(self, cid: Cid) -> None:
        """Write a pin durably and remove the CID from the wantlist."""
        (self.folder / str(cid)).touch()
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
        return list(self._list(self.wanted_folder).values())

    def public(self) -> list[Cid]:
        return list(self._list(self.public_folder).values())

    def pinned(self) -> set[Cid]:
        # Pinsets are large and listed often, so each name is parsed only once.
        self._parsed = self._list(self.folder)
        return set(self._parsed.values())

    def _list(self, folder: Path) -> dict[str, Cid]:
        """Return the CIDs in a folder by file name, ignoring unrelated files."""
        found = {}
        for name in sorted(path.name for path in folder.iterdir()):
            with contextlib.suppress(InvalidCidError):
                found[name] = self._parsed.get(name) or Cid.parse(name)
        return found
