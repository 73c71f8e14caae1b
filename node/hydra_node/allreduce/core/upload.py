"""Delivery of this member's shards: acknowledgments, retransmission timers and the measured upload time."""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass

from hydra_node.allreduce.core.record import Range

Owner = tuple[str, int | None]
"""A peer and its incarnation."""


@dataclass(slots=True)
class _Transfer:
    started: float
    sent_at: float
    retries: int = 0
    seconds: float | None = None


class Upload:
    """The slices of one contribution that were sent to each owner. Resharding transfers only the remainder."""

    def __init__(self) -> None:
        self._transfers: dict[Owner, dict[Range, _Transfer]] = {}

    def start(self, owner: Owner, shard: Range, now: float) -> list[Range]:
        """Return the ranges of `shard` not yet sent to its owner, and mark them as sent."""
        sent = self._transfers.setdefault(owner, {})
        if not sent:
            # Send even an empty shard: it carries the signed commitment.
            missing = [shard]
        else:
            missing = []
            at = shard[0]
            for start, stop in [*sorted(sent), (shard[1], shard[1])]:
                if at < min(start, shard[1]):
                    missing.append((at, min(start, shard[1])))
                at = max(at, stop)
        sent |= {piece: _Transfer(now, now) for piece in missing}
        return missing

    def acknowledge(self, owner: Owner, piece: Range, now: float) -> bool:
        """Record a delivery and return whether it was the last one outstanding."""
        transfer = self._transfers.get(owner, {}).get(piece)
        if transfer is None or transfer.seconds is not None:
            return False
        transfer.seconds = now - transfer.started
        return all(each.seconds is not None for _, each in self._all())

    def overdue(self, owner: Owner, now: float, timeout: float, limit: float) -> list[Range]:
        """Return the ranges to resend. Each retry doubles the `timeout`, up to `limit` seconds."""
        due = []
        for piece, transfer in self._transfers.get(owner, {}).items():
            if transfer.seconds is None and now >= transfer.sent_at + min(limit, timeout * 2**transfer.retries):
                transfer.sent_at = now
                transfer.retries = min(transfer.retries + 1, 16)
                due.append(piece)
        return due

    def measure(self, me: str, now: float, previous: float) -> tuple[float, int]:
        """Return the seconds that the first attempt's shards took to be acknowledged, and their number of elements.

        The transfers share the uplink, so the duration of each gives an estimate for all. The lower median is used,
        because an owner could delay its acknowledgments to make others look slow. An unacknowledged transfer gives
        only a lower bound, which does not reduce the `previous` result.
        """
        first = min((transfer.started for _, transfer in self._all()), default=now)
        sent = [(size, transfer) for size, transfer in self._all(but=me) if size and transfer.started == first]
        total = sum(size for size, _ in sent)
        estimates = []
        for size, transfer in sent:
            scale = total / sum(min(size, other) for other, _ in sent)
            done = transfer.seconds
            estimates.append(max(previous, scale * (now - first)) if done is None else scale * done)
        return statistics.median_low(estimates or [0.0]), total

    def _all(self, but: str = "") -> Iterator[tuple[int, _Transfer]]:
        for (peer, _), sent in self._transfers.items():
            if peer != but:
                yield from ((stop - start, transfer) for (start, stop), transfer in sent.items())
