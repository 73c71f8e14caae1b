"""`Submission`, the object with which a contributor follows or withdraws data that it has given to a campaign."""

from hydra_node.campaigns.contributing import workflow
from hydra_node.campaigns.contributing.status import SubmissionStatus, statuses
from hydra_node.client.escrow import Handle
from hydra_node.events import Listener, Scored


class Submission(Handle[Scored]):
    """Data that was given to a campaign. Get one from `Campaign.submit` or `Client.submission`.

    `wait` completes the submission and returns its score. It discloses the data, of which the chain at first has only a
    hash, and lets validators download it. It then claims the pay and the bond, which is the deposit paid on submitting.
    """

    def status(self) -> SubmissionStatus:
        """Return the submission's current state."""
        return next(each for each in statuses(self._session, self.number >> 32) if each.submission == self.number)

    def cancel(self) -> None:
        """Withdraw the submitted data from its campaign, and stop serving it to peers.

        Until the campaign closes, this forfeits the pay and the bond (the deposit paid on submitting). After that, you
        keep both. Later jobs and exports always leave the items out, but copies that others already have cannot be
        erased.
        """
        workflow.revoke(self._session, self.number)

    async def _follow(self, report: Listener) -> Scored:
        return await workflow.resume(self._session, report, self.number >> 32, self.number)
