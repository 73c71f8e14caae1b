"""The block store as a sandbox sees it: one job's blocks, through the pipe to its parent.

The child has no socket and does not know the store's secret. Its `PipedClient` asks the parent's `BlockService`, which
checks each request and makes it with the parent's own `Blocks`.
"""

import contextlib
import math
from typing import Annotated

import msgspec

from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import INVALID_CONTENT, InvalidCidError, StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.system.sandbox import wire

_MAX_TAG_LENGTH = 256


class _Get(msgspec.Struct, tag=True):
    cid: bytes


class _Put(msgspec.Struct, tag=True):
    codec: Multicodec
    blocks: Annotated[list[Annotated[bytes, msgspec.Meta(max_length=MAX_BLOCK_BYTES)]], msgspec.Meta(max_length=64)]


class _Pin(msgspec.Struct, tag=True):
    cid: bytes


class BlockService:
    """Answers the requests for IPFS blocks that the sandboxed processes of one job send to their parent process.

    A child may read only what `allow` has named, and what that links to. The store asks peers for any block that it
    lacks, so a child that could choose a CID could send them a message in it, such as a piece of a private file.

    Args:
        ipfs: The parent's client.
        tag: The prefix of the named pins under which children may keep files. Without one, they may only read.
        max_bytes: Once children have read distinct blocks of more than so many bytes, reading raises TooLargeError.
    """

    def __init__(self, ipfs: Blocks, tag: str = "", max_bytes: float = math.inf) -> None:
        self._ipfs = ipfs
        self._tag = tag
        self._bytes_left = max_bytes
        self._readable: set[Cid] = set()
        self._read: set[Cid] = set()
        self._written: set[Cid] = set()

    def allow(self, *roots: str) -> None:
        """Let the sandboxed processes read the files, folders or datasets with these CIDs."""
        for root in roots:
            with contextlib.suppress(InvalidCidError):  # the child finds that out, and says what it means for the job
                self._readable.add(Cid.parse(root))

    def serve(self, query: bytes) -> bytes:
        """Check and carry out a sandboxed process's encoded request to read, write or pin blocks, and answer it.

        Blocking. Raises StorageError if the request is not allowed or fails, and msgspec.DecodeError if it is
        malformed.
        """
        request = msgspec.msgpack.decode(query, type=_Get | _Put | _Pin)
        if isinstance(request, _Get):
            return self._get(Cid.from_bytes(request.cid))
        if not self._tag:
            raise StorageError("this sandbox may not write to the block store")
        if isinstance(request, _Put):
            self._put(request.codec, request.blocks)
        else:
            self._pin(Cid.from_bytes(request.cid))
        return b""

    def _get(self, cid: Cid) -> bytes:
        if cid not in self._readable:
            raise StorageError(f"this sandbox may not read {cid}", expected="a block of its job")
        if self._bytes_left < 0:
            raise TooLargeError("the job's files are too large", expected="at most the size that they declare")
        block = self._ipfs.block(cid)
        if cid not in self._read:
            self._read.add(cid)
            self._bytes_left -= len(block)
        with contextlib.suppress(*INVALID_CONTENT):  # the child finds that out too
            self._readable.update(decode_links(cid, block))
        return block

    def _put(self, codec: Multicodec, blocks: list[bytes]) -> None:
        by_cid = {Cid.of(codec, block): block for block in blocks}
        for cid, block in by_cid.items():
            if not self._written.issuperset(decode_links(cid, block)):  # pinning would ask peers for the others
                raise StorageError("this sandbox may not link to blocks that it has not written")
        self._ipfs.put_blocks(codec, by_cid)
        self._written.update(by_cid)

    def _pin(self, cid: Cid) -> None:
        """Pin one of the job's `tags`. Any other pin would outlast the job."""
        is_own_node = cid in self._written and cid.codec is Multicodec.DAG_CBOR
        match self._ipfs.get_node(cid) if is_own_node else None:
            case {"tag": str(name), "file": Cid(), **rest} if not rest and self._is_own_tag(name):
                self._ipfs.pin(cid)
            case _:
                raise StorageError(f"this sandbox may not pin {cid}", expected=f"a tag under {self._tag}")

    def _is_own_tag(self, name: str) -> bool:
        return name.startswith(f"{self._tag}/") and len(name) <= _MAX_TAG_LENGTH


class PipedClient(Blocks):
    """The IPFS client of a sandboxed process, which has no network access.

    It sends each request through a pipe to the parent process, which checks the request and carries it out with its own
    client. The parent's timeouts apply, so the methods ignore `timeout`.
    """

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        """Return a block, which the parent process fetches and verifies if this sandbox may read it."""
        return _ask(_Get(bytes(cid)))  # which the parent has verified

    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        """Have the parent process store blocks, which may link only to blocks that this sandbox has written."""
        _ask(_Put(codec, list(blocks.values())))

    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        """Have the parent process pin `cid`, which must be a tag (a named pin; see `blockstore.tags`) of the job.

        `max_bytes` and `timeout` are ignored.
        """
        _ask(_Pin(bytes(cid)))

    def unpin(self, cid: Cid) -> None:
        """Raise StorageError, since only the parent process removes pins."""
        raise StorageError(f"this sandbox may not unpin {cid}")


def _ask(request: _Get | _Put | _Pin) -> bytes:
    return wire.ask_parent(msgspec.msgpack.encode(request))
