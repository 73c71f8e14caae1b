"""Every decision of the all-reduce that depends on whether the members of a swarm trust each other.

The machines of one user, `TrustedPeers`, have nobody to turn to, so they would rather believe each other than stall.
The trainers of a paid job, a `Roster`, may cheat. They would rather stall, because the job's validators then restart
it. Both classes answer the same questions, which `TrustedPeers` documents.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TrustedPeers:
    """The all-reduce's rules for peers that may crash but do not lie. Whoever knows the swarm's ID may found it.

    `Roster` has the same attributes and methods, with the rules for peers that do not trust each other.

    Attributes:
        first_step: The training step at which the swarm's log begins.
        lets_anyone_found: Whether any peer that is discovered, however late, may found this swarm or a rival one.
        founds_by_majority: Whether a majority of the founders commits the log's first record. Otherwise all must sign.
        accepts_unknown_state: Whether a gradient or a step may leave open which training state it starts from.
        accepts_partial_batches: Whether a gradient may cover fewer samples than were assigned.
        trusts_state_of_peers: Whether a member takes its peers' word for the training state, even over its own.
        allows_takeover: Whether one member may restart the swarm on its signature alone after the majority is lost.
    """

    first_step = 0
    lets_anyone_found = True
    founds_by_majority = False  # proposers may choose different members, whose majorities need not overlap
    accepts_unknown_state = True  # a workload need not give the digest of its initial state, or of a snapshot
    accepts_partial_batches = True
    trusts_state_of_peers = True  # honest machines can diverge, and unless some yield, neither side may have a majority
    allows_takeover = True

    def accepts_founders(self, members: Sequence[str]) -> bool:
        """Return whether a swarm may be founded by these `members`. Among trusted peers, anybody may found one."""
        return True

    def are_enough_to_found(self, present: Set[str], min_members: int) -> bool:
        """Return whether at least `min_members` peers are `present`, so that they can found a swarm."""
        return len(present) >= min_members

    def choose_founders(self, present: Set[str], min_members: int, turn: int) -> tuple[str, ...]:
        """Return the peers that found the swarm: the `min_members` of those `present` that have the lowest IDs.

        The first one proposes the founding. `turn` is ignored.
        """
        # Peers that see each other choose the same proposer without a word. The rest join afterwards.
        return tuple(sorted(present)[: max(1, min_members)])

    def may_propose_genesis(self, proposer: str, present: Set[str], turn: int) -> bool:
        """Return whether to sign the founding of a swarm that `proposer` leads. Any trusted peer may lead."""
        return True

    def explain_wait_to_found(self, found: int, min_members: int) -> str:
        """Return a message that tells the user why no swarm has formed yet, given the number of other peers `found`."""
        return (
            f"found {found} other peers with the same settings; {min_members} members are required to start. "
            "Check the name, invitation and bootstrap of the job"
        )

    def may_vote_for_step(self, *, is_synced: bool, is_finished: bool) -> bool:
        """Return whether a member may vote for a training step, which among trusted peers is always True.

        A member may vote even while it is still applying the previous step to its model.
        """
        # A member that is still applying the last step delays nobody. It compares its state with the log afterwards.
        return True


@dataclass(frozen=True, slots=True)
class Roster:
    """The all-reduce's rules for the trainers of a paid job, who do not trust each other.

    The job's validators name the `members` that found the swarm at `first_step`, and draw their order by lot. The first
    leads, and the others succeed it in that order. The validators check every step, and start a swarm with another ID
    when this one fails. A step that they refuse stalls the job and convicts nobody, so members vote only for steps that
    would pass the check. `TrustedPeers` documents the other attributes.
    """

    members: tuple[str, ...]
    first_step: int = 0

    lets_anyone_found = False
    founds_by_majority = True  # otherwise any member could block the job by never signing
    accepts_unknown_state = False  # a replay convicts a trainer only if it signed which state its gradient is of
    accepts_partial_batches = False
    # Exact arithmetic keeps honest members identical. If they yielded, half of a view could force a forged model.
    trusts_state_of_peers = False
    allows_takeover = False  # one signature would let any trainer void the others' steps

    def accepts_founders(self, members: Sequence[str]) -> bool:
        """Return whether these `members` may form a swarm's first list of members.

        They must be exactly the trainers that the validators have named, in the same cyclic order.
        """
        return members[0] in self.members and tuple(members) == self._led_by(members[0])

    def are_enough_to_found(self, present: Set[str], min_members: int) -> bool:
        """Return whether a majority of the trainers on the roster is `present`. `min_members` is ignored."""
        return 2 * len(present & set(self.members)) > len(self.members)

    def choose_founders(self, present: Set[str], min_members: int, turn: int) -> tuple[str, ...]:
        """Return all trainers on the roster, beginning with the one whose turn it is to found and lead the swarm.

        `turn` counts the timeouts since a majority was first present. Before the first, the result is empty unless all
        trainers are present.
        """
        # A member that is absent from the genesis must join again, so a slow starter is given one turn to appear.
        if turn == 0 and not set(self.members) <= present:
            return ()
        # They take turns, or the first of them could block the job by never proposing.
        proposers = self._proposers(present, turn)
        return self._led_by(proposers[max(0, turn - 1) % len(proposers)])

    def may_propose_genesis(self, proposer: str, present: Set[str], turn: int) -> bool:
        """Return whether it is, or has been, the turn of `proposer` to found and lead the swarm."""
        # Otherwise the lead would go to whoever proposes first.
        return proposer in self._proposers(present, turn)

    def _proposers(self, present: Set[str], turn: int) -> list[str]:
        """Return the members whose turn has come.

        The first has two turns, since anybody can waste one by being absent.
        """
        if turn == 0:
            return list(self.members)[:1]
        return [peer for peer in self.members if peer in present][:turn]

    def _led_by(self, leader: str) -> tuple[str, ...]:
        """Return the members in their order of succession. Those who have missed their turn go last."""
        members = list(self.members)
        first = members.index(leader)
        return (*members[first:], *members[:first])

    def explain_wait_to_found(self, found: int, min_members: int) -> str:
        """Return a message that tells the user why the paid job's swarm has not formed yet."""
        return "waiting for the trainers on the roster; validators replace them if they stall"

    def may_vote_for_step(self, *, is_synced: bool, is_finished: bool) -> bool:
        """Return whether a trainer may vote for a step: only if it has applied its whole log, and steps remain."""
        # Until it has applied the last step, a member cannot tell whether the leader names the true state.
        return is_synced and not is_finished


MembershipPolicy = TrustedPeers | Roster
"""The rules for who may found and restart a swarm, and what members accept from each other. All use the same one."""

TRUSTED_PEERS = TrustedPeers()
