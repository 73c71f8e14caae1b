"""Copy a collection while people add to it, and merge such a copy back without undoing anything newer."""

import contextlib
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from hydra_node.collection import files
from hydra_node.collection.entries import (
    AboutUpload,
    Closed,
    Entry,
    Examples,
    NextRound,
    Round,
    StoredRow,
    UploadWithdrawn,
)
from hydra_node.collection.folder import TABLE_FILE, Collection
from hydra_node.collection.record import NAMES, RecordFiles
from hydra_node.collection.state import CollectionState
from hydra_node.datasets.columns import Column
from hydra_node.system import filesystem


def contents(collection: Collection) -> Iterator[tuple[str, bytes]]:
    """Yield the path and the bytes of each file of a copy of a collection, which has nothing withdrawn before it began.

    People can go on meanwhile. The copy has all that had arrived at its beginning, apart from files that are lost.
    """
    collection.finish_withdrawals()
    texts: dict[str, bytes] = {}
    names: list[str] = []

    def snapshot(state: CollectionState) -> tuple[()]:
        for name in (*NAMES, TABLE_FILE):
            with contextlib.suppress(FileNotFoundError):
                texts[name] = filesystem.read_shared(collection.path / name)
        names.extend(name for columns, row in _rows(collection, state) for name in files.paths_in(columns, [row]))
        return ()

    collection.record(snapshot)
    yield from texts.items()
    for name in dict.fromkeys(names):
        with contextlib.suppress(FileNotFoundError):  # withdrawn meanwhile, or lost, which reading the copy names
            yield name, filesystem.read_shared(collection.path / name)


def merge(collection: Collection, copy: Collection) -> None:
    """Give a collection what only a `copy` of it has: uploads, decisions, withdrawals, and files that were damaged.

    Where the two have gone different ways, the collection's own decision holds. What either knows to be withdrawn is
    withdrawn. Safe to repeat.
    """
    theirs = RecordFiles(copy.path).read()[0]

    def missing(state: CollectionState) -> list[Entry]:
        numbers = _own_numbers(state, copy)
        gone = {number for number, each in state.uploads.items() if each.withdrawn}
        renumbered = [
            replace(each, upload=numbers[each.upload]) if isinstance(each, AboutUpload) else each
            for each in theirs
            if not isinstance(each, AboutUpload) or each.upload in numbers
        ]
        own = RecordFiles(collection.path).read()[0]
        entries = [each for each in _continuations(own, renumbered) if getattr(each, "upload", 0) not in gone]
        merged = CollectionState()
        for entry in (*own, *entries):
            merged.apply(entry)
        for columns, row in _rows(collection, merged):  # first, so that the record never names a file that is missing
            if not _is_intact(collection.path, columns, row) and _is_intact(copy.path, columns, row):
                names = files.paths_in(columns, [row])
                files.write(collection.path, {name: filesystem.read_shared(copy.path / name) for name in names})
        return entries

    collection.record(missing, is_atomic=True)
    collection.finish_withdrawals()


def _own_numbers(state: CollectionState, copy: Collection) -> dict[int, int]:
    """Map the numbers of a copy's uploads to the collection's. After a restore, each has numbered others alike."""
    numbers: dict[int, int] = {}
    last = max(state.uploads, default=0)
    announced = copy.state.commitments
    for (contributor, commitment), number in announced.items():
        if known := state.with_commitment(contributor, bytes.fromhex(commitment)):
            numbers[number] = known.number
    new = sorted(set(announced.values()) - numbers.keys())
    return numbers | {number: last + place for place, number in enumerate(new, 1)}


def _continuations(own: Iterable[Entry], theirs: Sequence[Entry]) -> list[Entry]:
    """Return those of `theirs` that follow on all of the `own` entries about the same subject, in their order."""
    known, others = defaultdict[Hashable, list[Entry]](list), defaultdict[Hashable, list[Entry]](list)
    for entry in own:
        known[_subject(entry)].append(entry)
    found = []
    for entry in theirs:
        before, earlier = known[_subject(entry)], others[_subject(entry)]
        # A withdrawal has rewritten the examples, and the copy's may be the older ones.
        is_final = isinstance(entry, Examples | UploadWithdrawn) and before
        if earlier[: len(before)] == before and not is_final:
            found.append(entry)
        earlier.append(entry)
    return found


def _subject(entry: Entry) -> Hashable:
    if isinstance(entry, AboutUpload):
        return type(entry), entry.upload
    return Round if isinstance(entry, Closed | NextRound) else type(entry)


def _rows(collection: Collection, state: CollectionState) -> Iterator[tuple[Sequence[Column], StoredRow]]:
    columns, prompted = collection.terms.columns, collection.prompt_columns
    yield from ((columns, row) for upload in state.uploads.values() for row in upload.rows)
    yield from ((columns, row) for row in (state.examples.rows if state.examples else ()))
    yield from ((prompted, row) for row in state.prompts)


def _is_intact(folder: Path, columns: Sequence[Column], row: StoredRow) -> bool:
    try:
        files.to_item(folder, columns, row)
    except files.DamagedFileError:
        return False
    return True
