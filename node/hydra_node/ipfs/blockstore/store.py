"""The content-addressed block store.

    blocks/ab/abcd...   one file per block (layout.py)
    pins/, wanted/      pinset and wantlist (pins.py)
    public/             roots that may be copied to a Kubo daemon
    tmp/                a locked directory per batch, and files staged under `lock`; orphans are removed on open
    quarantine/         corrupt blocks
    quota               optional limit on the total size of all blocks, in bytes
    lock                inter-process lock for changes to blocks/ and pins/

Blocks are fsynced and then renamed into place, so a crash never leaves a partial block. Every read is verified.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from filelock import FileLock, Timeout

from hydra_node.ipfs.blockstore.batch import Batch, check_quota, remove_abandoned
from hydra_node.ipfs.blockstore.layout import block_path, blocks_in, shards
from hydra_node.ipfs.blockstore.pins import Pins
from hydra_node.ipfs.blockstore.usage import Usage, UsageMeter
from hydra_node.ipfs.disk import atomic_write, move, read, sync_each, sync_file, write
from hydra_node.ipfs.errors import (
    BlockNotFoundError,
    CorruptBlockError,
    NotPinnedError,
    StorageError,
    StoreBusyError,
    TooLargeError,
)
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Codec
from hydra_node.ipfs.ipld.links import decode_links, walk_dag
from hydra_node.system.filesystem import sync_directory

LOCK_SECONDS = 60.0

_log = logging.getLogger(__name__)


class BlockStore:
    """An on-disk block store that is safe to share between threads and processes.

    Args:
        directory: Root of the store, created if missing.

    Raises:
        StorageError: The directory cannot be created.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = Path(directory)
        self._blocks = self.directory / "blocks"
        self._quarantine = self.directory / "quarantine"
        self._tmp = self.directory / "tmp"
        self._pins = Pins(self.directory)
        try:
            lists = (self._pins.folder, self._pins.wanted_folder, self._pins.public_folder)
            for part in (self._blocks, *lists, self._quarantine, self._tmp):
                part.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(
                f"cannot create a block store at {self.directory} ({error.strerror})", remedy="choose another directory"
            ) from error
        self._meter = UsageMeter(self._blocks)
        with self._locked():
            remove_abandoned(self._tmp)

    # Blocks

    def put(self, cid: Cid, data: bytes) -> None:
        """Verify `data` against `cid` and store it durably.

        Raises:
            CorruptBlockError: The data does not match the CID.
            TooLargeError: The block exceeds 2 MiB.
            QuotaExceededError: The write would exceed the quota.
        """
        self.put_all({cid: data})

    def put_all(self, blocks: Mapping[Cid, bytes]) -> None:
        """Store several blocks like `put`, with concurrent fsyncs. Use `batch` for large imports."""
        for cid, data in blocks.items():
            cid.verify(data)
            if len(data) > MAX_BLOCK_BYTES:
                raise TooLargeError(f"block of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        new = {cid.digest: data for cid, data in blocks.items() if not self._touch_if_intact(cid)}
        if not new:
            return
        # Write under the store lock, so that `remove_abandoned` cannot delete these files.
        staged = {digest: self._tmp / secrets.token_hex(8) for digest in new}
        with self._locked():
            self._check_quota({digest: len(data) for digest, data in new.items()})
            try:
                for digest, temporary in staged.items():
                    write(temporary, new[digest])
                sync_each(sync_file, staged.values())
                self._publish(staged)
            finally:
                for temporary in staged.values():
                    temporary.unlink(missing_ok=True)

    def _touch_if_intact(self, cid: Cid) -> bool:
        """Return whether the block is present and intact, and if so restart its GC grace period."""
        path = self._path(cid.digest)
        if not _is_intact(path, cid.digest):
            return False
        try:
            path.touch(exist_ok=True)
        except FileNotFoundError:
            return False
        return True

    def batch(self) -> Batch:
        """Return a context manager that stages blocks and commits them together."""
        return Batch(self._tmp, self.quota, self._locked, self._commit)

    def _commit(self, batch: Batch) -> None:
        """Publish a batch's blocks and pins. Nothing changes if the quota or completeness check fails."""

        def has(cid: Cid) -> bool:
            return cid.digest in batch.sizes or self.has(cid)

        def links(cid: Cid) -> list[Cid]:
            if cid.digest in batch.sizes:
                return decode_links(cid, batch.path(cid.digest).read_bytes())
            return self._links(cid)

        with self._locked():
            self._check_quota(batch.sizes)
            for cid in batch.pins:
                _require_blocks(cid, walk_dag(cid, links), has)
            self._publish({digest: batch.path(digest) for digest in batch.sizes})
            for cid in batch.pins:
                self._pins.add(cid)

    def _check_quota(self, sizes: Mapping[bytes, int]) -> None:
        if (quota := self.quota) is not None:
            new = sum(size for digest, size in sizes.items() if not self._path(digest).exists())
            check_quota(self.usage().size, new, quota)

    def _publish(self, staged: Mapping[bytes, Path]) -> None:
        """Rename fsynced staging files, keyed by digest, into the store."""
        changed: set[Path] = set()
        for digest, temporary in staged.items():
            final = self._path(digest)
            if not final.parent.exists():
                final.parent.mkdir()
                changed.add(self._blocks)
            # Overwrite any existing copy, which may be corrupt.
            temporary.replace(final)
            changed.add(final.parent)
        sync_each(sync_directory, changed)

    def get(self, cid: Cid) -> bytes:
        """Return the verified bytes of a block.

        Raises:
            BlockNotFoundError: The block is not in the store.
            CorruptBlockError: The block failed verification and was quarantined.
        """
        try:
            return self._read(cid)
        except CorruptBlockError:
            self._quarantine_if_corrupt(cid.digest)
            raise

    def _read(self, cid: Cid) -> bytes:
        """Read and verify a block without quarantining it, for callers that hold the lock."""
        try:
            data = read(self._path(cid.digest), MAX_BLOCK_BYTES)
        except FileNotFoundError as error:
            raise BlockNotFoundError(
                f"block {cid} is not in {self.directory}", remedy="fetch it from a peer"
            ) from error
        if data is None or not cid.matches(data):
            raise CorruptBlockError(
                f"block {cid} is corrupt on disk", remedy="fetch it from a peer, or add the content again"
            )
        return data

    def has(self, cid: Cid) -> bool:
        """Return whether the block is present, without verifying it."""
        return self._path(cid.digest).is_file()

    def size(self, cid: Cid) -> int:
        """Return the block size in bytes, or raise BlockNotFoundError."""
        try:
            return self._path(cid.digest).stat().st_size
        except FileNotFoundError as error:
            raise BlockNotFoundError(f"block {cid} is not in {self.directory}") from error

    def usage(self) -> Usage:
        """Return the number of stored blocks and their total size in bytes."""
        return self._meter.measure()

    @property
    def quota(self) -> int | None:
        """Maximum total size of all blocks in bytes, shared by all processes, or None if unlimited."""
        try:
            return int((self.directory / "quota").read_bytes())
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise StorageError(f"{self.directory / 'quota'} is corrupt", remedy="run: hydra-node data limit") from error

    def set_quota(self, quota: int | None) -> None:
        """Set the quota in bytes, or remove it with None. Existing blocks are never evicted."""
        if quota is None:
            (self.directory / "quota").unlink(missing_ok=True)
            return
        with atomic_write(self.directory / "quota") as file:
            file.write(b"%d" % quota)

    # Pins

    def pin(self, cid: Cid) -> None:
        """Protect a block and all its descendants from garbage collection.

        Raises:
            BlockNotFoundError: A block to be pinned is missing.
        """
        with self._locked():
            _require_blocks(cid, self.walk(cid), self.has)
            self._pins.add(cid)

    def unpin(self, cid: Cid) -> None:
        """Remove a pin.

        Raises:
            NotPinnedError: `cid` is not pinned.
        """
        with self._locked():
            self._pins.remove(cid)

    def discard(self, *cids: Cid) -> int:
        """Unpin DAGs, delete their blocks unless other pins protect them, and return the bytes freed.

        Safe to retry after a crash. Tolerates missing or corrupt blocks in the DAG. Raises the same errors as `gc`.
        """
        removed = 0
        with self._locked():
            # Unpin first. Otherwise two incomplete pins would block each other's removal.
            for cid in cids:
                with contextlib.suppress(NotPinnedError):
                    self._pins.remove(cid)
            live = self._pinned_digests()
            # Delete children before parents, so that the remaining blocks are reachable after a crash.
            for each in reversed([each for cid in cids for each in walk_dag(cid, self._available_links)]):
                if each.digest.hex() not in live and self.has(each):
                    removed += self.size(each)
                    self._path(each.digest).unlink()
        return removed

    def want(self, cid: Cid) -> None:
        """Add `cid` to the wantlist. The running node fetches and pins its DAG once a peer provides it."""
        with self._locked():
            self._pins.want(cid)

    def wanted(self) -> list[Cid]:
        """Return the wantlist."""
        return self._pins.wanted()

    def mark_public(self, cid: Cid) -> None:
        """Allow a stored or wanted DAG to be copied to the IPFS network for as long as it is stored. Does not pin."""
        (self._pins.public_folder / str(cid)).touch()
        sync_directory(self._pins.public_folder)

    def public(self) -> set[Cid]:
        """Return the public roots that are stored. Some of their descendants may be missing."""
        return {cid for cid in self._pins.public() if self.has(cid)}

    def changes(self) -> tuple[int, ...]:
        """Return a token that changes when any process updates the wantlist, the quarantine or the quota."""
        changing = (self._pins.wanted_folder, self._quarantine, self.directory)
        return tuple(folder.stat().st_mtime_ns for folder in changing)

    def pins(self) -> set[Cid]:
        """Return the roots of the pinned DAGs."""
        return self._pins.pinned()

    def walk(self, root: Cid) -> Iterator[Cid]:
        """Yield `root` and each descendant once. Raises BlockNotFoundError if an inner node is missing."""
        return walk_dag(root, self._links)

    def present_sizes(self, roots: Iterable[Cid]) -> list[int]:
        """Return the size of each stored block of possibly incomplete DAGs."""
        return [self.size(cid) for root in roots for cid in walk_dag(root, self._available_links) if self.has(cid)]

    def _links(self, cid: Cid) -> list[Cid]:
        return decode_links(cid, self._read(cid))

    def _available_links(self, cid: Cid) -> list[Cid]:
        """Return a block's links, or an empty list if it is missing or corrupt."""
        try:
            return self._links(cid)
        except StorageError:
            return []

    # Maintenance

    def gc(self, *, grace_seconds: float = 0.0) -> list[str]:
        """Delete blocks that are neither pinned nor wanted, and return their hex digests.

        Args:
            grace_seconds: Keep blocks written this recently, since they may be about to be pinned.

        Raises:
            StorageError: A pinned inner node is missing or corrupt, so its links are unknown. Nothing is deleted.
        """
        with self._locked():
            live = self._pinned_digests()
            for root in self.wanted():
                live.update(cid.digest.hex() for cid in walk_dag(root, self._available_links))
            removed = []
            cutoff = time.time() - grace_seconds if grace_seconds else float("inf")
            for path in self._block_files():
                if path.name not in live and path.stat().st_mtime <= cutoff:
                    path.unlink()
                    removed.append(path.name)
            for root in self._pins.public():
                if root.digest.hex() not in live and not self.has(root):
                    (self._pins.public_folder / str(root)).unlink()
        return removed

    def _pinned_digests(self) -> set[str]:
        live: set[str] = set()
        for root in self.pins():
            try:
                live.update(cid.digest.hex() for cid in self.walk(root))
            except BlockNotFoundError as error:
                raise StorageError(
                    f"pin {root} is incomplete, so no block was removed",
                    remedy=f"fetch it again, or unpin it with: hydra-node data remove {root}",
                ) from error
        return live

    def incomplete_pins(self) -> list[Cid]:
        """Return the pins that have missing blocks."""
        incomplete = []
        for root in self.pins():
            try:
                complete = all(self.has(cid) for cid in self.walk(root))
            except StorageError:
                complete = False
            if not complete:
                incomplete.append(root)
        return incomplete

    # Files

    def _path(self, digest: bytes) -> Path:
        return block_path(self._blocks, digest)

    def _block_files(self) -> Iterator[Path]:
        for shard in sorted(shards(self._blocks)):
            yield from sorted(blocks_in(shard))

    def _quarantine_if_corrupt(self, digest: bytes) -> bool:
        """Quarantine a block if it is corrupt and return whether it was moved."""
        path = self._path(digest)
        if _is_intact(path, digest):
            return False
        with self._locked():
            # Recheck under the lock: another process may have removed or repaired it.
            if not path.exists() or _is_intact(path, digest):
                return False
            _log.warning("block %s is corrupt: moved to quarantine", path.name)
            move(path, self._quarantine / path.name)
            return True

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        # Use a new FileLock each time: a shared one is reentrant, even across threads.
        lock = FileLock(self.directory / "lock", timeout=LOCK_SECONDS, poll_interval=0.005)
        try:
            lock.acquire()
        except Timeout as error:
            raise StoreBusyError(
                f"another process has locked {self.directory} for {LOCK_SECONDS:.0f} s", remedy="stop it, or wait"
            ) from error
        try:
            yield
        finally:
            lock.release()


def _require_blocks(root: Cid, needed: Iterable[Cid], has: Callable[[Cid], bool]) -> None:
    for cid in needed:
        if not has(cid):
            raise BlockNotFoundError(f"{root} is incomplete: block {cid} is missing", remedy="fetch it first")


def _is_intact(path: Path, digest: bytes) -> bool:
    try:
        data = read(path, MAX_BLOCK_BYTES)
    except FileNotFoundError:
        return False
    return data is not None and Cid(Codec.RAW, digest).matches(data)
