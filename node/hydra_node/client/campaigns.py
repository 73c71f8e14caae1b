"""`Campaign`, the object with which Python code follows a data campaign, submits to it and exports its dataset."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.campaigns import rounds
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.client.datasets import Dataset
from hydra_node.client.escrow import EscrowHandle
from hydra_node.client.transcribing import run_resumable
from hydra_node.collection.parts import RecordingRemovedError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.escrow.status import CampaignStatus, campaign_status
from hydra_node.events import Listener
from hydra_node.networks.own_host import own_collections
from hydra_node.protocol.campaigns.budget_queue import expire_overdue
from hydra_node.protocol.campaigns.invitations import CampaignInvitation
from hydra_node.session.session import Session
from hydra_node.system import extras
from hydra_node.system.options import require_type

if TYPE_CHECKING:
    from hydra_node.client.submissions import Submission
    from hydra_node.collection.review.submissions import Review
    from hydra_node.datasets.readers.parsing.frames import InMemoryData


class Campaign(EscrowHandle[Dataset]):
    """A campaign, which pays people to contribute data. Get one from `Client.create_campaign` or `Client.campaign`.

    Contributors `submit` to it. For its sponsor, `wait` returns the collected and reviewed `Dataset`.

    On a host, a campaign's number also stands for the later campaigns of the same collection, and the methods act on
    the latest one.
    """

    @property
    def _latest(self) -> int:
        return rounds.latest_of(self._session, self.number)

    def submit(
        self,
        data: str | Path | InMemoryData,
        *,
        columns: ReadOptions | None = None,
        invitation: str = "",
        wait: bool = False,
    ) -> Submission:
        """Submit data from this client's wallet, which accepts the license and the consent statement, and pays a bond.

        This returns once a quorum of validators holds the data, and the computer may then go offline. While it is on, a
        background node claims the reward; otherwise `Client.claim` does. Submitting the same data again resumes.

        Args:
            data: A file, a folder, its CID in IPFS, a DataFrame or a `datasets.Dataset`, with items like the
                campaign's reference, or with the filled-in rows from `pairs`.
            columns: Which of its columns are which, if their names differ from the reference's.
            invitation: A link from the sponsor. An invitation of this wallet's address applies by itself.
            wait: Whether to return only once the data is scored and paid.

        Raises:
            InvalidDataError: An item does not fit the campaign. Nothing has been paid.
        """
        from hydra_node.campaigns.contributing import workflow
        from hydra_node.client.submissions import Submission
        from hydra_node.datasets.readers.parsing.frames import to_frame
        from hydra_node.storage import kubo

        if isinstance(data, str) and not data:  # as a path, it would mean everything in the working directory
            raise InvalidOptionError("data is empty", expected="the name of a file or a folder")
        reading = columns or ReadOptions()
        source = kubo.local_copy(self._session, str(data)) if isinstance(data, str | Path) else to_frame(data)
        number = workflow.submit(self._session, self._latest, source, reading, invitation=invitation, wait=wait)
        return Submission(self._session, number)

    def pairs(
        self, count: int | None = None, *, out: str | Path | None = None, invitation: str = ""
    ) -> list[dict[str, str]]:
        """Return the pairs of answers that the campaign needs this wallet to judge, as rows to fill in and `submit`.

        A row has `pair`, `prompt`, `answer_a` and `answer_b`. Set its `choice` to "a", "b" or "tie". You may also write
        a better answer into `own_answer`, and name your group in any further column.

        Args:
            count: The most rows. Default: as many as your invitation covers.
            out: A new .csv or .jsonl file to which the rows are also written.
            invitation: A link from the sponsor. An invitation of this wallet's address applies by itself.

        Raises:
            HydraError: The campaign has no answers to judge, or takes no more from this wallet.
        """
        from hydra_node.campaigns.contributing import sheets
        from hydra_node.campaigns.invitation_links import invitation_key

        if count is not None and count < 1:
            raise InvalidOptionError(f"count is {count}", expected="at least 1")
        link_key = invitation_key(invitation, self._latest).address if invitation else ""
        rows = sheets.fetch_sheet(self._session, self._latest, count, link_key)
        if out is not None:
            sheets.write_sheet(rows, Path(out).expanduser())
        return rows

    def invite(
        self, address: str | None = None, *, max_items: int | None = None, gateway: str = ""
    ) -> CampaignInvitation:
        """Invite one contributor to the campaign, and reserve part of its budget for them. Only the sponsor can do
        this.

        The price of the invited items is the most that the contributor earns, bonuses included. They may submit the
        items in several parts, down to a single item, for the lowest fee.

        Args:
            address: The contributor's address, or a local wallet's name. Without one, the result has a secret `link`
                for the first account that uses it.
            max_items: The most items that the invitation covers. Default: a thirtieth of the wanted items, and no more
                than the campaign has prompts.
            gateway: The URL of the page that a link opens. Without it, append the link to any gateway's URL.

        Raises:
            HydraError: The campaign has closed or is somebody else's, its budget does not cover the items, or the
                address already has an invitation.
        """
        from hydra_node.campaigns import invitations

        return invitations.invite_one(self._session, self._latest, address, max_items, gateway)

    def invite_group(self, count: int, *, max_items: int | None = None, gateway: str = "") -> list[CampaignInvitation]:
        """Create a secret invitation link for each of `count` contributors, up to 100. See `invite` for the arguments.

        By default they share equally what the budget still covers. If the campaign also admits uninvited contributors,
        one more such share is left for those. Nobody gets more items than the campaign has prompts.
        """
        from hydra_node.campaigns import invitations

        return invitations.invite_group(self._session, self._latest, count, max_items, gateway)

    def revoke_invitation(self, key: str) -> None:
        """Revoke the invitation with this key or for this address. Raises HydraError if it has been used."""
        expire_overdue(self._session.signer, self._latest)
        self._session.signer.submissions.revoke_invitation(self._latest, self._session.address_of(key))

    def status(self) -> CampaignStatus:
        """Return the campaign's current state, from the chain and from peers."""
        return campaign_status(self._session, self._latest)

    def review(self) -> Review:
        """Fetch and check the submissions so far, and return a `Review` in which the sponsor can drop or correct items.

        The dataset that `wait` returns reflects those decisions.

        Raises:
            HydraError: The wallet is not the campaign's sponsor, the campaign has ended without a result, or its data
                or the moderation model is unavailable.
        """
        from hydra_node.campaigns import follow

        return follow.review(self._session, self.number)

    def export(self, out: str | Path) -> int:
        """Wait for the campaign to end, save its dataset as `Dataset.export` does, and return the number of items."""
        return self.wait().export(out)

    def as_source(self) -> str:
        """Return the name of the campaign's data on the command line, such as "campaign:1"."""
        return f"campaign:{self.number}"

    async def _follow(self, report: Listener) -> Dataset:
        from hydra_node.campaigns import follow

        return Dataset(self._session, str(await follow.follow_collection(self._session, report, self.number)))


def create_campaign(session: Session, request: CampaignRequest, *, wait: bool) -> Campaign:
    """Open a campaign, or a collection for an archive. `Client.create_campaign` describes the arguments."""
    from hydra_node.campaigns.create import open_campaign, open_for_archive
    from hydra_node.campaigns.prompts import ArchiveAsPromptsError

    require_type("request", request, CampaignRequest)
    if request.is_judging:
        from hydra_node.campaigns.judging import open_judging
        from hydra_node.jobs.answering import answer_chats

        return Campaign(session, open_judging(session, request, partial(answer_chats, session), wait=wait))
    if not request.archive:
        try:
            return Campaign(session, open_campaign(session, request, wait=wait))
        except ArchiveAsPromptsError as error:
            is_local = isinstance(request.prompts, str | Path) and Path(request.prompts).expanduser().exists()
            if not (is_local and own_collections(session.config.home, session.host_key)):
                raise
            session.note(f"taking the prompts as an archive, since {error.what}")
            request = replace(request, archive=str(request.prompts), prompts="", hours=None, items=None)
    extras.require("sponsor")
    from hydra_node.transcription.collecting import add_recordings, check_archive

    archive, tiers = Path(request.archive).expanduser(), request.columns.tier
    check_archive(archive, tiers, session.report)
    collection = open_for_archive(session, request)
    if collection.state.texts.removed_at:  # the request is being repeated, perhaps by a page that was killed
        raise RecordingRemovedError(collection.number)
    run_resumable(session, partial(add_recordings, collection, [archive], tiers, is_checked=True))
    return Campaign(session, collection.number)
