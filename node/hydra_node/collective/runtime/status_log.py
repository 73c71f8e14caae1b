"""Tells the owner of the machine, in the log, what its member of a swarm waits for."""

import logging

from hydra_node.collective.member import Member
from hydra_node.collective.protocol.events import Role

log = logging.getLogger(__name__)


class Waiting:
    """Says each thing once: that the swarm stands still until it goes on, what a newcomer waits for in each role."""

    def __init__(self) -> None:
        self._stands = False
        self._explained: set[Role] = set()

    def role_changed(self, member: Member) -> None:
        """To be called when the member's role is another one."""
        if member.role is Role.WAITING and not self._stands and not member.done:
            self._stands = True
            log.warning("the swarm stands still: too few of its members answer; missing: %s", ", ".join(member.missing))
        elif member.role is Role.MEMBER and self._stands:
            self._stands = False
            log.warning("enough members answer again: the swarm goes on")

    def newcomer(self, member: Member, found: int) -> None:
        """To be called now and then once a member has looked for others for a while, and `found` so many."""
        if member.role in self._explained:
            return
        if member.role is Role.FORMING:
            least = member.context.options.min_members
            text = "no swarm yet: %d others with the same settings were found, and %d in all must be there to begin"
            log.warning(text, found, least)
        elif member.role is Role.BACK and member.missing:
            missing = ", ".join(member.missing)
            log.warning("nobody is at work: this member waits for those who took part with it; missing: %s", missing)
        elif member.role is Role.LEARNING and member.log is not None and member.context.settled:
            log.warning(
                "this member waits to be let in: that happens between two steps, if more than half of the swarm's "
                "%d members answer",
                len(member.log.view.members),
            )
        else:
            return
        self._explained.add(member.role)
