"""The handle of a contributor's submission to a campaign."""

import asyncio

from hydra_node.client.escrow import Handle
from hydra_node.events import Listener, Scored
from hydra_node.roles.contributor import workflow
from hydra_node.roles.contributor.status import SubmissionStatus, statuses


class Submission(Handle[Scored]):
    """Data that was given to a campaign. Get one from `Campaign.submit` or `Client.submission`.

    `wait` reveals and serves the data, claims the reward and the bond, and returns the score.
    """

    def status(self) -> SubmissionStatus:
        """Return the submission's current state."""
        return next(each for each in statuses(self._session) if each.submission == self.number)

    def cancel(self) -> None:
        """Withdraw the submitted data from its campaign, and stop serving it. This cannot erase copies that others
        have.

        Until the campaign closes, this forfeits the pay and the bond. After that, you keep both. Later jobs and exports
        always leave the items out.
        """
        workflow.revoke(self._session, self.number)

    async def _follow(self, report: Listener) -> Scored:
        campaign = (await asyncio.to_thread(self.status)).campaign
        return await workflow.resume(self._session, report, campaign, self.number)
