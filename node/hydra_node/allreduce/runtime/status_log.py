"""Log messages that tell the operator what a member is waiting for."""

import logging

from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.member import Member

log = logging.getLogger(__name__)


class StatusLog:
    """Logs each loss and recovery of quorum, and once per role what a joining member is waiting for."""

    def __init__(self) -> None:
        self._stalled = False
        self._explained: set[MemberRole] = set()

    def role_changed(self, member: Member) -> None:
        if member.role is MemberRole.WAITING and not self._stalled and not member.done:
            self._stalled = True
            hint = "; if they are gone for good, see Swarm.take_over" if member.context.policy.allows_takeover() else ""
            log.warning("quorum lost: training is paused; missing: %s%s", ", ".join(member.missing), hint)
        elif member.role is MemberRole.MEMBER and self._stalled:
            self._stalled = False
            log.warning("quorum restored: training resumes")

    def explain_wait(self, member: Member, found: int) -> None:
        """Log why the member has not joined yet, given the number of peers `found` by discovery."""
        if member.role in self._explained:
            return
        if member.role is MemberRole.FORMING:
            context = member.context
            log.warning("no swarm yet: %s", context.policy.explain_wait_to_found(found, context.options.min_members))
        elif member.role is MemberRole.RESTARTED and member.missing:
            missing = ", ".join(member.missing)
            log.warning("no active swarm: waiting for previous members to restart; missing: %s", missing)
        elif member.role is MemberRole.LEARNING and member.log is not None and member.context.synced:
            log.warning(
                "waiting for admission, which happens between steps and needs a majority of the swarm's %d members",
                len(member.log.view.members),
            )
        else:
            return
        self._explained.add(member.role)
