"""Restarts a swarm of trusted peers after a majority of its members have restarted, and so lost their votes.

Nobody can declare a peer permanently failed. But once every member reports its incarnation, the number that changes
with each restart, all can see that the current members will never reach a quorum again. The most up-to-date peer then
starts a new *epoch*, in which old votes do not count. It asks all members before this *takeover*, but signs it alone,
since they trust each other.
"""

from collections.abc import Iterable

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import CommitProof, founding_ballot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.messages import Genesis, GenesisVote, Status
from hydra_node.allreduce.core.record import EPOCH_VIEWS, STAND_IN_VIEW, Record, ViewRecord

DISCOVERY_TIMEOUT_FACTOR = 24
"""How long a restarted member waits for silent peers before it takes over, in multiples of `failure_timeout`."""
MINUTE = 60 * 10**9
"""One minute in nanoseconds, for converting a process's start time to minutes.

A peer that restarts a swarm derives the new epoch number from that time, so that no earlier number is used again.
"""


class QuorumRecovery:
    """Lets the most up-to-date peer take over a swarm that can never reach a majority again, because members restarted.

    It tracks how far each peer's log reaches, and collects the others' consent if this peer is the one to take over.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._statuses: dict[str, tuple[Status, float]] = {}  # the latest of each peer, and its arrival time
        self._started: float | None = None
        self._proposed: ViewRecord | None = None
        self._proposed_at = 0.0
        self._voters: set[str] = set()
        self._voted_epoch = 0
        self._voted_digest = b""
        self._excused: tuple[str, ...] = ()

    def observe(self, peer: str, status: Status, now: float) -> None:
        """Remember a peer's latest heartbeat, which says whether it has restarted and how far its log reaches."""
        self._statuses[peer] = status, now

    def absent(self, log: Log, now: float) -> tuple[str, ...]:
        """Return the members of the swarm from which no heartbeat has arrived recently."""
        present = {self._context.me, *self._present(now)}
        return tuple(peer for peer in log.view.members if peer not in present)

    def is_due(self, log: Log, discovered: Iterable[str], now: float, *, excuse_absent: bool = False) -> bool:
        """Return whether the swarm has lost its majority for good, and this peer is the one that should restart it.

        The majority is lost once heartbeats show that too many members have restarted, and so have lost their votes.
        The peer with the most up-to-date log then restarts the swarm.

        Args:
            log: This peer's copy of the swarm's log.
            discovered: The peers found on the network. A peer that has just restarted first waits a while for their
                heartbeats, because they may have become members after its log ends.
            now: The current time.
            excuse_absent: Whether members that send no heartbeats count as gone for good. Otherwise the result is False
                while any member is silent.
        """
        self._started = now if self._started is None else self._started
        context = self._context
        view = log.view
        absent = self.absent(log, now)
        self._excused = absent if excuse_absent else ()
        if not context.policy.allows_takeover or not context.synced or absent != self._excused:
            return False
        statuses = self._present(now)
        incarnations = {peer: status.incarnation for peer, status in statuses.items()}
        incarnations[context.me] = context.incarnation
        voters = [peer for peer in view.members if incarnations.get(peer) == view.incarnation(peer)]
        if len(voters) >= view.majority or (voters and not absent and len(view.members) == STAND_IN_VIEW):
            return False
        factor = 1 if absent or set(discovered) <= set(self._statuses) else DISCOVERY_TIMEOUT_FACTOR
        if context.me not in voters and now < self._started + context.options.failure_timeout * factor:
            return False
        mine = (view.number, log.height)
        return all(((status.view, status.height), context.me) < (mine, peer) for peer, status in statuses.items())

    def propose(self, log: Log, now: float) -> None:
        """Ask all members to let this peer take over the swarm. After a timeout, it asks with a higher epoch number."""
        members = log.view.members
        record = self._proposed
        fresh = now < self._proposed_at + self._context.options.failure_timeout
        if record is None or record.previous_digest != log.last_digest or not fresh:
            # All peers may have forgotten an earlier proposal; clock-derived epoch numbers avoid reuse.
            epoch = max(log.view.epoch + 1, self._voted_epoch + 1, self._context.incarnation // MINUTE)
            if self._excused and self._context.me in members:
                # Both sides of a partition may do this, and only a higher epoch makes one of them yield.
                epoch += (members.index(self._context.me) - epoch) % len(members)
            record = log.takeover(epoch, self._context.me, self._context.incarnation)
            self._proposed = record
            self._proposed_at = now
            self._voters = set()
        self._context.send(members, Genesis(record=record))

    def on_proposal(self, sender: str, record: Record, log: Log) -> GenesisVote | None:
        """Return this peer's consent to `sender` restarting a swarm that has lost its majority, or None to refuse it.

        This peer consents if the sender's log is at least as up to date as its own. Each restart has a number, its
        epoch, and this peer consents to at most one `record` for each number.
        """
        if not self._context.policy.allows_takeover or not isinstance(record, ViewRecord) or not record.takes_over:
            return None
        records.check_well_formed(record)
        view = record.next
        digest = records.digest(record)
        first = view.epoch * EPOCH_VIEWS
        alone = record.swarm == self._context.swarm and (view.number, view.members) == (first, (sender,))
        behind = (record.view, record.height) < (log.view.number, log.height)
        if not alone or behind or (view.epoch <= self._voted_epoch and digest != self._voted_digest):
            return None
        self._voted_epoch = view.epoch
        self._voted_digest = digest
        return GenesisVote(digest=digest)

    def on_vote(self, sender: str, vote: GenesisVote, log: Log) -> Entry | None:
        """Count a member's consent to this peer's takeover, and return the takeover's log entry once all agree."""
        record = self._proposed
        if record is None or record.previous_digest != log.last_digest or vote.digest != records.digest(record):
            return None
        self._voters.add(sender)
        if not set(log.view.members) <= {*self._voters, *self._excused}:
            return None
        self._proposed = None
        signed = {self._context.me: self._context.keys.sign(founding_ballot(record))}
        return Entry(record, CommitProof(vote.digest, record.height, record.view, record.attempt, signed))

    def _present(self, now: float) -> dict[str, Status]:
        since = now - self._context.options.failure_timeout
        return {peer: status for peer, (status, seen_at) in self._statuses.items() if seen_at >= since}
