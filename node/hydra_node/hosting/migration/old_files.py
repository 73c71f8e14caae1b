"""Read the block stores, databases and secret records of an earlier release, without changing any.

The usual readers would not do. They put a damaged block into quarantine, delete a damaged record, and migrate a
database as they open it.
"""

import contextlib
from pathlib import Path

from hydra_node.chain.rpc import hosted_url
from hydra_node.hosting.folder import HostFolder
from hydra_node.ipfs.errors import BlockNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import FileWalk
from hydra_node.session import config as settings
from hydra_node.system import filesystem


def node_folders(folder: HostFolder) -> list[Path]:
    """Return the data directories that the host's services and its owner have for the network in `folder`."""
    label, home = hosted_url.label_of(folder.identity().public_key), folder.path.parent
    found = [*sorted(folder.path.glob(f"*/nodes/*/{label}")), *sorted(home.glob(f"nodes/*/{label}"))]
    if chosen := settings.current(home).get("data_dir"):
        found += [Path(chosen).expanduser(), Path(chosen).expanduser() / label]
    return found


class OldBlocks:
    """Reads each block from whichever of several nodes' data directories has it intact."""

    def __init__(self, nodes: list[Path]) -> None:
        self.nodes = nodes

    def block(self, cid: Cid) -> bytes:
        """Return the verified bytes of a block. Raises BlockNotFoundError."""
        name = cid.digest.hex()
        for node in self.nodes:
            with contextlib.suppress(OSError):
                data = filesystem.read_shared(node / "store" / "blocks" / name[:2] / name)
                if cid.matches(data):
                    return data
        raise BlockNotFoundError(f"no block store of this home has {cid} intact")

    def cat(self, cid: Cid, max_bytes: int | None = None) -> bytes:
        """Return the contents of a file. Raises StorageError if it is missing, malformed or too large."""
        walk, chunks = FileWalk(cid, max_bytes), []
        while walk.wanted is not None:
            chunks.append(walk.feed(self.block(walk.wanted)))
        return b"".join(chunks)
