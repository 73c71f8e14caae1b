"""The leader's own measurement of how long each member takes to compute its contribution.

A member announces its contribution's digest as soon as it has one. It cannot announce early, because the time counts
only if the committed step contains that digest. These times affect the sizes of later batches, and nothing else.
"""

from typing import NamedTuple

from hydra_node.allreduce.core.record import StepRecord


class _Announcement(NamedTuple):
    digest: bytes
    seconds: float


class Stopwatch:
    """Times one `step`, which was planned at `started`. Like the contributions, it outlives attempts and views."""

    def __init__(self, step: int, started: float) -> None:
        self._step = step
        self._started = started
        self._announced: dict[str, _Announcement] = {}

    def note(self, peer: str, digest: bytes, now: float) -> None:
        """Note that a member has announced its contribution. Repeating that in a later attempt costs it no time."""
        if peer not in self._announced or self._announced[peer].digest != digest:
            self._announced[peer] = _Announcement(digest, now - self._started)

    def seconds(self, record: StepRecord) -> dict[str, float]:
        """Return the times of the members that announced what they then contributed to this step."""
        if record.step != self._step:
            return {}
        digests = dict(zip(record.contributors, record.contribution_digests, strict=True))
        return {peer: each.seconds for peer, each in self._announced.items() if each.digest == digests.get(peer)}
