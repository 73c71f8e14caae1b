"""`RecordFollower`, the base of whatever is computed from a collection's record and kept in memory.

A page shows sums and sorted lists of thousands of items, and asks for them after every click. A follower therefore
keeps them, and computes again only what the record's new entries have changed. Nothing flows back into the record.
"""

import contextlib
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence

from hydra_node.collection.folder import Collection
from hydra_node.collection.state import CollectionState


class RecordFollower(ABC):
    """Follows the changes of a `collection`. A subclass reads its results only within `_current`."""

    def __init__(self, collection: Collection) -> None:
        self.collection = collection
        self._state = CollectionState()
        self._positions = 0, 0
        self._lock = threading.RLock()
        self._is_in_use = False

    @abstractmethod
    def _reset(self) -> None:
        """Forget everything, since all entries are about to be followed anew."""

    @abstractmethod
    def _follow(self, uploads: Sequence[int], clips: Sequence[str]) -> None:
        """Take into account that the uploads with some numbers have changed, and the parts or texts of some clips."""

    @contextlib.contextmanager
    def _current(self) -> Iterator[None]:
        """Follow what is new, and keep other threads out for the duration of a block."""
        with self._lock:
            was_in_use, self._is_in_use = self._is_in_use, True
            try:
                if not was_in_use:
                    self._catch_up()
                yield
            finally:
                self._is_in_use = was_in_use

    def _catch_up(self) -> None:
        state = self.collection.state
        if state is not self._state:  # the record has been written anew
            self._state, self._positions = state, (0, 0)
            self._reset()
        ends = len(state.changes), len(state.texts.changes)
        uploads, clips = state.changes[self._positions[0] : ends[0]], state.texts.changes[self._positions[1] : ends[1]]
        if uploads or clips:
            clips = list(dict.fromkeys(clips))
            uploads += [each.number for clip in clips for each in state.with_file(clip)]
            try:
                self._follow(sorted(set(uploads)), clips)
            except BaseException:
                self._state = CollectionState()  # so that sums which are half updated are never read
                raise
        self._positions = ends
