"""Blocks on disk, by content address.

    blocks/ab/abcd...   one file a block (layout.py)
    pins/, wanted/      what is kept and what shall be (pins.py)
    tmp/                what is being written: a directory a batch, locked while it lives, and files while `lock` is
                        held; what a dead writer left is removed at the next opening
    quarantine/         blocks found corrupt
    quota               the most bytes that all blocks may have, if there is a bound
    lock                held for every change of blocks/ or pins/, by any process

A block becomes visible by a rename after its bytes are on the disk, so a kill at any moment leaves whole blocks
only. Bytes are verified whenever they are read.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock, Timeout

from hydra_node.storage.blockstore.batch import Batch, expect_room, remove_abandoned
from hydra_node.storage.blockstore.pins import PinMode, Pins
from hydra_node.storage.blockstore.usage import Usage, UsageMeter
from hydra_node.storage.disk import move, read, replacing, sync_directory, sync_each, sync_file, write
from hydra_node.storage.errors import (
    BlockNotFoundError,
    CorruptBlockError,
    NotPinnedError,
    StorageError,
    StoreBusyError,
    TooLargeError,
)
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES, block_path, blocks_in, shards
from hydra_node.storage.ipld.links import links_of, reachable

LOCK_SECONDS = 60.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FsckReport:
    """What `fsck` found: blocks checked, digests (hex) moved to quarantine, pins whose blocks are not all here."""

    checked: int
    quarantined: tuple[str, ...]
    incomplete_pins: tuple[Cid, ...]


class BlockStore:
    """A directory of blocks that several threads and processes may use at once."""

    def __init__(self, directory: Path) -> None:
        self.directory = Path(directory)
        self._blocks = self.directory / "blocks"
        self._quarantine = self.directory / "quarantine"
        self._tmp = self.directory / "tmp"
        self._pins = Pins(self.directory, self._tmp)
        try:
            for part in (self._blocks, self._pins.folder, self._pins.wanted_folder, self._quarantine, self._tmp):
                part.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(
                f"cannot make a block store at {self.directory} ({error.strerror})", remedy="choose another directory"
            ) from error
        self._meter = UsageMeter(self._blocks)
        with self._locked():
            remove_abandoned(self._tmp)

    # Blocks

    def put(self, cid: Cid, data: bytes) -> None:
        """Store one verified block, on the disk when this returns. Raises CorruptBlockError, TooLargeError, QuotaExceededError."""
        self.put_all({cid: data})

    def put_all(self, blocks: Mapping[Cid, bytes]) -> None:
        """`put` for a few blocks at the price of one; for many there is `batch`."""
        for cid, data in blocks.items():
            cid.verify(data)
            if len(data) > MAX_BLOCK_BYTES:
                raise TooLargeError(f"a block of {len(data)} bytes", expected=f"at most {MAX_BLOCK_BYTES}")
        new = {cid.digest: data for cid, data in blocks.items() if not self._renewed(cid)}
        if not new:
            return
        # Written with the store locked, so nobody takes these drafts for a dead writer's.
        drafts = {digest: self._tmp / secrets.token_hex(8) for digest in new}
        with self._locked():
            self._expect_room({digest: len(data) for digest, data in new.items()})
            try:
                for digest, draft in drafts.items():
                    write(draft, new[digest], sync=False)
                sync_each(sync_file, drafts.values())
                self._show(drafts)
            finally:
                for draft in drafts.values():
                    draft.unlink(missing_ok=True)

    def _renewed(self, cid: Cid) -> bool:
        """Whether the block is here and whole; then it is new again for `gc`."""
        path = self._path(cid.digest)
        if not _holds(path, cid.digest):
            return False
        try:
            path.touch(exist_ok=True)
        except FileNotFoundError:
            return False
        return True

    def batch(self) -> Batch:
        """A context in which many blocks are written and become visible together, at one barrier."""
        return Batch(self._tmp, self.quota, self._locked, self._commit)

    def _commit(self, batch: Batch) -> None:
        """Make the blocks of a batch visible and set its pins; nothing changes when that cannot be."""

        def has(cid: Cid) -> bool:
            return cid.digest in batch.sizes or self.has(cid)

        def links(cid: Cid) -> list[Cid]:
            if cid.digest in batch.sizes:
                return links_of(cid, batch.path(cid.digest).read_bytes())
            return self._links(cid)

        with self._locked():
            self._expect_room(batch.sizes)
            for cid in batch.pins:
                _expect_all(cid, reachable(cid, links), has)
            self._show({digest: batch.path(digest) for digest in batch.sizes})
            for cid in batch.pins:
                self._pins.set(cid, PinMode.RECURSIVE)

    def _expect_room(self, sizes: Mapping[bytes, int]) -> None:
        """Raise QuotaExceededError if blocks of these sizes, by digest, pass the quota together with what is here."""
        if (quota := self.quota) is not None:
            new = sum(size for digest, size in sizes.items() if not self._path(digest).exists())
            expect_room(self.usage().size, new, quota)

    def _show(self, drafts: Mapping[bytes, Path]) -> None:
        """Make blocks visible, by digest, that are written and on the disk."""
        changed: set[Path] = set()
        for digest, draft in drafts.items():
            final = self._path(digest)
            if not final.parent.exists():
                final.parent.mkdir()
                changed.add(self._blocks)
            # Also over a block that is there already: that one may be damaged, this one is known to be good.
            draft.replace(final)
            changed.add(final.parent)
        sync_each(sync_directory, changed)

    def get(self, cid: Cid) -> bytes:
        """The block, verified. Raises BlockNotFoundError; a corrupt one goes to quarantine with CorruptBlockError."""
        try:
            return self._read(cid)
        except CorruptBlockError:
            self._isolate(cid.digest)
            raise

    def _read(self, cid: Cid) -> bytes:
        """`get` without the move to quarantine, for callers that hold the lock."""
        try:
            data = read(self._path(cid.digest), MAX_BLOCK_BYTES)
        except FileNotFoundError as error:
            raise BlockNotFoundError(
                f"block {cid} is not in {self.directory}", remedy="fetch it from a peer"
            ) from error
        if data is None or not cid.matches(data):
            raise CorruptBlockError(
                f"block {cid} was damaged on disk", remedy="mend the store with: hydra-node data check"
            )
        return data

    def has(self, cid: Cid) -> bool:
        """Whether the block is here (its bytes are checked when they are read)."""
        return self._path(cid.digest).is_file()

    def size(self, cid: Cid) -> int:
        """The block's length in bytes; raises BlockNotFoundError."""
        try:
            return self._path(cid.digest).stat().st_size
        except FileNotFoundError as error:
            raise BlockNotFoundError(f"block {cid} is not in {self.directory}") from error

    def usage(self) -> Usage:
        """Number and bytes of the blocks here."""
        return self._meter.measure()

    @property
    def quota(self) -> int | None:
        """The most bytes that all blocks may have, for every process; None for no bound."""
        try:
            return int((self.directory / "quota").read_bytes())
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise StorageError(f"{self.directory / 'quota'} is damaged", remedy="run: hydra-node data limit") from error

    def limit(self, quota: int | None) -> None:
        """Set or lift the quota: a write beyond it raises QuotaExceededError and changes nothing; what is here stays."""
        if quota is None:
            (self.directory / "quota").unlink(missing_ok=True)
            return
        with replacing(self.directory / "quota") as file:
            file.write(b"%d" % quota)

    # Pins

    def pin(self, cid: Cid, *, recursive: bool = True) -> None:
        """Keep a block, and all below it, through every `gc`. Raises BlockNotFoundError unless all are here.

        What is kept with all below it stays so.
        """
        with self._locked():
            _expect_all(cid, self.walk(cid) if recursive else (cid,), self.has)
            if recursive or self._pins.mode(cid) is None:
                self._pins.set(cid, PinMode.RECURSIVE if recursive else PinMode.DIRECT)

    def unpin(self, cid: Cid) -> None:
        """Forget a pin; raises NotPinnedError."""
        with self._locked():
            self._pins.remove(cid)

    def discard(self, cid: Cid) -> int:
        """Remove content with all below it, but what other pins keep, and its own pin if there is one.

        Goes on where an earlier call was killed, and past blocks that are missing or damaged. Returns the bytes
        removed; raises as `gc` does.
        """
        removed = 0
        with self._locked():
            # First the pin, also when another one is incomplete: of two such pins neither could go else.
            with contextlib.suppress(NotPinnedError):
                self._pins.remove(cid)
            kept = self._kept()
            # What links to a block goes after it, so that the way to what is left is never lost.
            for each in reversed(list(reachable(cid, self._links_here))):
                if each.digest.hex() not in kept and self.has(each):
                    removed += self.size(each)
                    self._path(each.digest).unlink()
        return removed

    def want(self, cid: Cid) -> None:
        """Have the node that serves this store fetch and pin `cid` with all below it, as soon as a peer has it."""
        with self._locked():
            self._pins.want(cid)

    def wanted(self) -> list[Cid]:
        """What is to be fetched and pinned."""
        return self._pins.wanted()

    def changes(self) -> tuple[int, ...]:
        """Another value than before when content was wanted or found damaged, or the quota set, by any process."""
        changing = (self._pins.wanted_folder, self._quarantine, self.directory)
        return tuple(folder.stat().st_mtime_ns for folder in changing)

    def pins(self) -> dict[Cid, PinMode]:
        """Every pin and its mode."""
        return self._pins.all()

    def walk(self, root: Cid) -> Iterator[Cid]:
        """`root` and every block below it, each once; raises BlockNotFoundError at a missing inner node."""
        return reachable(root, self._links)

    def _links(self, cid: Cid) -> list[Cid]:
        return links_of(cid, self._read(cid))

    def _links_here(self, cid: Cid) -> list[Cid]:
        """None for a block that is missing or damaged."""
        try:
            return self._links(cid)
        except StorageError:
            return []

    # Upkeep

    def gc(self, *, spared: float = 0.0) -> list[str]:
        """Remove every block that no pin keeps; returns their digests in hex.

        What was written in the last `spared` seconds stays, since somebody may be about to pin it, and so does what is
        here of wanted content.

        Raises CorruptBlockError and removes nothing when a pinned inner node is damaged, since what it kept is unknown.
        """
        with self._locked():
            kept = self._kept()
            for root in self.wanted():
                kept.update(cid.digest.hex() for cid in reachable(root, self._links_here))
            removed = []
            newest = time.time() - spared if spared else float("inf")
            for path in self._block_files():
                if path.name not in kept and path.stat().st_mtime <= newest:
                    path.unlink()
                    removed.append(path.name)
        return removed

    def _kept(self) -> set[str]:
        kept: set[str] = set()
        for root, mode in self.pins().items():
            if mode is PinMode.DIRECT:
                kept.add(root.digest.hex())
                continue
            try:
                kept.update(cid.digest.hex() for cid in self.walk(root))
            except BlockNotFoundError as error:
                raise StorageError(
                    f"pin {root} is incomplete, so no block was removed",
                    remedy=f"fetch it again, or let it go with: hydra-node data remove {root}",
                ) from error
        return kept

    def fsck(self) -> FsckReport:
        """Verify every block, move damaged ones to quarantine, and name pins that miss blocks."""
        checked, bad = 0, []
        for path in self._block_files():
            checked += 1
            if self._isolate(bytes.fromhex(path.name)):
                bad.append(path.name)
        return FsckReport(checked, tuple(bad), tuple(self.incomplete_pins()))

    def incomplete_pins(self) -> list[Cid]:
        """The pins that miss blocks."""
        incomplete = []
        for root, mode in self.pins().items():
            try:
                needed = self.walk(root) if mode is PinMode.RECURSIVE else iter((root,))
                whole = all(self.has(cid) for cid in needed)
            except StorageError:
                whole = False
            if not whole:
                incomplete.append(root)
        return incomplete

    # Files

    def _path(self, digest: bytes) -> Path:
        return block_path(self._blocks, digest)

    def _block_files(self) -> Iterator[Path]:
        for shard in sorted(shards(self._blocks)):
            yield from sorted(blocks_in(shard))

    def _isolate(self, digest: bytes) -> bool:
        """Move a block to quarantine if it is damaged; whether it was."""
        path = self._path(digest)
        if _holds(path, digest):
            return False
        with self._locked():
            # Another process may have removed it meanwhile, or put a good one in its place.
            if not path.exists() or _holds(path, digest):
                return False
            _log.warning("block %s is damaged: moved to quarantine", path.name)
            move(path, self._quarantine / path.name)
            return True

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        # A lock object of its own for each use: shared ones count re-entries, also those of other threads.
        lock = FileLock(self.directory / "lock", timeout=LOCK_SECONDS, poll_interval=0.005)
        try:
            lock.acquire()
        except Timeout as error:
            raise StoreBusyError(
                f"another process has held {self.directory} for {LOCK_SECONDS:.0f} s", remedy="stop it, or wait"
            ) from error
        try:
            yield
        finally:
            lock.release()


def _expect_all(root: Cid, needed: Iterable[Cid], has: Callable[[Cid], bool]) -> None:
    for cid in needed:
        if not has(cid):
            raise BlockNotFoundError(f"{root} is incomplete: block {cid} is missing", remedy="fetch it first")


def _holds(path: Path, digest: bytes) -> bool:
    """Whether a file is there and hashes to `digest`."""
    try:
        data = read(path, MAX_BLOCK_BYTES)
    except FileNotFoundError:
        return False
    return data is not None and Cid(Codec.RAW, digest).matches(data)
