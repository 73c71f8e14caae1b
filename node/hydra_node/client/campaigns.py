"""The handle of a data campaign."""

import asyncio
from dataclasses import dataclass, replace
from pathlib import Path

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.client import submissions
from hydra_node.client.datasets import Dataset
from hydra_node.client.escrow import Escrowed, EscrowStatus
from hydra_node.client.submissions import Submission
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import Coverage, GroupCounts, campaign_coverage
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitations
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.terms import finality_seconds
from hydra_node.roles.contributor.admission import key_of, new_link
from hydra_node.roles.participant.documents import find_policy
from hydra_node.roles.sponsor.campaigns import inviting
from hydra_node.roles.sponsor.campaigns.review.submissions import Review
from hydra_node.roles.sponsor.following import resume
from hydra_node.roles.sponsor.funding import Sponsor
from hydra_node.session.node import Node


@dataclass(frozen=True, kw_only=True)
class CampaignStatus(EscrowStatus):
    """A campaign's escrow, deadlines and submissions.

    Attributes:
        pay_expected_at: By when it should pay unless somebody appeals, while that can be told.
        submission_fee_wei: The least that a stranger's submission costs, besides its bond.
        items_wanted: How many ordinary items the reward pays for, if the policy is known.
        items_submitted: The items that contributors have committed to, out of at most `max_total_items`.
        items_promised: The most items that invited contributors are paid for before anybody else.
        invitations: Those that are not revoked.
        policy: What it asks for, or None if no peer provides that.
        coverage: The items of each class and wanted group: in the reference and, once scored, submitted and accepted.
    """

    commit_until_at: int
    reveal_until_at: int
    pay_expected_at: int | None
    bond_wei: int
    submission_fee_wei: int
    max_submissions: int
    submissions: int
    revealed: int
    items_wanted: int | None
    items_submitted: int
    items_promised: int
    max_total_items: int
    invited_only: bool
    invitations: list[CampaignInvitation]
    policy: CampaignPolicy | None
    coverage: list[Coverage]


class Campaign(Escrowed[Dataset]):
    """A call for data. Get one from `Client.create_campaign` or `Client.campaign`. `wait` returns the reviewed data."""

    KIND = Kind.CAMPAIGN

    def submit(
        self,
        file: str | Path,
        *,
        columns: ReadOptions | None = None,
        license_name: str = "CC0-1.0",
        invitation: str = "",
        wait: bool = False,
    ) -> Submission:
        """Submit data from this client's wallet, which accepts the campaign's consent statement and pays a bond.

        This returns once the chain holds a commitment to the data. A background node reveals it when the commit phase
        ends, serves it and claims the reward, so the computer must stay on: otherwise the bond is lost. Submitting the
        same file under the same license again resumes its submission.

        Args:
            file: A file or folder with items like the campaign's reference.
            columns: Which of its columns are which, if their names differ from the reference's.
            license_name: One of the licenses that the campaign accepts.
            invitation: A link from the sponsor. An invitation of this wallet's address applies by itself.
            wait: Whether to do all of that in this process, and return only once the data is scored.

        Raises:
            InvalidDataError: An item does not fit the campaign. Nothing has been paid.
        """
        reading = columns or ReadOptions()
        return submissions.submit(
            self._session, self.number, Path(file), reading, license_name, invitation=invitation, wait=wait
        )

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
        if address is not None and gateway:
            raise HydraError("only a link opens a gateway", remedy="leave out the address or the gateway")
        link = new_link(self.number, gateway) if address is None else ""
        key = key_of(link, self.number).address if address is None else self._session.address_of(address)
        client, report = self._session.signer, self._session.report
        (made,) = inviting.invite(client, self.number, [key], report, max_items=max_items, is_link=bool(link))
        return replace(made, link=link)

    def revoke_invitation(self, key: str) -> None:
        """Revoke the invitation with this key or for this address. Raises HydraError if it has been used."""
        self._session.signer.submissions.revoke_invitation(self.number, self._session.address_of(key))

    def status(self) -> CampaignStatus:
        """Return the campaign's current state, from the chain and from peers."""
        client, number = self._session.reader, self.number
        escrow = self._escrow_fields()
        terms = client.submissions.terms(number)
        commit_end, reveal_end = client.submissions.deadlines(number)
        taken = client.submissions.intake(number)
        budget = escrow["deposited_wei"] - escrow["validator_fee_wei"]

        async def fetch(report: Listener) -> tuple[CampaignPolicy | None, list[Coverage]]:
            async with Node(self._session).ephemeral(client) as host:
                policy = await find_policy(client, host, number)
                if policy is None:
                    return None, []
                return policy, list(campaign_coverage(policy, await _fetch_groups(client, host, number, report)))

        policy, coverage = self._session.run(fetch)
        return CampaignStatus(
            **escrow,
            commit_until_at=commit_end,
            reveal_until_at=reveal_end,
            pay_expected_at=expected_pay_at(client.history, number, chain_time(client.rpc), finality_seconds(client)),
            bond_wei=terms.bond,
            submission_fee_wei=terms.stranger_fee,
            max_submissions=terms.max_submissions,
            submissions=taken.submissions,
            revealed=len(client.history.find(Revealed, job_id=number)),
            items_wanted=policy.wanted_items(budget) if policy else None,
            items_submitted=taken.item_count,
            items_promised=taken.promised_items,
            max_total_items=terms.max_total_items,
            invited_only=terms.invited_only,
            invitations=list(invitations(client.history, number).values()),
            policy=policy,
            coverage=coverage,
        )

    def review(self) -> Review:
        """Fetch and check the data of a finished campaign, and return its review. `wait` applies the decisions.

        Raises:
            HydraError: The wallet is not its sponsor, it has not ended or accepted nothing, or its data or the
                moderation model is unavailable.
        """
        session, number = self._session, self.number
        client = session.signer
        job = client.escrow.job(number)
        if job.sponsor != client.address:
            raise HydraError(f"only its sponsor can review campaign {number}", expected=f"the wallet of {job.sponsor}")
        if not job.ended_at:
            command = client.command(f"campaign wait {number}")
            raise HydraError(f"campaign {number} has not ended yet", remedy=f"wait for it: {command}")

        async def receive(report: Listener) -> Review:
            async with Node(session).guest(client) as host:
                delivery, ledger = await Sponsor(host, client, report).receive(number, session.config)
            return Review(delivery, ledger)

        return session.run(receive)

    def export(self, out: str | Path) -> int:
        """Wait for the reviewed data, and save it as `Dataset.export` does."""
        return self.wait().export(out)

    async def _follow(self, report: Listener) -> Dataset:
        return Dataset(self._session, str(await resume(self._session, report, self.number)))


async def _fetch_groups(client: ChainClient, host: Host, number: int, report: Listener) -> tuple[GroupCounts, ...]:
    """Return the validators' counts by group, or nothing if there is no final result or no peer has it."""
    result = final_result(client.history, number)
    if result is None:
        return ()
    try:
        return (await asyncio.to_thread(download_scores, host.ipfs, result.evidence_cid)).groups
    except HydraError as error:
        report(Note(f"acceptance by group is unavailable: {error.what}"))
        return ()
