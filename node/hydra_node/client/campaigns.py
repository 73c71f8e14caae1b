"""The handle of a data campaign."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.client import submissions
from hydra_node.client.datasets import Dataset
from hydra_node.client.escrow import Escrowed, EscrowStatus, find_policy, resume
from hydra_node.client.node import Node
from hydra_node.client.submissions import Submission
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import Coverage, GroupCounts, campaign_coverage
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.claims import final_result


@dataclass(frozen=True, kw_only=True)
class CampaignStatus(EscrowStatus):
    """A campaign's escrow, deadlines and submissions.

    Attributes:
        submission_fee_wei: What the next submission costs, besides its bond.
        policy: What it asks for, or None if no peer provides that.
        coverage: The items of each class and wanted group: in the reference and, once scored, submitted and accepted.
    """

    commit_until_at: int
    reveal_until_at: int
    bond_wei: int
    submission_fee_wei: int
    max_submissions: int
    submissions: int
    revealed: int
    policy: CampaignPolicy | None
    coverage: list[Coverage]


class Campaign(Escrowed[Dataset]):
    """A call for data. Get one from `Client.create_campaign` or `Client.campaign`. `wait` returns the accepted data."""

    KIND = Kind.CAMPAIGN

    def submit(
        self, file: str | Path, *, columns: ReadOptions | None = None, license_name: str = "CC0-1.0", wait: bool = False
    ) -> Submission:
        """Submit data from this client's wallet, which accepts the campaign's consent statement and pays a bond.

        This returns once the chain holds a commitment to the data. A background node reveals it when the commit phase
        ends, serves it and claims the reward, so the computer must stay on: otherwise the bond is lost. Submitting the
        same file under the same license again resumes its submission.

        Args:
            file: A file or folder with items like the campaign's reference.
            columns: Which of its columns are which, if their names differ from the reference's.
            license_name: One of the licenses that the campaign accepts.
            wait: Whether to do all of that in this process, and return only once the data is scored.

        Raises:
            InvalidDataError: An item does not fit the campaign. Nothing has been paid.
        """
        reading = columns or ReadOptions()
        return submissions.submit(self._session, self.number, Path(file), reading, license_name, wait=wait)

    def status(self) -> CampaignStatus:
        """Return the campaign's current state, from the chain and from peers."""
        client, number = self._session.reader, self.number
        escrow = self._escrow_fields()
        terms = client.submissions.terms(number)
        commit_end, reveal_end = client.submissions.deadlines(number)
        count = client.submissions.submission_count(number)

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
            bond_wei=terms.bond,
            submission_fee_wei=client.submissions.submission_fee(number, min(count + 1, terms.max_submissions)),
            max_submissions=terms.max_submissions,
            submissions=count,
            revealed=len(client.history.find(Revealed, job_id=number)),
            policy=policy,
            coverage=coverage,
        )

    def export(self, out: str | Path) -> int:
        """Wait for the accepted data, and save it as `Dataset.export` does."""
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
