"""How a peer gets into a swarm's log: by founding the swarm, by being told of it, or by restarting it.

To found a swarm, one peer proposes the first list of members (the *genesis view*), and all of them sign it. A peer
signs for one proposer at a time, until that proposer times out. Two sides of a partition may each form a swarm; when
they reconnect, the one without commits yields. If `min_members` is at least two thirds of all eligible peers, at most
one of two genesis views can have a quorum, because too many members of the other have signed again.

Nobody proposes before it has looked up the other peers and heard from each. Peers announce themselves before that
lookup, so of any two, at least one waits for the other. A peer that knows of a swarm answers with its genesis entry.

In a paid job, a roster fixes the members and their order. So that none can block the rest, they take turns to propose,
and a majority of signatures suffices after a timeout. A restarted member could then help to found a second swarm beside
the first. So it also waits for those answers before it signs, and never signs if it lacks the training state at the
roster's first step.
"""

import logging
from collections.abc import Iterable, Sequence

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import CommitProof, founding_ballot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.log import Entry, Log, is_genesis
from hydra_node.allreduce.core.messages import Genesis, GenesisVote, Hello, Welcome
from hydra_node.allreduce.core.record import GENESIS_VIEW, ViewRecord
from hydra_node.allreduce.errors import InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.replication.quorum_recovery import QuorumRecovery
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


ANSWER_TIMEOUTS = 6
"""How long a discovered but silent peer delays the founding of a swarm, in multiples of `failure_timeout`."""
TURN_TIMEOUTS = 4
"""How long each trainer of a paid job has to found the swarm before the next may, in multiples of `failure_timeout`."""


class Bootstrap:
    """Founds a swarm with the peers that were discovered: it greets them, and proposes or signs the first members.

    Attributes:
        entry: The first entry of the swarm's log, once this peer has proposed it and collected enough signatures.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._me = context.me
        self._options = context.options
        self._policy = context.policy
        self._last_seen: dict[str, tuple[int, float]] = {}
        self._awaited: dict[str, float] = {}  # when each peer that has not answered yet was discovered
        self._looked_up = False
        self._proposed: ViewRecord | None = None
        self._proposed_at = 0.0
        self._votes: dict[str, bytes] = {}
        self._attempt = 0
        self._quorum_since: float | None = None
        self._signed_for: str | None = None
        self._signed_at = 0.0
        self._signed_digest = b""
        self._abandoned: set[bytes] = set()
        self.entry: Entry | None = None

    def make_hello(self) -> Hello:
        """Return the message with which this peer tells others that it is looking for the swarm."""
        return Hello(incarnation=self._context.incarnation)

    def on_discovered(self, peers: Sequence[str], now: float) -> None:
        """Greet the new peers that a search of the network has found, which may be none."""
        if self._policy.lets_anyone_found or not self._looked_up:
            # Strangers could otherwise hold up a roster for good, by announcing themselves one after another.
            self._awaited |= dict.fromkeys(peers, now)
        self._looked_up = True
        self._context.send(peers, self.make_hello())

    def on_hello(self, sender: str, message: Hello, now: float) -> None:
        """Note that `sender` is looking for the swarm, greet it if it is new, and propose to found one if due."""
        known = self._last_seen.get(sender)
        self._last_seen[sender] = (message.incarnation, now)
        self._awaited.pop(sender, None)
        if known is None or known[0] != message.incarnation:
            self._context.send((sender,), self.make_hello())
        self._propose(now)

    def on_peer_down(self, peer: str) -> None:
        """Stop waiting for a disconnected peer, and drop a proposal to found the swarm that needs its signature."""
        self._last_seen.pop(peer, None)
        self._awaited.pop(peer, None)
        # A roster's proposal stands, or a member could reconnect again and again until its own turn came.
        needs_all = not self._policy.founds_by_majority
        if needs_all and self._proposed is not None and peer in self._proposed.next.members:
            self._proposed = None
        if self._signed_for == peer:
            self._signed_for = None

    def on_genesis(self, sender: str, message: Genesis, now: float) -> None:
        """Sign another peer's proposal to found a swarm, if it is valid and includes this peer.

        This peer does not sign while it has recently signed for a different proposer.
        """
        record = message.record
        if not isinstance(record, ViewRecord) or record.swarm != self._context.swarm or record.view != GENESIS_VIEW:
            return
        busy = self._signed_for_other(sender, now)
        records.check_well_formed(record)
        view = record.next
        if busy or view.leader != sender or view.incarnation(self._me) != self._context.incarnation:
            return
        if not is_genesis(record, self._context.swarm, self._policy):
            return
        if self._policy.founds_by_majority and not self._may_found(now):
            return
        if not self._policy.may_propose_genesis(sender, {self._me, sender, *self._last_seen}, self._turn(now)):
            return
        self._context.send((sender,), GenesisVote(digest=records.digest(record), signature=self._sign(record, now)))

    def _sign(self, record: ViewRecord, now: float) -> bytes:
        self._signed_for = record.next.leader
        self._signed_at = now
        self._signed_digest = records.digest(record)
        return self._context.keys.sign(founding_ballot(record))

    def on_vote(self, sender: str, message: GenesisVote) -> None:
        """Collect a signature for this peer's proposal to found the swarm, and announce it once all have signed."""
        record = self._proposed
        if record is None or message.digest != records.digest(record) or sender not in record.next.members:
            return
        if self._context.keys.verify(sender, founding_ballot(record), message.signature):
            self._votes[sender] = message.signature
        self._complete(record)

    def abandon(self, genesis: bytes) -> None:
        """Start to look for a swarm again, after discarding the log whose first record has the digest `genesis`."""
        self._abandoned.add(genesis)
        self.entry = None

    def has_abandoned(self, record: ViewRecord) -> bool:
        """Return whether this process is a founder in `record`, a swarm's first record, but has since given up that
        swarm.

        It has done so if it has discarded that swarm's log, or has signed the founding of another swarm. It must then
        join like a newcomer before it may vote in that swarm.
        """
        digest = records.digest(record)
        named = record.next.incarnation(self._me) == self._context.incarnation
        return named and (digest != self._signed_digest or digest in self._abandoned)

    def on_heartbeat(self, discovered: Iterable[str], now: float) -> None:
        """Forget silent peers, greet the `discovered` ones again, and repeat the proposal to found the swarm."""
        self._context.send(tuple(discovered), self.make_hello())
        stale = now - self._options.failure_timeout
        self._last_seen = {peer: known for peer, known in self._last_seen.items() if known[1] >= stale}
        if self._proposed is not None and self._proposed_at < stale:
            self._complete(self._proposed, majority=self._policy.founds_by_majority)
            self._proposed = None
        if self._proposed is not None:
            self._context.send(self._context.others(self._proposed.next.members), Genesis(record=self._proposed))
        self._propose(now)

    def _propose(self, now: float) -> None:
        if self._proposed is not None or self.entry is not None or self._signed_for_other(self._me, now):
            return
        present = {self._me: self._context.incarnation} | {peer: known[0] for peer, known in self._last_seen.items()}
        # The turns begin even while this peer awaits an answer. Otherwise the second on a roster could ignore the
        # first, whose turn would then begin only when the others consider it over.
        chosen = self._choose_founders(set(present), now)
        if not chosen or chosen[0] != self._me or not self._may_found(now):
            return
        incarnations = tuple(present.get(peer, 0) for peer in chosen)
        record = records.genesis(self._context.swarm, chosen, incarnations, self._attempt, self._policy.first_step)
        self._attempt += 1
        self._proposed = record
        self._proposed_at = now
        self._votes = {self._me: self._sign(record, now)}
        self._context.send(self._context.others(record.next.members), Genesis(record=record))
        self._complete(record)

    def _may_found(self, now: float) -> bool:
        """Return whether this peer has the first state, and has given everyone time to tell it of a running swarm."""
        since = now - ANSWER_TIMEOUTS * self._options.failure_timeout
        silent = {peer for peer, found in self._awaited.items() if found > since}
        return self._context.synced and self._looked_up and not silent

    def _choose_founders(self, present: set[str], now: float) -> tuple[str, ...]:
        """Return the view to propose, beginning with its proposer, or nothing while too many peers are absent."""
        if not self._policy.are_enough_to_found(present, self._options.min_members):
            return ()
        if self._quorum_since is None:
            self._quorum_since = now
        return self._policy.choose_founders(present, self._options.min_members, self._turn(now))

    def _turn(self, now: float) -> int:
        if self._quorum_since is None:
            return 0
        return int((now - self._quorum_since) / (TURN_TIMEOUTS * self._options.failure_timeout))

    def _signed_for_other(self, proposer: str, now: float) -> bool:
        return self._signed_for not in {None, proposer} and now < self._signed_at + self._options.failure_timeout

    def _complete(self, record: ViewRecord, *, majority: bool = False) -> None:
        if len(self._votes) < (record.next.majority if majority else len(record.next.members)):
            return
        proof = CommitProof(records.digest(record), 0, GENESIS_VIEW, record.attempt, dict(self._votes))
        self.entry = Entry(record, proof)
        self._context.send(self._context.others(record.next.members), Welcome(entry=self.entry))


class Formation:
    """Gets a peer into a swarm: by founding one, accepting another's first log entry, or restarting a stalled one.

    It runs `bootstrap` until the peer has a log. From then on, it runs `recovery`, which acts if the swarm loses its
    majority for good.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._context = replica.context
        self.bootstrap = Bootstrap(replica.context)
        self.recovery = QuorumRecovery(replica.context)
        self._warned_of_restart = False

    def on_discovered(self, peers: Iterable[str], now: float) -> None:
        """Remember the peers that a network search has found, and greet the new ones if there is no swarm yet."""
        new = set(peers) - self._context.discovered - {self._context.me}
        self._context.discovered |= new
        if self._replica.log is None:
            self.bootstrap.on_discovered(sorted(new), now)

    def receive(self, sender: str, message: msg.FormationMessage, now: float) -> None:
        """Handle a message about finding, founding or restarting a swarm."""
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
        """Repeat greetings and proposals while there is no swarm.

        With one, propose its restart if its majority is lost.
        """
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
        """React to a heartbeat from another swarm that has the same ID but was founded separately.

        This peer abandons its own swarm if that has committed nothing and is not working, while the other has made
        progress.
        """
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
            self._context.send((sender,), msg.Welcome(entry=local_log.view_entries[0]))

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
        takeover = msg.CommittedEntries(height=local_log.height, payload=msg.pack_entries([entry]))
        self._context.send(former_peers, takeover)
        # Pending join requests belong to the previous epoch.
        self._context.joining.clear()
        self._replica.advance(local_log, entry, now)
