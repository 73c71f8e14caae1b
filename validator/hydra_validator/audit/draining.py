"""Tell when the trainers of a job that has to stop hold no step that is still to be checked. This does no I/O."""

from collections.abc import Mapping

from hydra_node.protocol.jobs.registration import JoinedTrainers
from hydra_node.runner.journal import JournalStatus, PeerActivity


class FinalClaims:
    """What each trainer has last said about its steps, since a job was canceled or came near its deadline.

    A host ends a job's notice on this evidence, after which steps go unpaid. So silence never counts as an answer: a
    trainer that is cut off may return with steps at any time during the notice.

    Args:
        lead_steps: How far trainers may work ahead of the last certified step.
    """

    def __init__(self, lead_steps: int) -> None:
        self._lead_steps = lead_steps
        self._claims: dict[str, JournalStatus] = {}

    def on_statuses(self, statuses: Mapping[str, JournalStatus]) -> None:
        """Record the statuses of the peers that answer now. Call this only once the trainers have had to stop."""
        self._claims.update(statuses)

    def end_at(self, launch: int, steps: int, enrollment: JoinedTrainers) -> bool:
        """Return whether every trainer that could hold a step beyond the first `steps` of a `launch` has denied it.

        That includes one that has just lost its seat. One that has left the job by itself need not answer.
        """
        workers = enrollment.workers_of(steps, self._lead_steps)
        if workers.difference(self._claims, enrollment.peers(enrollment.left)):
            return False
        claims = (self._claims[peer] for peer in workers.intersection(self._claims))
        current = (each for each in claims if each.launch == launch)
        return not any(each.activity is PeerActivity.TRAINING or each.steps > steps for each in current)
