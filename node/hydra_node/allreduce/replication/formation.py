"""How a peer gets its first view: by founding a swarm, by being told of one, or by recovering a lost quorum."""

import logging
from collections.abc import Iterable

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.record import ViewRecord
from hydra_node.allreduce.errors import InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.membership.bootstrap import Bootstrap
from hydra_node.allreduce.membership.quorum_recovery import QuorumRecovery
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


class Formation:
    """Runs `bootstrap` until the replica has a log, and `recovery` from then on."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._context = replica.context
        self.bootstrap = Bootstrap(replica.context)
        self.recovery = QuorumRecovery(replica.context)
        self._warned_of_restart = False

    def on_discovered(self, peers: Iterable[str], now: float) -> None:
        new = set(peers) - self._context.discovered - {self._context.me}
        self._context.discovered |= new
        if self._replica.log is None:
            self.bootstrap.on_discovered(sorted(new), now)

    def receive(self, sender: str, message: msg.FormationMessage, now: float) -> None:
        if isinstance(message, msg.Hello):
            self._on_hello(sender, message, now)
        elif self._replica.log is not None:
            self._on_recovery_message(sender, message, self._replica.log, now)
        elif isinstance(message, msg.Genesis):
            self.bootstrap.on_genesis(sender, message, now)
        elif isinstance(message, msg.GenesisVote):
            self.bootstrap.on_vote(sender, message)
            self._finish_bootstrap(now)
        elif self._start_log(message.entry, now):
            self._replica.transfer.fetch_first_state(sender, now)

    def on_heartbeat(self, now: float) -> None:
        """Repeat greetings and proposals while there is no log; with one, propose a takeover if it is due."""
        context = self._context
        local_log = self._replica.log
        if local_log is None:
            self.bootstrap.on_heartbeat(sorted(context.discovered), now)
            self._finish_bootstrap(now)
        elif not self._replica.is_leaving:
            gone = context.absent_are_gone() and self._replica.role in {MemberRole.WAITING, MemberRole.RESTARTED}
            if self.recovery.is_due(local_log, context.discovered, now, excuse_absent=gone):
                self.recovery.propose(local_log, now)

    def on_rival_genesis(self, status: msg.Status, local_log: Log) -> None:
        """Resolve competing genesis views: one that has no commits and no quorum yields."""
        role = self._replica.role
        if role is MemberRole.RESTARTED and not self._warned_of_restart:
            self._warned_of_restart = True
            log.warning("other peers restarted this job from scratch; delete the local checkpoint to join them")
        if local_log.height == 1 and status.height > 1 and role is not MemberRole.MEMBER:
            log.warning("a competing genesis view has made progress; joining it")
            self.bootstrap.abandon(local_log.genesis)
            self._replica.abandon()

    def _on_hello(self, sender: str, message: msg.Hello, now: float) -> None:
        local_log = self._replica.log
        self._context.discovered.add(sender)
        if local_log is None:
            self.bootstrap.on_hello(sender, message, now)
            self._finish_bootstrap(now)
        else:
            self._replica.detector.observe_incarnation(local_log.view, sender, message.incarnation)
            self._context.send((sender,), msg.Welcome(entry=local_log.lineage[0]))

    def _finish_bootstrap(self, now: float) -> None:
        if self.bootstrap.entry is not None:
            self._start_log(self.bootstrap.entry, now)

    def _start_log(self, entry: Entry, now: float) -> bool:
        """Start the log from a genesis entry, and return whether that was valid."""
        try:
            new_log = self._context.log_from_proof([entry])
        except (InvalidRecordError, InvalidCommitProofError) as error:
            log_refusal(log, "rejected a peer's genesis entry: %s", error)
            return False
        if isinstance(entry.record, ViewRecord) and self.bootstrap.has_abandoned(entry.record):
            # It must not vote twice, or in two swarms, so it joins as a new incarnation.
            self._context.incarnation += 1
        self._replica.adopt(new_log, now)
        return True

    def _on_recovery_message(self, sender: str, message: msg.FormationMessage, local_log: Log, now: float) -> None:
        """Vote for the founder of a new epoch, or collect such votes, after a provable loss of quorum."""
        if isinstance(message, msg.Genesis) and self._replica.role is not MemberRole.MEMBER:
            vote = self.recovery.on_proposal(sender, message.record, local_log)
            if vote is not None:
                self._context.send((sender,), vote)
        elif isinstance(message, msg.GenesisVote):
            entry = self.recovery.on_vote(sender, message, local_log)
            if entry is not None:
                self._begin_epoch(entry, local_log, now)

    def _begin_epoch(self, entry: Entry, local_log: Log, now: float) -> None:
        former_peers = self._replica.peers
        local_log.append(entry)
        self._context.send(former_peers, msg.Committed(height=local_log.height, payload=msg.pack_entries([entry])))
        # Pending join requests belong to the previous epoch.
        self._context.joining.clear()
        self._replica.advance(local_log, entry, now)
