"""Track the few uploads of a collection for which a host's page has yet to do something.

A collection has thousands of uploads, and the page asks what is due every second. So a backlog looks only at the
uploads that the record's new entries have changed.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto

from hydra_node.collection.following import RecordFollower
from hydra_node.collection.state import Upload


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


class UploadBacklog(RecordFollower):
    """The uploads of a collection that may have a `Need`. Thread-safe."""

    def with_need(self, need: Need) -> list[Upload]:
        """Return the uploads that may have this need now, oldest first."""
        with self._current():
            return [upload for _, upload in sorted(self._uploads[need].items())]

    def dismiss(self, need: Need, uploads: Iterable[Upload]) -> None:
        """Leave out some uploads whose need is met. One that changes, or whose record is rewritten, comes back."""
        with self._current():
            for each in uploads:
                if self._uploads[need].get(each.number) is each:
                    del self._uploads[need][each.number]

    def _reset(self) -> None:
        self._uploads: dict[Need, dict[int, Upload]] = {need: {} for need in Need}

    def _follow(self, changed: Sequence[int], _clips: Sequence[str]) -> None:
        for number in changed:
            for uploads in self._uploads.values():
                uploads.pop(number, None)
            if need := _need_of(upload := self._state.uploads[number]):
                self._uploads[need][number] = upload
