"""The state of a campaign, from the chain and from peers."""

import asyncio
from dataclasses import dataclass

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import Coverage, GroupCounts, campaign_coverage
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitations
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.queue import free_items, wanted_items
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.terms import finality_seconds
from hydra_node.roles.participant.documents import find_policy
from hydra_node.roles.participant.escrow import EscrowStatus, escrow_fields
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session


@dataclass(frozen=True, kw_only=True)
class CampaignStatus(EscrowStatus):
    """A campaign's escrow, deadlines and submissions.

    Attributes:
        pay_expected_at: The Unix time by which the campaign should pay unless somebody appeals.
        submission_fee_wei: The least that a stranger's submission costs, besides its bond.
        items_wanted: How many ordinary items the reward pays for.
        items_submitted: The items that contributors have committed to, out of at most `max_total_items`.
        items_free: How many items the budget can still guarantee to strangers or to new invitations.
        invitations: The invitations that are not revoked.
        policy: What the campaign asks for, or None if no peer provides that.
        coverage: The items of each class and wanted group: in the reference and, once scored, submitted and accepted.
    """

    commit_until_at: int
    pay_expected_at: int | None
    bond_wei: int
    submission_fee_wei: int
    max_submissions: int
    submissions: int
    revealed: int
    items_wanted: int
    items_submitted: int
    items_free: int
    max_total_items: int
    invited_only: bool
    invitations: list[CampaignInvitation]
    policy: CampaignPolicy | None
    coverage: list[Coverage]


def campaign_status(session: Session, number: int) -> CampaignStatus:
    """Return a campaign's current state. What no peer provides is left out."""
    client = session.reader
    escrow = escrow_fields(client, number)
    terms = client.submissions.terms(number)
    taken = client.submissions.intake(number)

    async def fetch(report: Listener) -> tuple[CampaignPolicy | None, list[Coverage]]:
        async with WalletNode(session).ephemeral(client) as host:
            policy = await find_policy(client, host, number)
            if policy is None:
                return None, []
            return policy, list(campaign_coverage(policy, await _fetch_groups(client, host, number, report)))

    policy, coverage = session.run(fetch)
    return CampaignStatus(
        **escrow,
        commit_until_at=client.escrow.job(number).work_end,
        pay_expected_at=expected_pay_at(client.history, number, chain_time(client.rpc), finality_seconds(client)),
        bond_wei=terms.bond,
        submission_fee_wei=terms.stranger_fee,
        max_submissions=terms.max_submissions,
        submissions=taken.submissions,
        revealed=len(client.history.find(Revealed, job_id=number)),
        items_wanted=wanted_items(client.history, number),
        items_submitted=taken.item_count,
        items_free=free_items(client.history, number),
        max_total_items=terms.max_total_items,
        invited_only=terms.invited_only,
        invitations=list(invitations(client.history, number).values()),
        policy=policy,
        coverage=coverage,
    )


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
