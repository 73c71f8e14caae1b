"""The content-addressed block store.

    blocks/ab/abcd...   one file per block, named by its digest
    pins/CID            roots that are kept with all their descendants
    tmp/                blocks that are being written
    quarantine/         corrupt blocks
    lock                inter-process lock for changes to blocks/ and pins/

Blocks are fsynced and then renamed into place, so a crash never leaves a partial block. Every read is verified.
"""

import contextlib
import logging
import os
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from pathlib import Path

from filelock import FileLock, Timeout

from hydra_node.ipfs.atomic_files import move
from hydra_node.ipfs.errors import (
    BlockNotFoundError,
    CorruptBlockError,
    InvalidCidError,
    NotPinnedError,
    QuotaExceededError,
    StorageError,
    TooLargeError,
)
from hydra_node.ipfs.ipld.cid import DIGEST_BYTES, MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.links import decode_links, walk_dag
from hydra_node.system import filesystem

LOCK_SECONDS = 60.0
ABANDONED_SECONDS = 3600.0
"""The age at which a file in tmp/ is taken to belong to a writer that crashed."""
_MTIME_RESOLUTION_SECONDS = 0.05
_WRITERS = 8
_HEX_BYTE = "[0-9a-f][0-9a-f]"

_log = logging.getLogger(__name__)


_parse_name = lru_cache(65_536)(Cid.parse)  # the pins are listed again and again, and each submission has one


class BlockStore:
    """An on-disk block store that is safe to share between threads and processes.

    Args:
        directory: Root of the store, created if missing.
        read_quota: Returns the current `quota`. It is called before each write.
        is_temporary: Whether the store is deleted after a crash, so that writes need not wait for the disk.

    Raises:
        StorageError: The directory cannot be created.
    """

    def __init__(
        self, directory: Path, read_quota: Callable[[], int | None] = lambda: None, *, is_temporary: bool = False
    ) -> None:
        self._is_temporary = is_temporary
        self.directory = Path(directory)
        self.read_quota = read_quota
        self._blocks = self.directory / "blocks"
        self._quarantine = self.directory / "quarantine"
        self._tmp = self.directory / "tmp"
        self._pins = self.directory / "pins"
        self._measured: dict[Path, tuple[float, int]] = {}
        try:
            for part in (self._blocks, self._quarantine, self._tmp, self._pins):
                part.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(
                f"cannot create a block store at {self.directory} ({error.strerror})", remedy="choose another directory"
            ) from error

    # Blocks

    def put(self, cid: Cid, data: bytes) -> None:
        """Verify `data` against `cid` and store it durably.

        Raises:
            CorruptBlockError: The data does not match the CID.
            TooLargeError: The block exceeds 2 MiB.
            StorageError: The write would exceed the quota.
        """
        self.put_all({cid: data})

    def put_all(self, blocks: Mapping[Cid, bytes]) -> None:
        """Verify and durably store several blocks, faster than one by one. If they exceed the quota, none is stored."""
        for cid, data in blocks.items():
            cid.verify(data)
            if len(data) > MAX_BLOCK_BYTES:
                raise TooLargeError(f"block of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        files = {self._path(cid.digest): data for cid, data in blocks.items()}
        staged = {path: self._tmp / secrets.token_hex(8) for path in files}
        try:
            with ThreadPoolExecutor(_WRITERS, "sync") as writers:  # disks merge concurrent syncs
                # Threads cost more than one block's write.
                for_each = writers.map if len(files) > 1 and not self._is_temporary else map
                list(
                    for_each(
                        Path.write_bytes if self._is_temporary else _write_durably, staged.values(), files.values()
                    )
                )
                with self._locked():
                    self._check_quota(files)
                    for path, temporary in staged.items():
                        _install(temporary, path, files[path])
                if not self._is_temporary:
                    list(for_each(filesystem.sync_directory, {self._blocks, *(path.parent for path in files)}))
        finally:
            for temporary in staged.values():
                filesystem.discard(temporary)

    def _check_quota(self, files: Mapping[Path, bytes]) -> None:
        quota = self.quota
        if quota is None:
            return
        used = self.used_bytes()
        new = sum(len(data) for path, data in files.items() if not path.exists())
        if new and used + new > quota:
            raise QuotaExceededError(
                f"writing {new} bytes would exceed the store's quota of {quota} ({used} in use)",
                remedy="free space (hydra-node data remove) or raise the quota (hydra-node config set disk_limit GB)",
            )

    def get(self, cid: Cid) -> bytes:
        """Return the verified bytes of a block.

        Raises:
            BlockNotFoundError: The block is not in the store.
            CorruptBlockError: The block failed verification and was quarantined.
        """
        with contextlib.suppress(CorruptBlockError):
            return self._read(cid)
        with self._locked():
            try:
                return self._read(cid)  # another process may have repaired it meanwhile
            except CorruptBlockError:
                _log.warning("block %s is corrupt: moved to quarantine", cid)
                move(self._path(cid.digest), self._quarantine / cid.digest.hex())
                raise

    def _read(self, cid: Cid) -> bytes:
        """Read and verify a block without quarantining it, for callers that hold the lock."""
        try:
            with filesystem.open_shared(self._path(cid.digest)) as file:
                data = file.read(MAX_BLOCK_BYTES + 1)
        except FileNotFoundError as error:
            raise BlockNotFoundError(
                f"block {cid} is not in {self.directory}", remedy="fetch it from a peer"
            ) from error
        if not cid.matches(data):
            raise CorruptBlockError(
                f"block {cid} is corrupt on disk", remedy="fetch it from a peer, or add the content again"
            )
        return data

    def verify(self, cid: Cid) -> bool:
        """Return whether the block is present and not corrupt. A corrupt block is quarantined, to be fetched again."""
        try:
            self.get(cid)
        except BlockNotFoundError, CorruptBlockError:
            return False
        return True

    def is_intact(self, root: Cid) -> bool:
        """Return whether `root` and all its descendants pass `verify`. Every block is read, also after a failure."""
        return not [cid for cid in walk_dag(root, self.available_links) if not self.verify(cid)]

    def has(self, cid: Cid) -> bool:
        """Return whether the block is present, without verifying it."""
        return os.path.isfile(self._file_name(cid.digest))  # noqa: PTH113

    def missing(self, cids: Iterable[Cid]) -> list[Cid]:
        """Return the CIDs among `cids` that the store lacks, each once."""
        return [cid for cid in dict.fromkeys(cids) if not self.has(cid)]

    def size(self, cid: Cid) -> int:
        """Return the block size in bytes, or raise BlockNotFoundError."""
        [size] = self.sizes([cid])
        if size is None:
            raise BlockNotFoundError(f"block {cid} is not in {self.directory}")
        return size

    def sizes(self, cids: Iterable[Cid]) -> list[int | None]:
        """Return the size in bytes of each block, or None for one that the store lacks."""
        sizes: list[int | None] = []
        for cid in cids:
            try:
                sizes.append(os.path.getsize(self._file_name(cid.digest)))  # noqa: PTH202
            except FileNotFoundError:
                sizes.append(None)
        return sizes

    def used_bytes(self) -> int:
        """Return the total size of the stored blocks."""
        return sum(map(self._bytes_in, self._blocks.glob(_HEX_BYTE)))

    def _bytes_in(self, folder: Path) -> int:
        """Measure one folder of blocks, unless its mtime shows that no process has changed it since the last time."""
        modified = folder.stat().st_mtime
        measured_at, size = self._measured.get(folder, (None, 0))
        if measured_at == modified:
            return size
        settled = time.time() - modified > _MTIME_RESOLUTION_SECONDS  # or a further change could get the same mtime
        size = 0
        for path in folder.glob(_HEX_BYTE * DIGEST_BYTES):
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                size += path.stat().st_size
        if settled:
            self._measured[folder] = (modified, size)
        return size

    @property
    def quota(self) -> int | None:
        """Maximum total size of all blocks in bytes, or None if unlimited. Existing blocks are never evicted."""
        return self.read_quota()

    # Pins

    def pin(self, cid: Cid) -> None:
        """Protect a block and all its descendants from garbage collection.

        Raises:
            BlockNotFoundError: The block or one of its descendants is not in the store.
        """
        with self._locked():
            # Under the lock, so that garbage collection cannot delete a block between this check and the pin.
            missing = self.missing(self.walk(cid))
            if missing:
                raise BlockNotFoundError(f"{cid} is incomplete: block {missing[0]} is missing", remedy="fetch it first")
            (self._pins / str(cid)).touch()
            filesystem.sync_directory(self._pins)

    def unpin(self, cid: Cid) -> None:
        """Remove the pin of a root, so that garbage collection may delete its blocks.

        Raises:
            NotPinnedError: `cid` is not pinned.
        """
        with self._locked():
            if not self.is_pinned(cid):
                raise NotPinnedError(f"{cid} is not pinned")
            self._remove_pin(cid)

    def _remove_pin(self, cid: Cid) -> None:
        filesystem.remove(self._pins / str(cid))
        filesystem.sync_directory(self._pins)

    def discard(self, *cids: Cid) -> int:
        """Unpin these roots, delete at once those of their blocks that no other pin keeps, and return the bytes freed.

        Safe to retry after a crash. Tolerates missing or corrupt blocks under the roots. Raises the same errors as
        `gc`.
        """
        removed = 0
        with self._locked():
            # Unpin first. Otherwise two incomplete pins would block each other's removal.
            for cid in filter(self.is_pinned, cids):
                self._remove_pin(cid)
            live = self._live_digests()
            # Delete children before parents, so that the remaining blocks are reachable after a crash.
            for each in reversed([each for cid in cids for each in walk_dag(cid, self.available_links)]):
                if each.digest.hex() not in live and self.has(each):
                    removed += self.size(each)
                    filesystem.remove(self._path(each.digest))
        return removed

    def changes(self) -> tuple[int, ...]:
        """Return a value that changes whenever any process has found a corrupt block or changed the quota.

        Those are the events after which pinned content may need a repair, or a failed repair may succeed.
        """
        # Not the store's own folder: on Windows, every use of the lock creates and deletes a file there.
        return self._quarantine.stat().st_mtime_ns, self.quota or 0

    def pins(self) -> set[Cid]:
        """Return the roots of the pinned DAGs."""
        roots = set()
        for name in os.listdir(self._pins):  # noqa: PTH208  paths are slow
            with contextlib.suppress(InvalidCidError):  # an unrelated file
                roots.add(_parse_name(name))
        return roots

    def is_pinned(self, cid: Cid) -> bool:
        """Return whether `cid` is the root of a pin.

        A block that is kept only as a descendant of one does not count.
        """
        return (self._pins / str(cid)).exists()

    def pinned_at(self, cid: Cid) -> float:
        """Return the Unix time at which the root `cid` was last pinned. Raises FileNotFoundError if it is not."""
        return (self._pins / str(cid)).stat().st_mtime

    def walk(self, root: Cid) -> Iterator[Cid]:
        """Yield the CIDs of `root` and of each descendant once.

        Raises BlockNotFoundError if a block with links is missing.
        """
        return walk_dag(root, self._links)

    def present_sizes(self, roots: Iterable[Cid]) -> list[int]:
        """Return the size in bytes of each stored block under these roots, and skip the blocks that are missing."""
        return [self.size(cid) for root in roots for cid in walk_dag(root, self.available_links) if self.has(cid)]

    def _links(self, cid: Cid) -> Sequence[Cid]:
        return decode_links(cid, self._read(cid))

    def available_links(self, cid: Cid) -> Sequence[Cid]:
        """Return a block's links, or an empty list if it is missing or corrupt."""
        try:
            return self._links(cid)
        except StorageError:
            return []

    # Maintenance

    def gc(self, *, grace_seconds: float = 0.0) -> list[str]:
        """Collect garbage: delete the blocks that no pin keeps, and return their digests in hexadecimal.

        Args:
            grace_seconds: Keep blocks written this recently, since they may be about to be pinned.

        Raises:
            StorageError: A pinned inner node is missing or corrupt, so its links are unknown. Nothing is deleted.
        """
        with self._locked():
            live = self._live_digests()
            removed = []
            cutoff = time.time() - grace_seconds if grace_seconds else float("inf")
            for path in list(self._blocks.glob(f"{_HEX_BYTE}/{_HEX_BYTE * DIGEST_BYTES}")):
                is_garbage = path.name not in live and path.stat().st_mtime <= cutoff
                if is_garbage and filesystem.discard(path):
                    removed.append(path.name)
        for path in self._tmp.iterdir():
            with contextlib.suppress(FileNotFoundError):  # its writer has just finished
                if time.time() - path.stat().st_mtime >= ABANDONED_SECONDS:
                    filesystem.discard(path)
        return removed

    def _live_digests(self) -> set[str]:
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

    def incomplete_pins(self, among: Iterable[Cid] | None = None) -> list[Cid]:
        """Return the pinned roots under which a block is missing. If `among` is given, only those roots are checked."""
        incomplete = []
        for root in self.pins() if among is None else filter(self.is_pinned, among):
            try:
                complete = all(self.has(cid) for cid in self.walk(root))
            except StorageError:
                complete = False
            if not complete:
                incomplete.append(root)
        return incomplete

    # Files

    def _path(self, digest: bytes) -> Path:
        return Path(self._file_name(digest))

    def _file_name(self, digest: bytes) -> str:
        # A download looks for thousands of blocks each second, and building a Path takes longer than looking.
        name = digest.hex()
        return f"{self._blocks}{os.sep}{name[:2]}{os.sep}{name}"

    def _locked(self) -> contextlib.AbstractContextManager[object]:
        # Use a new FileLock each time: a shared one is reentrant, even across threads.
        try:
            return FileLock(self.directory / "lock", timeout=LOCK_SECONDS, poll_interval=0.005).acquire()
        except Timeout as error:
            raise StorageError(
                f"another process has locked {self.directory} for {LOCK_SECONDS:.0f} s", remedy="stop it, or wait"
            ) from error


def _install(temporary: Path, path: Path, data: bytes) -> None:
    """Give a staged block its place, which repairs a corrupt copy and restarts the grace period of `gc`."""
    if path.is_file() and path.stat().st_size == len(data) and filesystem.read_shared(path) == data:
        path.touch()  # Windows could not replace it while peers keep reading it
    else:
        path.parent.mkdir(exist_ok=True)
        filesystem.replace(temporary, path)


def _write_durably(path: Path, data: bytes) -> None:
    with path.open("xb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
