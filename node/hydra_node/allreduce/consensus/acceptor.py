"""The voting rules of a Paxos acceptor. They are kept apart, because the safety of the swarm's log depends on them."""

from dataclasses import dataclass

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.record import Record

NO_ATTEMPT = -1
MAX_ATTEMPT_GAP = 2**32
"""The largest jump in Paxos ballot numbers that a member accepts. A larger one is an attack that would use them up."""


@dataclass(slots=True)
class Acceptor:
    """One member's Paxos promises and votes for one position of the log (Lamport, "Paxos Made Simple", 2001).

    An *attempt* is a Paxos ballot number. The acceptor rejects attempts below `promised`, votes for at most one record
    per attempt, and reports its latest vote (`voted`, cast in `voted_attempt`) to every later proposer.
    """

    promised: int = NO_ATTEMPT
    voted_attempt: int = NO_ATTEMPT
    voted: Record | None = None

    def is_plausible(self, attempt: int) -> bool:
        """Return whether the Paxos ballot number `attempt` is not absurdly far above the promised one.

        Rejecting a ballot is always safe.
        """
        return attempt <= self.promised + MAX_ATTEMPT_GAP

    def promise(self, attempt: int) -> bool:
        """Promise to reject Paxos ballots below `attempt`. Return False if a higher one was already promised."""
        if attempt < self.promised:
            return False
        self.promised = attempt
        return True

    def vote(self, attempt: int, record: Record) -> bool:
        """Vote for `record` in the Paxos ballot `attempt` if the rules permit it, and return whether they do."""
        # A later proposer relies on the votes that this member reported with its promise. One more vote in an older
        # attempt could commit a record that it never hears of, and it would then commit a second one.
        if attempt < self.promised:
            return False
        # A proposer that sends two records in one attempt must not get a majority for each.
        if self.voted_attempt == attempt and self.voted is not None:
            return records.digest(self.voted) == records.digest(record)
        # A vote is also a promise, or a delayed proposal could overwrite it with the record of an older attempt.
        self.promised, self.voted_attempt, self.voted = attempt, attempt, record
        return True
