"""What one click and one download cost in a small collection, and in one that is ten times as large.

    python -m benchmarks.growth [--uploads 5000] [--clicks 30] [--json OUT]

The cases have `--uploads` uploads and twice as many parts of an archive, and a tenth of that. Each upload is one clip
of a tenth of a second, from one of 100 people. The code of both pages runs in this process, without HTTP and a chain.

- `upload`, `vote`, `text` and `withdrawal` are what the phones' page does for one such click. That includes writing the
  collection's tables, and what the organizer's page then reads of the record.
- `people`, `submissions`, `doubted` and `parts` are the lists of the organizer's page, each right after a change.
- `pull` is the command `dataset pull campaign:1`, with the host stopped.

The metric is `cpu_seconds`, as the mean of the clicks.
"""

import argparse
import hashlib
import itertools
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.support import process_cost, result
from hydra_node.collection import files, parts
from hydra_node.collection.entries import (
    Archived,
    ArchivePart,
    Arrived,
    Assessed,
    Drafted,
    Entry,
    ItemFindings,
    Items,
    Terms,
    Written,
)
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import Tally, final_index
from hydra_node.collection.part_index import part_index_of
from hydra_node.collection.review import votes
from hydra_node.collection.review.submissions import PAGE_ITEMS, Review
from hydra_node.collection.status import ItemVerdict
from hydra_node.collection.tables import CollectionTables
from hydra_node.collection.texts import TextState
from hydra_node.datasets import audio, items
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.ipld import unixfs

MODE = result.Mode.LOCAL
COLUMNS = (Column("audio", "audio", shape=(80_000,)), Column("text", "text", "completion", shape=(99,)))
PEOPLE, PARTS_OF_A_RECORDING, SAMPLES = 100, 100, audio.SAMPLE_RATE // 10
CHECKED = (ItemFindings(advice="", clip='{"seconds": 0.1}', personal_data=""),)


def account(number: int) -> str:
    return f"0x{number % PEOPLE:040}"


def sound(number: int) -> audio.Clip:
    return np.random.default_rng(number).integers(-9000, 9000, SAMPLES, np.int16)


def item(number: int) -> items.Item:
    return items.encode(COLUMNS, {"audio": sound(number), "text": f"sentence {number}"})


def store(collection: Collection, number: int) -> str:
    """Write a clip's file without waiting for the disk, and return its path."""
    name, data = files.encode_clip(sound(number))
    (collection.path / name).parent.mkdir(parents=True, exist_ok=True)
    (collection.path / name).write_bytes(data)
    return name


def uploads(collection: Collection, count: int) -> Iterator[Entry]:
    for number in range(1, count + 1):
        payload, commitment = unixfs.cid_of(items.pack([item(number)])), hashlib.sha256(b"%d" % number).hexdigest()
        yield Items(upload=number, rows=({"audio": store(collection, number), "text": f"sentence {number}"},))
        yield Arrived(
            upload=number, contributor=account(number), payload=str(payload), commitment=commitment, items=1, time=1
        )
        yield Assessed(upload=number, items=CHECKED, is_checked=True)


def archive(collection: Collection, count: int) -> Iterator[Entry]:
    """Yield recordings whose parts all have a draft, and half of them a person's text."""
    for first in range(0, count, PARTS_OF_A_RECORDING):
        cut = tuple(ArchivePart(store(collection, first + at), at, at + 1) for at in range(PARTS_OF_A_RECORDING))
        yield Archived(key=2**31 + first, name=f"{first}.wav", source=str(first), parts=cut, is_whole=True)
        yield from (Drafted(clip=each.clip, text="a draft", confidence=at / 100) for at, each in enumerate(cut))
        yield from (
            Written(clip=each.clip, author=account(at), text="a text", time=1) for at, each in enumerate(cut[::2])
        )


def create(home: Path, number: int, entries: Callable[[Collection], Iterator[Entry]]) -> Collection:
    terms = Terms(campaign=number, network="x", sponsor="x", title="x", columns=COLUMNS, license="x", consent="x")
    collection = Collections(home / "host").create(terms)
    collection.record(lambda _: list(entries(collection)))
    return collection


class Pages:
    """Both pages of a host with a collection of `spoken` sentences and one of `archived` recordings."""

    def __init__(self, spoken: Collection, archived: Collection) -> None:
        self._spoken, self._archived, self._queue = spoken, archived, votes.ListeningQueue()
        self._tables = [CollectionTables(each, frozenset()) for each in (spoken, archived)]
        # The organizer's page is another process, which reads the records by itself.
        seen = [
            Collection(each.path, each.path.parents[1] / "withdrawn" / each.path.name) for each in (spoken, archived)
        ]
        self._index, self._parts = final_index(seen[0]), part_index_of(seen[1])
        self._review, self._numbers = Review(self._index), itertools.count(10**6)

    def clicks(self) -> dict[str, Callable[[], object]]:
        changes = {"upload": self._upload, "vote": self._vote, "text": self._write, "withdrawal": self._withdraw}
        review = self._review
        return {name: self._followed(change) for name, change in changes.items()} | {
            "people": lambda: (review.people(), review.groups(), self._index.digest()),
            "submissions": lambda: (review.totals(), review.submissions(count=PAGE_ITEMS)),
            "doubted": lambda: (review.totals(), review.items()),
            "parts": lambda: (self._parts.counts(), self._parts.page(TextState.WRITTEN, 0, 10)),
        }

    def _followed(self, change: Callable[[], None]) -> Callable[[], object]:
        def click() -> object:
            change()
            for table in self._tables:
                table.write()
            return self._index.digest(), self._parts.digest()

        return click

    def _upload(self) -> None:
        number = next(self._numbers)
        found, commitment = [item(number)], hashlib.sha256(b"%d" % number).digest()
        final_index(self._spoken).tally(Tally.HELD)  # for the person's room
        upload = self._spoken.receive(found, account(number), str(unixfs.cid_of(items.pack(found))), commitment)
        self._spoken.record(lambda _: [Assessed(upload=upload.number, items=CHECKED, is_checked=True)])

    def _vote(self) -> None:
        listener, index = account(next(self._numbers)), final_index(self._spoken)
        held = self._queue.assign(index, listener)
        assert held is not None
        files.read_clip(self._spoken.path, held.clip)
        votes.cast_vote(index, listener, held.clip, ItemVerdict.KEEP)

    def _write(self) -> None:
        writer = account(next(self._numbers))
        part = part_index_of(self._archived).next_to_write(lambda each: each.transcript.needs(writer), is_second=False)
        assert part is not None
        files.read_clip(self._archived.path, part.clip)
        parts.write_texts(self._archived, part.clip, {writer: "what was said"})

    def _withdraw(self) -> None:
        own = self._spoken.state.given_by(account(next(self._numbers)))
        self._spoken.withdraw([next(each.number for each in own if not each.withdrawn)])


def measure(home: Path, size: int, clicks: int) -> dict[str, float]:
    """Return the CPU seconds of each click and of a pull, by name."""
    spoken, archived = create(home, 1, partial(uploads, count=size)), create(home, 2, partial(archive, count=2 * size))
    command = ["-m", "hydra_node", "dataset", "pull", "campaign:1", "--out", home / "pulled", "--yes"]
    pull = process_cost.of_python(command, {"HYDRA_HOME": str(home)})["cpu_seconds"]
    actions, seconds = Pages(spoken, archived).clicks(), defaultdict[str, list[float]](list)
    for _ in range(clicks + 1):
        for name, action in actions.items():
            started = time.process_time()
            action()
            seconds[name].append(time.process_time() - started)
    return {name: float(np.mean(each[1:])) for name, each in seconds.items()} | {"pull": pull}  # the first reads all


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--uploads", type=int, default=5000, help="the size of the larger collection")
    parser.add_argument("--clicks", type=int, default=30, help="how often each click is timed")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    sizes = (options.uploads // 10, options.uploads)
    with tempfile.TemporaryDirectory() as folder:
        small, large = found = [measure(Path(folder, str(each)), each, options.clicks) for each in sizes]
    for name in small:
        before, after = 1000 * small[name], 1000 * large[name]
        print(f"{name:<12}{before:10.1f} ms{after:10.1f} ms{after / before:7.2f} times")
    rows = [
        result.row(f"{name}, {size} uploads", "hydra", "cpu_seconds", "s", [value])
        for size, costs in zip(sizes, found, strict=True)
        for name, value in costs.items()
    ]
    result.write(options.json, "growth", rows, mode=MODE)


if __name__ == "__main__":
    main()
