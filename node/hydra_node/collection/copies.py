"""Copy a collection while people add to it, and merge such a copy back without undoing anything newer."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from hydra_node.collection import files
from hydra_node.collection.entries import (
    AboutUpload,
    Archived,
    ArchiveRemoved,
    ClipVote,
    Closed,
    Decided,
    Decision,
    Drafted,
    Entry,
    Examples,
    NextRound,
    Round,
    StoredRow,
    UploadWithdrawn,
    Written,
)
from hydra_node.collection.folder import TABLE_FILE, TEXTS_TABLE_FILE, Collection
from hydra_node.collection.record import NAMES, read_entries
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.datasets.columns import Column
from hydra_node.system import filesystem


def contents(collection: Collection, on_damage: Callable[[str], None]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and the bytes of each file of a copy of a collection, which has nothing withdrawn before it began.

    People can go on meanwhile. The copy has all that had arrived at its beginning, apart from files that are missing or
    damaged. `on_damage` is called with the path of each of those.
    """
    collection.finish_withdrawals()
    texts: dict[str, bytes] = {}
    rows: list[tuple[Sequence[Column], StoredRow]] = []

    def snapshot(state: CollectionState) -> tuple[()]:
        times = [
            *state.texts.removed_at.values(),
            *(at.withdrawn.time for at in state.uploads.values() if at.withdrawn),
        ]
        for name in (*NAMES, TABLE_FILE, TEXTS_TABLE_FILE):
            with contextlib.suppress(FileNotFoundError):
                # A table that was open in another program may have outlasted a withdrawal.
                if name in NAMES or (collection.path / name).stat().st_mtime >= max(times, default=0):
                    texts[name] = filesystem.read_shared(collection.path / name)
        rows.extend(collection.rows_with_files(state))
        return ()

    collection.record(snapshot)
    yield from texts.items()
    copied = set[str]()
    for columns, row in rows:
        names = [each for each in files.paths_in(columns, [row]) if each not in copied]
        copied.update(names)
        if names and files.is_intact(collection.path, columns, row):
            with contextlib.suppress(FileNotFoundError):  # it has just been withdrawn
                yield from [(name, filesystem.read_shared(collection.path / name)) for name in names]
        elif names and (columns, row) in collection.rows_with_files(collection.state):  # not merely withdrawn since
            on_damage(", ".join(str(collection.path / name) for name in names))


def merge(collection: Collection, copy: Collection) -> None:
    """Give a collection what only a `copy` of it has: uploads, decisions, withdrawals, and files that were damaged.

    Where the two have gone different ways, the collection's own decision holds. What either knows to be withdrawn is
    withdrawn. Safe to repeat.
    """

    def missing(state: CollectionState) -> list[Entry]:
        own = read_entries(collection.path)
        entries = _missing_entries(own, state, copy)
        merged = CollectionState()
        for entry in (*own, *entries):
            merged.apply(entry)
        entries += _reviews_by_item(state, copy.state, merged)
        # The files come first, so that the record never names one that is missing.
        for columns, row in collection.rows_with_files(merged):
            if not files.is_intact(collection.path, columns, row) and files.is_intact(copy.path, columns, row):
                names = files.paths_in(columns, [row])
                files.write(collection.path, {name: filesystem.read_shared(copy.path / name) for name in names})
        # The copy may have the texts of what has been withdrawn here.
        return [each for each in entries if not isinstance(each, Drafted | Written) or merged.has_clip(each.clip)]

    collection.record(missing, is_atomic=True)
    collection.finish_withdrawals()
    withdrawn = _withdrawals([*collection.uploads(), *copy.uploads()])  # an item may be under another upload there
    for upload in collection.uploads():
        if gone := [
            at for at, item in enumerate(_items_of(upload)) if withdrawn.get(item, -1) >= upload.received.undos
        ]:
            collection.withdraw_items(upload.number, gone)


def _missing_entries(own: Sequence[Entry], state: CollectionState, copy: Collection) -> list[Entry]:
    """Return the entries of a copy that follow on a collection's `own`, which add up to `state`."""
    numbers, uploads = _own_numbers(state, copy), list(state.uploads.values())
    replaced = {numbers[each.number] for each in copy.uploads() if each.withdrawn}
    present = {item for each in uploads if each.number not in replaced for item in _items_of(each)}
    withdrawn, parts = _withdrawals(uploads), []
    for upload in (each for each in copy.uploads() if numbers[each.number] not in state.uploads):
        # The same items may be here under another upload, if both sides have withdrawn a part of theirs.
        found = enumerate(_items_of(upload))
        new = [at for at, item in found if item not in present and withdrawn.get(item, -1) < upload.received.undos]
        if len(new) < len(upload.rows):
            number = numbers.pop(upload.number)
            parts += copy.part_of(upload, new, number) if new else []
    renumbered = [
        replace(each, upload=numbers[each.upload]) if isinstance(each, AboutUpload) else each
        for each in read_entries(copy.path)
        if not isinstance(each, AboutUpload) or each.upload in numbers
    ]
    gone = {each.number for each in uploads if each.withdrawn}
    return [*(each for each in _continuations(own, renumbered) if getattr(each, "upload", 0) not in gone), *parts]


def _reviews_by_item(own: CollectionState, theirs: CollectionState, merged: CollectionState) -> Iterator[Entry]:
    """Give the items in a `merged` state the votes of both sides, and the `own` decisions on those that have moved."""
    here, there = (
        {item: (upload, at) for upload in list(side.uploads.values()) for at, item in enumerate(_items_of(upload))}
        for side in (own, theirs)
    )
    for upload in merged.uploads.values():
        cast: list[ClipVote] = []
        decided = upload.decided or Decided(upload=upload.number)
        decisions = {each.item: each for each in decided.items}
        for place, item in enumerate(_items_of(upload)):
            for holder, at in filter(None, (here.get(item), there.get(item))):
                cast += [
                    replace(each, item=place)
                    for each in (holder.voted.votes if holder.voted else ())
                    if each.item == at
                ]
            holder, at = here.get(item, (upload, place))
            if holder.number != upload.number and holder.decided:
                decided = replace(decided, drop_all=holder.decided.drop_all or decided.drop_all)
                if holder.decision_on(at) != Decision(at):
                    decisions[place] = replace(holder.decision_on(at), item=place)
        if (voted := upload.with_votes(cast)) != upload.with_votes(()):
            yield voted
        decided = replace(decided, items=tuple(decisions[each] for each in sorted(decisions)))
        if decided != (upload.decided or Decided(upload=upload.number)):
            yield decided


def _items_of(upload: Upload) -> list[Hashable]:
    """Return what identifies each item that an upload still has."""
    return [(upload.received.contributor, origin) for origin in upload.origins[: len(upload.rows)]]


def _withdrawals(uploads: Iterable[Upload]) -> dict[Hashable, int]:
    """Return for each item that was ever withdrawn how often it had been brought back before its latest withdrawal."""
    return {
        (upload.received.contributor, origin): upload.received.undos
        for upload in sorted(uploads, key=lambda each: each.received.undos)
        for index, origin in enumerate(upload.origins)
        if upload.withdrawn and index not in upload.withdrawn.stayed
    }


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
    if isinstance(entry, Archived | ArchiveRemoved):
        return type(entry), entry.key
    if isinstance(entry, Drafted):  # each one counts, since a text that equals any draft is marked as accepted
        return entry
    if isinstance(entry, Written):
        return entry.clip, entry.author
    return Round if isinstance(entry, Closed | NextRound) else type(entry)
