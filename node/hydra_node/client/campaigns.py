"""The handle of a data campaign."""

from os import PathLike
from pathlib import Path

from hydra_node.client.datasets import Dataset
from hydra_node.client.escrow import Escrowed
from hydra_node.client.submissions import Submission
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.frames import InMemoryData, to_frame
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Listener
from hydra_node.protocol.campaigns.invitations import CampaignInvitation
from hydra_node.roles.contributor import workflow
from hydra_node.roles.contributor.prompts import DEFAULT_COUNT, save_prompts
from hydra_node.roles.participant.campaign_status import CampaignStatus, campaign_status
from hydra_node.roles.sponsor.campaigns import follow, inviting
from hydra_node.roles.sponsor.campaigns.review.submissions import Review
from hydra_node.system.spelling import api_class


@api_class
class Campaign(Escrowed[Dataset]):
    """A call for data. Get one from `Client.create_campaign` or `Client.campaign`. `wait` returns the reviewed data."""

    def prompts(self, out: str | Path, *, count: int = DEFAULT_COUNT, invitation: str = "") -> Path:
        """Save the most needed prompts that this wallet has not answered. Fill in the returned CSV file, and submit it.

        Args:
            out: A new or empty folder for that file, and for the prompts' photos or recordings.
            count: The most prompts to save. There are never more than the wallet may submit.
            invitation: A link from the sponsor, as for `submit`.

        Raises:
            HydraError: The campaign has no prompts left for this wallet, or would not admit its answers.
        """
        return save_prompts(self._session, self.number, Path(out).expanduser(), count, invitation)

    def submit(
        self,
        data: str | Path | InMemoryData,
        *,
        columns: ReadOptions | None = None,
        invitation: str = "",
        wait: bool = False,
    ) -> Submission:
        """Submit data from this client's wallet, which accepts the license and the consent statement, and pays a bond.

        This returns once the chain holds a commitment to the data. A background node reveals it when the commit phase
        ends, serves it and claims the reward, so the computer must stay on: otherwise the bond is lost. Submitting the
        same data again resumes its submission.

        Args:
            data: A file, folder, DataFrame or `datasets.Dataset` with items like the campaign's reference.
            columns: Which of its columns are which, if their names differ from the reference's.
            invitation: A link from the sponsor. An invitation of this wallet's address applies by itself.
            wait: Whether to do all of that in this process, and return only once the data is scored.

        Raises:
            InvalidDataError: An item does not fit the campaign. Nothing has been paid.
        """
        if isinstance(data, str) and not data:  # as a path, it would mean everything in the working directory
            raise InvalidOptionError("data is empty", expected="the name of a file or a folder")
        source = Path(data) if isinstance(data, str | PathLike) else to_frame(data)
        reading = columns or ReadOptions()
        number = workflow.submit(self._session, self.number, source, reading, invitation=invitation, wait=wait)
        return Submission(self._session, number)

    def invite(
        self, address: str | None = None, *, max_items: int | None = None, gateway: str = ""
    ) -> CampaignInvitation:
        """Vouch for a contributor, as the campaign's sponsor.

        What it submits from now on earns bonuses and pays the lowest fee. It is also paid first, unless a stranger has
        already committed.

        Args:
            address: The contributor's address, or a local wallet's name. Without one, the result has a secret `link`
                for the first account that uses it.
            max_items: The most items that it covers. Default: one full submission.
            gateway: The URL of the page that a link opens. Without it, append the link to any gateway's URL.

        Raises:
            HydraError: The campaign has closed or is somebody else's, or the address already has an invitation.
        """
        return inviting.invite_one(self._session, self.number, address, max_items, gateway)

    def revoke_invitation(self, key: str) -> None:
        """Revoke the invitation with this key or for this address. Raises HydraError if it has been used."""
        self._session.signer.submissions.revoke_invitation(self.number, self._session.address_of(key))

    def status(self) -> CampaignStatus:
        """Return the campaign's current state, from the chain and from peers."""
        return campaign_status(self._session, self.number)

    def review(self) -> Review:
        """Fetch and check the data of a finished campaign, and return its review. `wait` applies the decisions.

        Raises:
            HydraError: The wallet is not its sponsor, it has not ended or accepted nothing, or its data or the
                moderation model is unavailable.
        """
        return follow.review(self._session, self.number)

    def export(self, out: str | Path) -> int:
        """Wait for the reviewed data, and save it as `Dataset.export` does."""
        return self.wait().export(out)

    def as_source(self) -> str:
        """Return the name of the campaign's data on the command line, such as "campaign:1"."""
        return f"campaign:{self.number}"

    async def _follow(self, report: Listener) -> Dataset:
        return Dataset(self._session, str(await follow.resume(self._session, report, self.number)))
