"""Divergence detection and snapshot fetching."""

import logging
from collections.abc import Iterable

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.errors import InvalidCertificateError, InvalidRecordError, MalformedMessageError
from hydra_node.allreduce.recovery.learner import shuffle_peers
from hydra_node.allreduce.recovery.state_download import StateDownload

log = logging.getLogger(__name__)

SNAPSHOT_TIMEOUT_HEARTBEATS = 20
CHUNK_TIMEOUT_HEARTBEATS = 8
"""Heartbeats without a chunk before requests are retried."""
MAX_SOURCES = 4


class StateTransfer:
    """Tracks the workload's state and fetches one snapshot at a time; the last took `duration` seconds.

    Only solicited offers are accepted. After a bad snapshot a single donor is used, so that faults are attributable.
    """

    def __init__(self, context: Context) -> None:
        self.duration = 0.0
        self._context = context
        self._pending_updates = 0
        self._epoch = 0
        self._committed_digests: dict[int, bytes] = {}
        self._requested = False
        self._deadline = float("-inf")
        self._timeout = self._min_timeout = SNAPSHOT_TIMEOUT_HEARTBEATS * context.options.heartbeat_interval
        self._peers: tuple[str, ...] = ()
        self._tried: set[str] = set()
        self._invited: set[str] = set()
        self._download: StateDownload | None = None
        self._last_chunk_at = 0.0
        self._multi_source = False
        self._donor: str | None = None
        self._diverged = self._restore_failed = self._donors_conflict = False

    def begin_update(self) -> None:
        """Record that the workload was asked to apply a step or restore a snapshot."""
        self._pending_updates += 1
        self._context.synced = False

    def finish_update(self, digest: bytes) -> None:
        """Record a completed update and the new state's digest (empty if unknown)."""
        self._pending_updates -= 1
        self._context.synced = self._pending_updates == 0
        self._context.state_digest = digest
        self._restore_failed = False

    def fail_update(self) -> str | None:
        """Record a failed update. Return the snapshot's donor, once, if there was only one."""
        self._pending_updates -= 1
        self._diverged = self._restore_failed = True
        donor, self._donor = self._donor, None
        return donor

    def record_digest(self, step: int, digest: bytes) -> None:
        """Record the committed digest of the state before `step`."""
        self._committed_digests[step] = digest

    def check(self, step: int, members: Iterable[str], now: float) -> None:
        """Request a snapshot if the workload is idle and its state before `step` differs from the committed digest."""
        if not self._context.synced:
            return
        self._committed_digests = {known: digest for known, digest in self._committed_digests.items() if known >= step}
        mine, agreed = self._context.state_digest, self._committed_digests.get(step, b"")
        if mine and agreed and mine != agreed:
            log.warning("local state diverged before step %d; fetching a snapshot", step)
            self.resync(members, now)
        if mine and agreed:
            self._context.is_state_confirmed = mine == agreed

    def resync(self, peers: Iterable[str], now: float) -> None:
        """Mark the local state as diverged and request a snapshot from one of `peers`."""
        self._diverged = True
        self.request(peers, now)

    def fetch_first_state(self, peer: str, now: float) -> None:
        """Request a snapshot from `peer` if the workload has no usable state and is not about to get one."""
        if not self._context.synced and not self._pending_updates:
            self._restore_failed = True
            self.resync((peer,), now)

    def change_epoch(self, epoch: int, peer: str, now: float) -> None:
        """Request a snapshot from the peers seen in a newer epoch, resetting the backoff once per epoch."""
        if epoch > self._epoch:
            self._epoch, self._peers = epoch, ()
            self._deadline, self._timeout = float("-inf"), self._min_timeout
        # Retries need alternatives: the first peer to report the epoch may be a learner, which serves no snapshot.
        self._peers = tuple(dict.fromkeys((*self._peers, peer)))
        self.request(self._peers, now)

    def request(self, peers: Iterable[str], now: float) -> None:
        """Request a snapshot from one of `peers`, rotating donors with exponential backoff.

        Repeated `Behind` messages do not shorten the backoff after an unusable snapshot.
        """
        if now < self._deadline and (self._requested or not self._diverged):
            return
        self._peers = self._eligible(peers)
        if not self._peers:
            return
        self._requested = True
        self._deadline = now + self._timeout
        self._timeout *= 2
        self._release_sources()
        if self._tried >= set(self._peers):
            self._tried.clear()
        donor = shuffle_peers(self._context.me, set(self._peers) - self._tried, int(now))[0]
        self._tried.add(donor)
        self._invited = {donor}
        self._context.send((donor,), msg.StateRequest())

    def on_heartbeat(self, members: Iterable[str], now: float) -> None:
        """Retry timed-out requests, also with the current `members`, and add donors to a slow download."""
        if (self._requested or self._restore_failed) and now >= self._deadline:
            self.request(dict.fromkeys((*self._peers, *members)) if self._restore_failed else self._peers, now)
        elif self._download is not None:
            self._speed_up(self._download, now)

    def on_offer(self, sender: str, offer: msg.StateOffer, local_log: Log, now: float) -> None:
        """Accept an offer if its snapshot is usable or already being downloaded; otherwise release it."""
        offered = self._verify_offer(offer) if self._requested and sender in self._invited else None
        if offered is not None and offered.genesis == local_log.genesis and offered.step == offer.step:
            download = self._download
            if download is None or (not download.sources and not download.matches(offered.head, offer.size)):
                if self._select_log(offered, local_log) is not None:
                    self._download = self._begin(sender, offered, offer.size, now)
                self._requested = self._download is not None
            elif offered.head == download.log.head and not download.matches(offered.head, offer.size):
                log.warning("%s and %s offer conflicting snapshots for step %d", sender, download.sources, offered.step)
                self._release_sources()
                self._download, self._donors_conflict, self._deadline = None, True, float("-inf")
        if offered is None or self._download is None or not self._download.matches(offered.head, offer.size):
            self._context.send((sender,), msg.StateRelease(step=offer.step))
            return
        self._download.add(sender)
        self._request_chunks(self._download, now)

    def on_chunk(self, sender: str, chunk: msg.Chunk, local_log: Log, now: float) -> tuple[Log, memoryview] | None:
        """Store a chunk. After the last, return the log to continue with (the local one if it matches) and the state.

        Return None if one step was committed meanwhile; the snapshot is requested again if still needed. If a transfer
        spans several steps, none can ever arrive in time, so the member rolls back and replays the log.
        """
        download = self._download
        if download is None or chunk.step != download.log.step:
            return None
        sources = download.sources
        if not download.on_chunk(sender, chunk.start, chunk.payload[0], now):
            if download.sources != sources:
                self._reject(sender, "invalid chunk offset or length")
            return None
        self._last_chunk_at = now
        self._deadline = now + self._timeout
        if not download.done:
            self._request_chunks(download, now)
            return None
        self._context.send(download.sources, msg.StateRelease(step=chunk.step))
        self._requested, self._download = False, None
        self.duration = now - download.started
        selected = self._select_log(download.log, local_log)
        if selected is None:
            return None
        self._donor = sender if download.suppliers == {sender} else None
        self._context.is_state_confirmed = False
        self._tried.clear()
        self._diverged = self._donors_conflict = False
        self._deadline, self._timeout = float("-inf"), self._min_timeout
        return selected, download.state.data

    def on_peer_down(self, peer: str) -> None:
        """Drop a donor; its outstanding chunks are reassigned at the next heartbeat."""
        if self._download is not None and peer in self._download.sources:
            self._download.drop(peer)
            if not self._download.sources:
                self._deadline = float("-inf")

    def _release_sources(self) -> None:
        """Release all donors. Keep the partial download for resumption unless it may be corrupt."""
        if self._download is None:
            return
        self._context.send(self._download.sources, msg.StateRelease(step=self._download.log.step))
        for source in self._download.sources:
            self._download.drop(source)
        if self._diverged:
            self._download = None

    def _begin(self, sender: str, offered: Log, size: int, now: float) -> StateDownload | None:
        try:
            self._last_chunk_at, self._multi_source = now, False
            return StateDownload(offered, size, now)
        except (MemoryError, ValueError):
            self._reject(sender, f"cannot allocate {size} bytes")
            return None

    def _reject(self, sender: str, reason: str) -> None:
        """Distrust `sender`, and retry at the next heartbeat if no donor remains."""
        log.warning("rejected a snapshot from %s: %s", sender, reason)
        self._context.distrusted.add(sender)
        if self._download is None or not self._download.sources:
            self._deadline = float("-inf")

    def _request_chunks(self, download: StateDownload, now: float) -> None:
        for source, start, stop in download.next_requests(now):
            self._context.send((source,), msg.ChunkRequest(step=download.log.step, start=start, stop=stop))

    def _speed_up(self, download: StateDownload, now: float) -> None:
        """Retry overdue chunks and, once per download, invite more donors of the same snapshot."""
        interval = self._context.options.heartbeat_interval
        if now >= self._last_chunk_at + CHUNK_TIMEOUT_HEARTBEATS * interval:
            self._last_chunk_at = now
            download.retry()
        self._request_chunks(download, now)
        slow = now >= download.started + interval and download.seconds_left(now) >= interval
        if self._diverged or self._donors_conflict or self._multi_source or not slow:
            return
        self._multi_source = True
        others = set(self._eligible((*self._peers, *download.log.view.members))) - set(download.sources)
        helpers = shuffle_peers(self._context.me, others)[: MAX_SOURCES - 1]
        self._invited |= set(helpers)
        self._context.send(helpers, msg.StateRequest(step=download.log.step))

    def _eligible(self, peers: Iterable[str]) -> tuple[str, ...]:
        excluded = {self._context.me, *self._context.distrusted}
        return tuple(peer for peer in peers if peer not in excluded)

    def _verify_offer(self, offer: msg.StateOffer) -> Log | None:
        """Return the log proven by an offer, or None if the proof is invalid."""
        try:
            proof = msg.unpack_entries(offer.payload)
            return self._context.log_from_proof(proof)
        except (InvalidRecordError, InvalidCertificateError, MalformedMessageError) as error:
            log.warning("rejected a snapshot proof: %s", error)
            return None

    def _select_log(self, offered: Log, local_log: Log) -> Log | None:
        """Return the log to continue with after installing a snapshot, or None if the snapshot is unusable."""
        mine = local_log.commit_point(offered.step)
        if mine is None or mine.head != offered.head:
            return offered if (offered.view.epoch, offered.height) > (local_log.view.epoch, local_log.height) else None
        if not self._diverged:
            # A peer merely claimed that this member is behind: keep the locally computed state.
            return None
        lag = local_log.step - offered.step
        if lag == 1 and not self._restore_failed:
            return None
        return local_log if lag == 0 else offered
