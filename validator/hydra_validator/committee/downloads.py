"""Download a file whose CID a stranger has published on chain, with limits on its size and its number of blocks.

Validators must agree on whether such a file is valid. So blocks are checked in the order of the file, and count each
time that they occur, whether or not they were stored before. Every validator then finds the same fault at the same
block, whatever its store held and whatever arrived first.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import partial

from hydra_node.ipfs.blockstore.fetching import FetchingReader, feed_block
from hydra_node.ipfs.errors import ContentNotFoundError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import cancel_all

_READ_AHEAD = 4
_BLOCK_OVERHEAD = 256


async def read_file(host: Host, cid: Cid, limit: int, stall_seconds: float, blocks: list[Cid]) -> bytes:
    """Download an untrusted file into the block store, and return its content. `read_chunks` explains the arguments."""
    return b"".join([chunk async for chunk in read_chunks(host, cid, limit, stall_seconds, blocks)])


async def read_chunks(
    host: Host, cid: Cid, limit: int, stall_seconds: float, blocks: list[Cid]
) -> AsyncGenerator[bytes]:
    """Download an untrusted file into the block store, and yield its content in pieces.

    Args:
        host: The peer that fetches and stores the blocks.
        cid: The CID of the file.
        limit: The largest size that the file may have, in bytes.
        stall_seconds: How long to wait for one block.
        blocks: A list to which the CID of each block is appended once it has been read. After an error about the file,
            these blocks prove the fault to other validators.

    Raises:
        ContentNotFoundError: No block arrived for `stall_seconds`. Another call resumes the transfer.
        TooLargeError: The file is too large, or has tiny or padded blocks, which could prolong the transfer.
        MalformedNodeError: The CID does not name a UnixFS file.
    """
    reader = FetchingReader(host.store, partial(host.fetch, timeout=stall_seconds))
    walk = unixfs.FileWalk(cid, limit)
    max_blocks = 2 * (limit // unixfs.CHUNK_BYTES + 1)
    allowance = limit + _BLOCK_OVERHEAD * max_blocks
    ahead: dict[Cid, asyncio.Task[None]] = {}
    try:
        while (wanted := walk.wanted) is not None:
            # Never wait for a later block: a validator that relays a malformed file has none beyond the fault.
            for each in walk.upcoming(_READ_AHEAD)[1:]:
                if each not in ahead and not host.store.has(each):
                    ahead[each] = asyncio.create_task(reader.prefetch([each]))
            if ahead:  # on a slow link, the others may use up the time of the first request
                with contextlib.suppress(ContentNotFoundError):
                    await (ahead.pop(wanted, None) or reader.prefetch([wanted]))
            block = await reader.get(wanted)
            blocks.append(wanted)
            allowance -= len(block)
            if allowance < 0 or len(blocks) > max_blocks:
                raise TooLargeError(f"{cid} is too large", expected=f"at most {limit} bytes in {max_blocks} blocks")
            yield await feed_block(walk, block)
    finally:
        await cancel_all(ahead.values())
