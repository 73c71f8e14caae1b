"""Every decision that depends on whether the members of a swarm trust each other.

The machines of one user, `TrustedPeers`, have nobody to turn to, so they would rather believe each other than stall.
The trainers of a paid job, a `Roster`, may cheat. They would rather stall, because the committee then restarts the job.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass
from typing import Protocol


class MembershipPolicy(Protocol):
    """Who may found and revive a swarm, and what its members accept from each other. All members use the same one."""

    # founding

    @property
    def first_step(self) -> int:
        """The step at which the swarm's log begins."""

    def lets_anyone_found(self) -> bool:
        """Return whether any peer that is discovered, however late, may be a founder of this or a rival swarm."""

    def accepts_founders(self, members: Sequence[str]) -> bool:
        """Return whether a first view may consist of `members`."""

    def are_enough_to_found(self, present: Set[str], min_members: int) -> bool:
        """Return whether the peers that are `present` could sign a first view."""

    def choose_founders(self, present: Set[str], min_members: int, turn: int) -> tuple[str, ...]:
        """Return the first view, beginning with its proposer, or nothing to wait for more peers.

        `turn` counts the timeouts since enough peers were first present.
        """

    def may_propose_genesis(self, proposer: str, present: Set[str], turn: int) -> bool:
        """Return whether to sign a first view that `proposer` leads. The rest is as for `choose_founders`."""

    def founds_by_majority(self) -> bool:
        """Return whether the signatures of a majority commit the first view. Otherwise all its members must sign."""

    def explain_wait_to_found(self, found: int, min_members: int) -> str:
        """Tell the operator why there is no swarm yet, given the number of other peers `found`."""

    # steps

    def accepts_unknown_state(self) -> bool:
        """Return whether a member, a contribution or a step may leave open which training state it starts from."""

    def accepts_partial_batches(self) -> bool:
        """Return whether a contribution may count fewer samples than it was assigned."""

    def may_vote_for_step(self, *, is_synced: bool, is_finished: bool) -> bool:
        """Return whether a member may vote, given whether it has applied its whole log and whether the run is over."""

    # recovery

    def trusts_state_of_peers(self) -> bool:
        """Return whether a member takes its peers' word for the training state, over its own or without proof."""

    def allows_takeover(self) -> bool:
        """Return whether one member may start a new epoch, on its signature alone, after the quorum is lost."""


@dataclass(frozen=True, slots=True)
class TrustedPeers:
    """The policy of peers that may crash but do not lie. Whoever knows the swarm's ID may found it."""

    @property
    def first_step(self) -> int:
        return 0

    def lets_anyone_found(self) -> bool:
        return True

    def accepts_founders(self, members: Sequence[str]) -> bool:
        return True

    def are_enough_to_found(self, present: Set[str], min_members: int) -> bool:
        return len(present) >= min_members

    def choose_founders(self, present: Set[str], min_members: int, turn: int) -> tuple[str, ...]:
        # Peers that see each other choose the same proposer without a word. The rest join afterwards.
        return tuple(sorted(present)[: max(1, min_members)])

    def may_propose_genesis(self, proposer: str, present: Set[str], turn: int) -> bool:
        return True

    def founds_by_majority(self) -> bool:
        # Proposers may choose different members, and majorities of different views need not overlap.
        return False

    def explain_wait_to_found(self, found: int, min_members: int) -> str:
        return (
            f"found {found} other peers with the same settings; {min_members} members are required to start. "
            "Check the name, invitation and bootstrap of the job"
        )

    def accepts_unknown_state(self) -> bool:
        # A workload need not give the digest of its initial state, or of a snapshot.
        return True

    def accepts_partial_batches(self) -> bool:
        return True

    def may_vote_for_step(self, *, is_synced: bool, is_finished: bool) -> bool:
        # A member that is still applying the last step delays nobody. It compares its state with the log afterwards.
        return True

    def trusts_state_of_peers(self) -> bool:
        # Honest machines can diverge, and unless some of them yield, neither side may have a majority.
        return True

    def allows_takeover(self) -> bool:
        return True


@dataclass(frozen=True, slots=True)
class Roster:
    """The policy of a paid job: an outside authority, its committee, names the `members` that begin at `first_step`.

    That authority checks every step, and starts a swarm with another ID when this one fails. A step that it refuses
    stalls the job and convicts nobody, so members vote only for steps that would pass the check.

    It also draws the order of `members` by lot. The first leads, and the others succeed it in that order.
    """

    members: tuple[str, ...]
    first_step: int = 0

    def lets_anyone_found(self) -> bool:
        return False

    def accepts_founders(self, members: Sequence[str]) -> bool:
        return members[0] in self.members and tuple(members) == self._led_by(members[0])

    def are_enough_to_found(self, present: Set[str], min_members: int) -> bool:
        return 2 * len(present & set(self.members)) > len(self.members)

    def choose_founders(self, present: Set[str], min_members: int, turn: int) -> tuple[str, ...]:
        # A member that is absent from the genesis must join again, so a slow starter is given one turn to appear.
        if turn == 0 and not set(self.members) <= present:
            return ()
        # They take turns, or the first of them could block the job by never proposing.
        proposers = self._proposers(present, turn)
        return self._led_by(proposers[max(0, turn - 1) % len(proposers)])

    def may_propose_genesis(self, proposer: str, present: Set[str], turn: int) -> bool:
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

    def founds_by_majority(self) -> bool:
        # Otherwise any member could block the job by never signing.
        return True

    def explain_wait_to_found(self, found: int, min_members: int) -> str:
        return "waiting for the trainers on the roster; validators replace them if they stall"

    def accepts_unknown_state(self) -> bool:
        # A replay can convict a trainer only if the trainer signed which state its gradient is of.
        return False

    def accepts_partial_batches(self) -> bool:
        return False

    def may_vote_for_step(self, *, is_synced: bool, is_finished: bool) -> bool:
        # Until it has applied the last step, a member cannot tell whether the leader names the true state.
        return is_synced and not is_finished

    def trusts_state_of_peers(self) -> bool:
        # Exact arithmetic keeps honest members identical. If they yielded, half of a view could force a forged model.
        return False

    def allows_takeover(self) -> bool:
        # One signature would let any trainer void the others' steps.
        return False


TRUSTED_PEERS = TrustedPeers()
