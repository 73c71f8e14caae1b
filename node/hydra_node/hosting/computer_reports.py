"""What a running host has last heard from each computer. See `roles.participant.computers` for the other end."""

import time
from dataclasses import dataclass, field, replace

from hydra_node.hosting.members import GroupMember, HostService, MemberBook
from hydra_node.roles.participant.computers import Computer, ComputerState

EXPIRY_SECONDS = 45.0
"""How long a report holds. A laptop whose lid is shut cannot say that it has gone."""
NEVER_SEEN = "not volunteering, or off since the host started"


@dataclass
class ComputerReports:
    """Tracks which of a hosted network's computers and browser tabs are ready, training, paused or away.

    It keeps the latest report of each, with the Unix time at which that arrived by the host's clock.
    """

    _reports: dict[tuple[str, bool], tuple[Computer, float]] = field(default_factory=dict)

    def note(self, sender: GroupMember, report: Computer, now: float) -> None:
        """Record the state that the member `sender` has reported at the Unix time `now`.

        The report is untrusted. It is filed under the sender's own name, so a member cannot add entries or hide
        another's. Only the host's page may report for others, namely for browser tabs.
        """
        if sender.name != HostService.PAGE:
            report = replace(report, name=sender.name, is_tab=False)
        # A line break or a control character could forge further lines in the organizer's terminal.
        reason = "".join(filter(str.isprintable, report.reason))
        self._reports[report.name, report.is_tab] = (replace(report, reason=reason), now)

    def computers(self, book: MemberBook, now: float) -> list[Computer]:
        """Return the state of each member's computer, followed by those of the browser tabs that are still open.

        A computer that has not reported recently is listed as away. The host's own services are left out.
        """
        members = [self._latest(each.name, now) for each in book.current if not each.is_service]
        recent = [report for report, heard_at in self._reports.values() if now - heard_at < EXPIRY_SECONDS]
        return members + [each for each in recent if each.is_tab]

    def _latest(self, name: str, now: float) -> Computer:
        if (name, False) not in self._reports:
            return Computer(name, is_tab=False, state=ComputerState.AWAY, reason=NEVER_SEEN, cores=0)
        report, heard_at = self._reports[name, False]
        if now - heard_at < EXPIRY_SECONDS:
            return report
        reason = time.strftime("last seen at %H:%M on %d %b", time.localtime(heard_at))
        return replace(report, state=ComputerState.AWAY, reason=reason)
