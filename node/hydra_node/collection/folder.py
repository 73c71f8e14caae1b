"""`Collection`, the folder with what people have given for one purpose, and `Collections`, those of one host.

collections/N/record.jsonl        who gave what, and all scores, votes, corrections and withdrawals
collections/N/record.copy.jsonl   the same again
collections/N/files/              one file for each recording or photo
collections/N/metadata.csv        a table of the items, for people; Hydra never reads it
collections/N/transcripts.csv     likewise for the drafts and texts of the recordings that came without a text
collections/N/comparisons.json    a cache of which submissions contradict the others
withdrawn/N/UPLOAD/               a withdrawn upload and its files, until `SET_ASIDE_SECONDS` have passed
"""

import contextlib
import logging
import secrets
import threading
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import compress, zip_longest
from pathlib import Path

import msgspec
from filelock import FileLock
from msgspec.structs import replace

from hydra_node.collection import files, status
from hydra_node.collection.entries import (
    Archived,
    Arrived,
    Closed,
    Decided,
    Drafted,
    Entry,
    Examples,
    Items,
    PromptsChanged,
    StoredRow,
    Terms,
    UploadWithdrawn,
    Written,
)
from hydra_node.collection.record import NAMES, RecordFiles
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.system import filesystem

SET_ASIDE_SECONDS = 7 * 86_400
"""How long a withdrawn upload is kept outside its collection, so that a stolen link cannot destroy anything at once."""
MAX_UNDOS = 3
"""How often an item can be brought back. Each time takes room in a campaign, and makes the host erase again."""
LOCK_FILE = "lock"
TABLE_FILE = "metadata.csv"
TEXTS_TABLE_FILE = "transcripts.csv"
_TEMPORARY = ".*.new"
_UPLOAD_FILE, _TEXTS_FILE = "upload.json", "texts.json"

_log = logging.getLogger(__name__)


class CollectionClosedError(HydraError):
    """An upload has arrived at a collection that takes no more."""


class Collection:
    """The items that people have given for one purpose, and all that is known about them, in the folder `path`.

    Threads and processes may share a collection. A change is on disk when its method returns, and reading writes
    nothing. Every method raises NewerFormatError if a later release has written to the folder.

    Args:
        path: The collection's folder.
        set_aside: The folder to which withdrawn uploads are moved. It must lie outside, on the same disk.
    """

    def __init__(self, path: Path, set_aside: Path) -> None:
        self.path = path
        self._set_aside = set_aside
        self._record = RecordFiles(path)
        self._state = CollectionState()
        self._reading = threading.Lock()
        self._writing = threading.Lock()

    @property
    def state(self) -> CollectionState:
        """The collection as it is on disk now. Other threads add to it, so iterate over `uploads` instead."""
        with self._reading:
            entries, is_whole = self._record.read()
            state = CollectionState() if is_whole else self._state
            for entry in entries:
                state.apply(entry)
            self._state = state
            return state

    @property
    def terms(self) -> Terms:
        """What the collection asks for, and on what terms. Raises HydraError if both copies of the record lack that."""
        terms = self.state.terms
        if terms is None:
            raise HydraError(f"both records in {self.path} are damaged", remedy="copy one of them from a backup")
        return terms

    @property
    def number(self) -> int:
        """The collection's number, which is the ID of its first campaign."""
        return self.terms.campaign

    @property
    def prompt_columns(self) -> tuple[Column, ...]:
        """The columns that the sponsor supplies, such as the sentence to read."""
        terms = self.terms
        return tuple(column for column in terms.columns if column.name in terms.prompted)

    def uploads(self) -> list[Upload]:
        """Return all uploads in the order of their arrival, including the withdrawn ones."""
        return list(self.state.uploads.values())

    def rows_with_files(self, state: CollectionState) -> Iterator[tuple[Sequence[Column], StoredRow]]:
        """Yield every row that may name a file in a `state` of the collection, each after its columns."""
        yield from ((self.terms.columns, row) for upload in list(state.uploads.values()) for row in upload.rows)
        yield from (([files.CLIP], row) for row in files.rows_of(state.texts.archive_clips()))
        yield from self._sponsors_rows(state)

    def unused(self, names: Iterable[str]) -> set[str]:
        """Return those of some files' paths that nothing in the collection has now."""
        state = self.state
        own = {name for columns, row in self._sponsors_rows(state) for name in files.paths_in(columns, [row])}
        return {each for each in names if not (each in own or each in state.texts.places or state.with_file(each))}

    def _sponsors_rows(self, state: CollectionState) -> Iterator[tuple[Sequence[Column], StoredRow]]:
        columns, prompted = self.terms.columns, self.prompt_columns
        yield from ((columns, row) for row in (state.examples.rows if state.examples else ()))
        if files.have_files(prompted):  # or else they may be many thousands of sentences
            yield from ((prompted, row) for row in state.prompts)
        yield from (([files.CLIP], row) for row in files.rows_of(state.spoken_consent))

    def read(self, row: StoredRow) -> Item:
        """Return the item of an upload's or an example's `row`, bit for bit. Raises DamagedFileError."""
        return files.to_item(self.path, self.terms.columns, row)

    def read_intact(self, rows: Sequence[StoredRow]) -> list[Item]:
        """Return the items of some rows. One whose file is damaged has no bytes, like a malformed one."""
        found = []
        for row in rows:
            try:
                found.append(self.read(row))
            except files.DamagedFileError as error:
                _log.warning("%s", error)
                found.append(b"")
        return found

    def read_prompts(self) -> tuple[Item, ...]:
        """Return all prompts by their index, including the retired ones. Raises DamagedFileError."""
        columns = self.prompt_columns
        return tuple(files.to_item(self.path, columns, row) for row in self.state.prompts)

    def change_prompts(self, offered: Sequence[Item] = (), retired: Sequence[int] = ()) -> list[int]:
        """Offer some prompts from now on, retire those with some indices, and return the indices of the `offered` ones.

        A repeated prompt counts once. One that the collection has had before keeps its index.
        """
        encoded = [files.to_row(self.prompt_columns, each) for each in dict.fromkeys(offered)]
        with self._locked():
            state = self.state
            indices: list[int] = []
            added: list[StoredRow] = []
            for row, contents in encoded:
                known = state.prompt_of(row)
                indices.append(len(state.prompts) + len(added) if known is None else known)
                if known is None:
                    files.write(self.path, contents)
                    added.append(row)
            change = PromptsChanged(
                added=tuple(added),
                retired=tuple(sorted(set(retired) - state.retired - set(indices))),
                restored=tuple(sorted(state.retired.intersection(indices))),
            )
            self._append([change] if change != PromptsChanged() else [])
            return indices

    def record(self, decide: Callable[[CollectionState], Sequence[Entry]], *, is_atomic: bool = False) -> None:
        """Add the entries that `decide` returns for the current state, which nobody else can change meanwhile.

        With `is_atomic`, a crash leaves all of them or none.
        """
        with self._locked():
            self._append(decide(self.state), is_atomic=is_atomic)

    def add_examples(self, examples: Sequence[Item], lineage: Lineage, payload: str) -> None:
        """Store the sponsor's examples, packed as `payload`, which came from the submissions in `lineage`, if any."""
        rows, contents = self._encode(examples)
        with self._locked():
            if self.state.examples is None:
                files.write(self.path, contents)
                self._append([Examples(rows=rows, lineage=lineage, payload=payload)])

    def receive(
        self, found: Sequence[Item], contributor: str, payload: str, commitment: bytes, *, is_new: bool = True
    ) -> Upload:
        """Store a person's items durably, and return their upload. Items that the person has sent before stay one.

        Args:
            found: The items.
            contributor: The person's account.
            payload: The CID of the packed items.
            commitment: The hash under which they are announced on the chain.
            is_new: False for items that were accepted elsewhere before, which even a closed collection takes.

        Raises:
            CollectionClosedError: The collection is closed, and does not have these items.
        """
        rows, contents = self._encode(found)  # outside the lock, for which a whole class may be waiting
        with self._locked():
            state = self.state
            if known := state.with_commitment(contributor, commitment):
                return known
            earlier = [each for each in state.with_payload(payload) if each.received.contributor == contributor]
            if is_new and earlier:
                return earlier[0]
            if is_new and state.is_closed:
                raise CollectionClosedError(
                    f"campaign {self.terms.campaign} is not accepting data through this gateway"
                )
            number = state.next_number
            received = Arrived(
                upload=number,
                contributor=contributor,
                payload=payload,
                commitment=commitment.hex(),
                items=len(found),
                time=int(time.time()),
                seconds=files.seconds_of(self.terms, found),
            )
            # The files come first, so that the record never names one that a crash has lost.
            files.write(self.path, contents)
            self._append([Items(upload=number, rows=rows), received], is_atomic=True)
            return self.state.uploads[number]

    def store(self, fetched: Mapping[int, Sequence[Item]]) -> None:
        """Store the items of uploads that have come through a chain, by their numbers. A withdrawn one is skipped."""
        encoded = {number: self._encode(found) for number, found in fetched.items()}

        def entries(state: CollectionState) -> Iterator[Entry]:
            for number, (rows, contents) in encoded.items():
                upload = state.uploads[number]
                if upload.submitted and not upload.withdrawn:
                    files.write(self.path, contents)
                    payload = upload.received.payload or upload.submitted.payload
                    # A row that is stored stays, or no withdrawal would find its files.
                    yield Items(upload=number, rows=tuple(new or old for new, old in zip_longest(rows, upload.rows)))
                    lengths = zip_longest(files.seconds_of(self.terms, fetched[number]), upload.received.seconds)
                    seconds = tuple(new or old or 0.0 for new, old in lengths)
                    yield replace(upload.received, payload=payload, seconds=seconds)

        self.record(lambda state: list(entries(state)), is_atomic=True)

    def announce(self, number: int, payload: str, commitment: bytes) -> None:
        """Note the CID and the hash with which an upload that no campaign has taken is announced to one now."""
        changes = {"payload": payload, "commitment": commitment.hex()}
        self.record(lambda state: [replace(state.uploads[number].received, **changes)])

    def close(self) -> None:
        """Take no more uploads. Once this returns, the collection has all for which anybody was or will be thanked."""
        self.record(lambda state: [] if state.is_closed else [Closed()])

    def withdraw(self, numbers: Sequence[int]) -> None:
        """Take the uploads with these numbers out of the collection at once, and set their rows and files aside."""
        with self._locked():
            uploads = [each for each in map(self.state.uploads.__getitem__, numbers) if not each.withdrawn]
            self._append([self._put_aside(each, ()) for each in uploads])
            self._finish_withdrawals()

    def withdraw_items(self, number: int, indices: Sequence[int]) -> Upload | None:
        """Withdraw some items of an upload, and return the new upload that holds its others, if it has any.

        Raises:
            HydraError: The upload has no such item.
        """
        with self._locked():
            upload = self.state.uploads[number]
            if upload.withdrawn:
                return None
            if not indices or not set(indices) <= set(range(len(upload.rows))):
                raise HydraError("the submission has no such item", remedy="reload the page")
            stayed = tuple(each for each in range(len(upload.rows)) if each not in indices)
            rest = self.part_of(self._with_final_pay(upload), stayed, self.state.next_number) if stayed else []
            self._append([*rest, self._put_aside(upload, stayed)], is_atomic=True)
            self._finish_withdrawals()
            return self._latest() if stayed else None

    def is_set_aside(self, upload: Upload) -> bool:
        """Return whether the items of a withdrawn upload are neither erased yet nor brought back."""
        return (self._set_aside / str(upload.number) / _UPLOAD_FILE).exists()

    def count_set_aside(self) -> int:
        """Return how many withdrawn items are neither erased yet nor brought back."""
        state, names = self.state, (each.parent.name for each in self._set_aside.glob(f"*/{_UPLOAD_FILE}"))
        uploads = filter(None, (state.uploads.get(int(each)) for each in names if each.isdecimal()))
        return sum(each.received.items - len(each.withdrawn.stayed) for each in uploads if each.withdrawn)

    def undo_until(self, upload: Upload) -> int:
        """Return the Unix time until which the withdrawal of an upload can be undone, or 0 if it cannot."""
        until = upload.withdrawn.time + SET_ASIDE_SECONDS if upload.withdrawn and self.is_set_aside(upload) else 0
        return until if time.time() < until and upload.received.undos < MAX_UNDOS else 0

    def withdrawn_rows(self, upload: Upload) -> list[StoredRow]:
        """Return the rows that undoing the withdrawal of an upload would bring back, which may be none."""
        if not (upload.withdrawn and self.undo_until(upload)):
            return []
        try:
            data = filesystem.read_shared(self._set_aside / str(upload.number) / _UPLOAD_FILE)
            rows = msgspec.json.decode(data, type=Upload).rows
        except (FileNotFoundError, msgspec.DecodeError, RecursionError) as error:  # erased just now, or damaged
            _log.warning("the withdrawal of upload %d in %s cannot be undone: %s", upload.number, self.path, error)
            return []
        return [row for index, row in enumerate(rows) if index not in upload.withdrawn.stayed]

    def undo_withdrawal(self, number: int) -> Upload:
        """Bring the withdrawn items of an upload back, with their votes and corrections, and return their new upload.

        Raises:
            HydraError: They are erased, or are back already.
        """
        with self._locked():
            withdrawn, folder = self.state.uploads[number], self._set_aside / str(number)
            if not (withdrawn.withdrawn and self.undo_until(withdrawn)):
                raise HydraError("this withdrawal can no longer be undone", remedy="give the items again")
            upload = msgspec.json.decode(filesystem.read_shared(folder / _UPLOAD_FILE), type=Upload)
            indices = [each for each in range(len(upload.rows)) if each not in withdrawn.withdrawn.stayed]
            names = list(files.paths_in(self.terms.columns, [upload.rows[each] for each in indices]))
            for name in names:
                # An equal upload that was withdrawn later has taken the file into its own folder.
                if source := next(self._set_aside.glob(f"*/{Path(name).name}"), None):
                    files.write(self.path, {name: filesystem.read_shared(source)})
            entries = self.part_of(upload, indices, self.state.next_number, undos=1)
            [arrived] = (each for each in entries if isinstance(each, Arrived))
            same = self.state.with_payload(arrived.payload)  # given again, or brought back just before a crash
            known = [each for each in same if each.received.contributor == arrived.contributor]
            self._append([] if known else [*entries, *self._texts_set_aside(names)], is_atomic=True)
            filesystem.remove(folder / _UPLOAD_FILE)
            return known[0] if known else self._latest()

    def _latest(self) -> Upload:
        state = self.state
        return state.uploads[state.next_number - 1]

    def _texts_set_aside(self, clips: Container[str]) -> list[Entry]:
        """Return the drafts and texts that withdrawals have set aside for some clips, if the record has none."""
        found: dict[str, tuple[Drafted | Written, ...]] = {}
        for file in sorted(self._set_aside.glob(f"*/{_TEXTS_FILE}"), key=lambda each: each.stat().st_mtime_ns):
            try:
                found |= msgspec.json.decode(
                    filesystem.read_shared(file), type=dict[str, tuple[Drafted | Written, ...]]
                )
            except (msgspec.DecodeError, RecursionError) as error:  # the recordings matter more
                _log.warning("the texts in %s are lost: %s", file, error)
        known = self.state.texts.entries
        return [entry for clip, each in found.items() if clip in clips and clip not in known for entry in each]

    def part_of(self, upload: Upload, indices: Sequence[int], number: int, undos: int = 0) -> list[Entry]:
        """Return the entries of an upload with this `number`, which has some items of `upload`, and no campaign yet."""
        payload = unixfs.cid_of(items.pack(self.read_intact([upload.rows[each] for each in indices])))
        return upload.part(indices, number, str(payload), secrets.token_hex(32), upload.received.undos + undos)

    def erase_withdrawn(self) -> None:
        """Erase at once all that was set aside, so that no withdrawal can be undone any more."""
        with self._locked():
            self._finish_withdrawals()
            filesystem.remove(self._set_aside)

    def withdraw_examples(self, origins: Container[RowOrigin]) -> None:
        """Take out the sponsor's examples that came from these submissions to earlier campaigns."""
        with self._locked():
            examples = self.state.examples
            if examples and examples.lineage.count(origins):
                rows = tuple(compress(examples.rows, examples.lineage.rows_outside(origins)))
                self._append([replace(examples, rows=rows, lineage=examples.lineage.without(origins))])
                self._finish_withdrawals()

    def finish_withdrawals(self) -> None:
        """Mend the record, and take out of the folder what a crash has left there of withdrawn uploads."""
        with self._locked():
            self._finish_withdrawals()

    def tidy(self, now: float) -> None:
        """Finish what a crash has interrupted, mend the record, and erase what was set aside long before `now`."""
        with self._locked():
            self._finish_withdrawals()
            state = self.state
            for folder in (each for each in self._set_aside.glob("*") if each.name.isdecimal()):
                upload = state.uploads.get(int(folder.name))
                if not (upload and upload.withdrawn) or now >= upload.withdrawn.time + SET_ASIDE_SECONDS:
                    filesystem.remove(folder)

    def _put_aside(self, upload: Upload, stayed: tuple[int, ...]) -> UploadWithdrawn:
        """Save what undoing an upload's withdrawal needs, and return the entry that withdraws it."""
        folder = filesystem.private_directory(self._set_aside / str(upload.number))
        if upload.rows:
            filesystem.write_private(folder / _UPLOAD_FILE, msgspec.json.encode(self._with_final_pay(upload)))
        written = self.state.texts.entries
        if texts := {
            each: written[each] for each in files.paths_in(self.terms.columns, upload.rows) if each in written
        }:
            filesystem.write_private(folder / _TEXTS_FILE, msgspec.json.encode(texts))
        state = self.state
        found = status.statuses(state, upload, ended=state.campaigns if state.is_closed else ())
        is_changed = (each.is_decided and bool(each.omission or each.corrections) for each in found)
        return UploadWithdrawn(
            upload=upload.number,
            time=int(time.time()),
            stayed=stayed,
            selected=status.selected(found),
            left_out=tuple(compress(range(len(found)), is_changed)),
        )

    def _with_final_pay(self, upload: Upload) -> Upload:
        """Mark an upload as paid if its campaign has closed, which then pays for it even if it is withdrawn."""
        state = self.state
        if not upload.submitted or not (state.is_closed or upload.submitted.submission >> 32 != state.campaigns[-1]):
            return upload
        found = upload.findings
        return replace(upload, assessed=replace(found, paid_wei=found.paid_wei or "0"))

    def _finish_withdrawals(self) -> None:
        """Take out the files of withdrawn uploads and removed recordings, and then erase their texts from the record.

        Safe to repeat.
        """
        state, columns = self.state, self.terms.columns
        if not (self._record.is_damaged or state.unerased or state.texts.unerased):
            return
        removed = files.rows_of(part.clip for each in state.texts.unerased for part in each.parts)
        erased_files = set(files.paths_in([files.CLIP], removed))
        for name in self.unused(erased_files):  # the organizer has the original, so nothing is set aside
            filesystem.remove(self.path / name)
        for number, erased in state.unerased.items():
            folder = filesystem.private_directory(self._set_aside / str(number))
            erased_files.update(files.paths_in(columns, erased))
            for name in self.unused(files.paths_in(columns, erased)):
                with contextlib.suppress(FileNotFoundError):  # moved before a crash, or with an equal upload
                    filesystem.replace(self.path / name, folder / Path(name).name)
        is_rare = bool(self._record.is_damaged or state.has_stray_rows or state.texts.unerased or 0 in state.unerased)
        # The tables have the texts, and are written again. So may the temporary file of a writer that was killed.
        folders = {self.path, *((self.path / name).parent for name in erased_files)}
        temporary = self.path.rglob(_TEMPORARY) if is_rare else (at for each in folders for at in each.glob(_TEMPORARY))
        for path in temporary:
            filesystem.remove(path)
        for name in (TABLE_FILE, TEXTS_TABLE_FILE):
            filesystem.discard(self.path / name)  # Windows keeps one that is open in Excel, until `tables` replaces it
        gone = {each for each in erased_files if not state.has_clip(each)}
        with self._reading:
            if is_rare:
                self._record.rewrite(lambda entry: not _is_withdrawn(entry, state, gone))
            else:
                self._record.erase(state.unerased, gone)

    def _encode(self, found: Sequence[Item]) -> tuple[tuple[StoredRow, ...], dict[str, bytes]]:
        encoded = [files.to_row(self.terms.columns, item) for item in found]
        return tuple(row for row, _ in encoded), {name: data for _, each in encoded for name, data in each.items()}

    def _append(self, entries: Sequence[Entry], *, is_atomic: bool = False) -> None:
        if entries:
            _ = self.state  # the new lines are numbered after those of other processes
            with self._reading:  # or a thread could read one file before the other is written
                self._record.append(entries, is_atomic=is_atomic)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with self._writing, FileLock(self.path / LOCK_FILE, poll_interval=0.005):
            yield


def _is_withdrawn(entry: Entry, state: CollectionState, clips: Container[str]) -> bool:
    """Return whether an entry has content that a `state` has withdrawn, such as a text of one of these `clips`."""
    match entry:
        case Drafted() | Written():
            return entry.clip in clips
        case Archived():
            return entry.key in state.texts.removed_at
        case Examples():
            return entry != state.examples
        case Items():  # also those of an upload whose arrival a crash has cut off
            return entry.upload not in state.uploads or entry.rows != state.uploads[entry.upload].rows
        case Decided():
            return entry.upload in state.uploads and state.uploads[entry.upload].withdrawn is not None
    return False


class Collections:
    """The collections of one network in a folder, such as its host's, each under the ID of its first campaign."""

    def __init__(self, host_folder: Path) -> None:
        self.path = host_folder / "collections"
        self.set_aside = host_folder / "withdrawn"

    def get(self, campaign: int) -> Collection | None:
        """Return the collection that a campaign serves or has served, or None if there is none."""
        if self._exists(campaign):
            return self._at(campaign)
        return next((each for each in self.all() if campaign in each.state.campaigns), None)

    def all(self) -> list[Collection]:
        """Return all collections, oldest first, apart from those whose terms are lost until `create` mends them."""
        numbers = sorted(int(each.name) for each in self.path.glob("*") if each.name.isdecimal())
        return [each for each in map(self._at, filter(self._exists, numbers)) if each.state.terms]

    def create(self, terms: Terms) -> Collection:
        """Return the collection of the campaign that `terms` describe, which is created if there is none."""
        collection = self._at(terms.campaign)
        if not (self._exists(terms.campaign) and collection.state.terms):
            filesystem.private_directory(collection.path)
            collection.record(lambda state: [] if state.terms else [terms])
            for folder in (self.path, self.path.parent):
                filesystem.sync_directory(folder)
        return collection

    def _exists(self, number: int) -> bool:
        return any((self.path / str(number) / name).exists() for name in NAMES)

    def _at(self, campaign: int) -> Collection:
        return _shared(self.path / str(campaign), self.set_aside / str(campaign))


_shared = lru_cache(maxsize=256)(Collection)  # so that a process reads each record only once
