"""Keep the tables with which somebody without Hydra can use a collection's folder. Hydra never reads them."""

import csv
import io
import json
from collections.abc import Iterable, Iterator, Sequence

from hydra_node.collection import parts, status
from hydra_node.collection.folder import TABLE_FILE, TEXTS_TABLE_FILE, Collection
from hydra_node.collection.following import RecordFollower
from hydra_node.collection.state import Upload
from hydra_node.datasets import audio, dates
from hydra_node.datasets.columns import Column
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.system import filesystem

_ADDED = ("contributor_id", "upload", "state", "review_result", "votes_for", "votes_against")
_WAITING = "waiting for its check"
_MARK = "\ufeff".encode()  # without it, Excel garbles the letters


def write_texts_table(collection: Collection) -> None:
    """Write a collection's transcripts.csv, if it has any parts. Blocking."""
    CollectionTables(collection, frozenset()).write([TEXTS_TABLE_FILE])


class CollectionTables(RecordFollower):
    """Writes a collection's metadata.csv and transcripts.csv. `ended` is as for `status.statuses`."""

    def __init__(self, collection: Collection, ended: frozenset[int]) -> None:
        super().__init__(collection)
        self.ended = ended

    def write(self, names: Sequence[str] = (TABLE_FILE, TEXTS_TABLE_FILE)) -> None:
        """Write each of some tables that is missing or outdated. Blocking."""
        with self._current():  # first, so that little is left to do while others wait for the collection's lock
            is_due = any(map(self._is_due, names))
        if is_due:
            # Under that lock, no withdrawal comes between reading and writing.
            self.collection.record(lambda _: self._write(names))

    def _reset(self) -> None:
        self._items: dict[int, bytes] = {}
        self._parts: dict[parts.PartPlace, bytes] = {}
        self._is_sorted = True
        self._places: dict[str, parts.PartPlace] = {}
        self._clips: dict[int, list[str]] = {}
        self._outdated = {TABLE_FILE, TEXTS_TABLE_FILE}

    def _follow(self, uploads: Sequence[int], clips: Sequence[str]) -> None:
        changed = set(clips)
        for upload in map(self._state.uploads.__getitem__, uploads):
            self._items[upload.number] = _to_csv(self._rows_of(upload))
            self._outdated.add(TABLE_FILE)
            changed.update(self._clips.get(upload.number, ()), own := self._state.clips_of(upload))
            self._clips[upload.number] = own
        found = list(filter(None, (parts.find_part(self._state, clip) for clip in changed)))
        before = {self._places.pop(clip) for clip in changed if clip in self._places}
        for place in before.difference(place for place, _ in found):
            del self._parts[place]
        for place, part in found:
            self._is_sorted &= place in before
            self._places[part.clip], self._parts[place] = place, _to_csv([parts.table_row(part)])
        if before or found:
            self._outdated.add(TEXTS_TABLE_FILE)

    def _is_due(self, name: str) -> bool:
        is_wanted, exists = name == TABLE_FILE or bool(self._parts), (self.collection.path / name).exists()
        return is_wanted != exists or (is_wanted and name in self._outdated)

    def _write(self, names: Sequence[str]) -> tuple[()]:
        columns = [defuse_formula(column.name) for column in self.collection.terms.columns]
        with self._current():
            if not self._is_sorted:
                self._parts, self._is_sorted = dict(sorted(self._parts.items())), True
            tables = {
                TABLE_FILE: ([*columns, *_ADDED], self._items.values()),
                TEXTS_TABLE_FILE: (parts.TABLE_HEADINGS, self._parts.values()),
            }
            for name in filter(self._is_due, names):
                headings, lines = tables[name]
                if name == TABLE_FILE or self._parts:
                    filesystem.write_private(
                        self.collection.path / name, b"".join([_MARK, _to_csv([headings]), *lines])
                    )
                else:
                    filesystem.remove(self.collection.path / name)
                self._outdated.discard(name)
        return ()

    def _rows_of(self, upload: Upload) -> Iterator[list[object]]:
        terms = self._state.terms
        assert terms is not None
        contributor = pseudonym(terms.network, upload.received.contributor)
        for item in status.statuses(self._state, upload, self.ended) if upload.rows else ():
            if item.row is not None:
                review = (item.state, item.result, item.votes_for, item.votes_against)
                shown = [_show(terms.network, each, item.row[each.name]) for each in terms.columns]
                yield [*shown, contributor, upload.number, *(review if item.state else (_WAITING, "", 0, 0))]


def _to_csv(rows: Iterable[Iterable[object]]) -> bytes:
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    return text.getvalue().encode()


def _show(network: str, column: Column, value: object) -> object:
    if isinstance(value, str):
        return pseudonym(network, value) if audio.speaker_columns([column.name]) else defuse_formula(value)
    if column.date and isinstance(value, float):
        return dates.to_datetime(value).isoformat(" ")
    return json.dumps(value, ensure_ascii=False) if isinstance(value, list) else value
