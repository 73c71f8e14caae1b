"""Track the few uploads of a collection for which a host's page has yet to do something.

A collection has thousands of uploads, and the page asks what is due every second. So a `Backlog` looks only at the
uploads that the record's new entries have changed.
"""

import threading
from collections.abc import Iterable
from enum import Enum, auto

from hydra_node.collection.folder import Collection
from hydra_node.collection.state import CollectionState, Upload


class Need(Enum):
    """What an upload may still need of the page."""

    CAMPAIGN = auto()  # it has reached none
    REVOCATION = auto()  # it is withdrawn, which the chain may not know
    RELEASE = auto()  # the validator has checked its own copy, so the page's is needless


def _need_of(upload: Upload) -> Need | None:
    if upload.withdrawn:
        return Need.REVOCATION
    if upload.needs_campaign:
        return Need.CAMPAIGN
    return Need.RELEASE if upload.submitted and upload.assessed and upload.assessed.is_checked else None


class Backlog:
    """The uploads of a `collection` that may have a `Need`. Thread-safe."""

    def __init__(self, collection: Collection) -> None:
        self._collection = collection
        self._lock = threading.Lock()
        self._state: CollectionState | None = None
        self._cursor = 0  # in the state's `changes`
        self._uploads: dict[Need, dict[int, Upload]] = {need: {} for need in Need}

    def with_need(self, need: Need) -> list[Upload]:
        """Return the uploads that may have this need now, oldest first."""
        with self._lock:
            self._follow()
            return [upload for _, upload in sorted(self._uploads[need].items())]

    def dismiss(self, need: Need, uploads: Iterable[Upload]) -> None:
        """Leave out some uploads whose need is met. One that changes, or whose record is rewritten, comes back."""
        with self._lock:
            for each in uploads:
                if self._uploads[need].get(each.number) is each:
                    del self._uploads[need][each.number]

    def _follow(self) -> None:
        state = self._collection.state
        if state is not self._state:
            self._state, self._cursor, self._uploads = state, 0, {need: {} for need in Need}
        changed = state.changes[self._cursor :]
        self._cursor += len(changed)
        for number in set(changed):
            for uploads in self._uploads.values():
                uploads.pop(number, None)
            if need := _need_of(upload := state.uploads[number]):
                self._uploads[need][number] = upload
