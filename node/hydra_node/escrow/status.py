"""Collect the current state of one training job or campaign from the chain and from peers, for `hydra-node job show`.

Fields that end in `_wei` are amounts in the token's smallest unit, and those that end in `_at` are Unix times.
"""

import asyncio
from dataclasses import dataclass
from typing import Any

from hydra_node.chain.bindings.events import Accused, Declined, Revealed, RoundSettled, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import (
    RETENTION_DAYS,
    WAITING_FOR_TRAINERS,
    current_phase,
    opening_event,
    retained_until,
)
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.escrow.documents import FETCH_TIMEOUT, try_fetch_policy, try_fetch_spec
from hydra_node.events import Listener, Note
from hydra_node.ipfs.blocks import Blocks
from hydra_node.networks.computers import describe_computers, fetch_computers
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.budget_queue import free_items, intake_of, wanted_items
from hydra_node.protocol.campaigns.coverage import Coverage, GroupCounts, campaign_coverage
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitations
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.schedule import expected_pay_at
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.accusation_outcome import outcome_of
from hydra_node.protocol.jobs.certification_timing import describe_best_effort
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.seats import occupancy_of
from hydra_node.protocol.terms import finality_seconds
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session


@dataclass(frozen=True, kw_only=True)
class EscrowStatus:
    """What the statuses of a training job and of a campaign share: the reward, deadlines and validators.

    Attributes:
        number: The ID on chain.
        state: "forming" (until validators have accepted), "active", "settled" or "refunded".
        phase: What is happening, as a text for people.
        deposited_wei: The reward that the sponsor has put into escrow, including `validator_fee_wei`.
        opening_fee_wei: What the sponsor has paid for opening, besides the reward. It is never refunded.
        paid_wei: What workers and validators have been awarded so far.
        paid_to_validators_wei: The validators' part of `paid_wei`.
        window_seconds: The voting window, which is the time allowed for each phase of the validators' vote.
        refundable_at: The time by which the job ends at the latest, or None once it has ended.
        retained_until_at: Until when validators keep the job's result.
        committee: The addresses of the validators that check the job.
        declined: The reasons of the validators that have declined the job, if any have.
        spec_hash: The hash of the document that defines the job, in hexadecimal.
    """

    number: int
    state: str
    phase: str
    sponsor: str
    deposited_wei: int
    opening_fee_wei: int
    validator_fee_wei: int
    paid_wei: int
    paid_to_validators_wei: int
    refunded_wei: int
    window_seconds: int
    refundable_at: int | None
    canceled_at: int | None
    ended_at: int | None
    retention_days: int
    retained_until_at: int | None
    committee: list[str]
    declined: list[str] | None
    spec_hash: str


def escrow_fields(client: ChainClient, number: int) -> dict[str, Any]:
    """Read the state of a job's or campaign's reward from the chain, as the arguments of `EscrowStatus`."""
    client.history.refresh()
    job = client.escrow.job(number)
    ledger = client.escrow.ledger(number)
    return {
        "number": number,
        "state": job.state.name.lower(),
        "phase": str(current_phase(client, number)),
        "sponsor": job.sponsor,
        "deposited_wei": job.reward,
        "opening_fee_wei": opening_event(client.history, number).opening_fee,
        "validator_fee_wei": job.validator_fee,
        "paid_wei": ledger.total + ledger.fee_spent,
        "paid_to_validators_wei": ledger.fee_spent,
        "refunded_wei": ledger.refunded,
        "window_seconds": job.window,
        "refundable_at": None if job.ended_at else job.expiry,
        "canceled_at": job.canceled_at or None,
        "ended_at": job.ended_at or None,
        "retention_days": RETENTION_DAYS,
        "retained_until_at": retained_until(client.history, number),
        "committee": list(client.committees.members(number)),
        "declined": sorted({repr(e.reason) for e in client.history.find(Declined, job_id=number)}) or None,
        "spec_hash": opening_event(client.history, number).terms.spec_hash.hex(),
    }


@dataclass(frozen=True, kw_only=True)
class JobStatus(EscrowStatus):
    """The current state of a training job: its reward, terms, progress and trainers. Get one from `Job.status`.

    Attributes:
        rate_per_sample_wei: What a trainer earns for each sample.
        min_stake_wei: The stake that a trainer needs in order to join.
        steps: The planned number of training steps.
        certified_steps: How many steps validators have signed so far.
        certified_state: The digest of the training state after those steps, if there is one.
        launch: How often validators have started or restarted the training.
        roster: The wallets with which the training was last started.
        expelled: The wallets that validators have excluded from the job.
        accusations: The number and the outcome of each claim on chain that a step is false.
        settled_rounds: How many of the validators' votes on the pay have become final.
        named_trainers: The only wallets that may join, or None if the sponsor has named none.
        trainers: The wallets that train or have trained.
        seats: The most trainers that can work at one time.
        seated: The wallets that now hold one of those places.
        waiting: The wallets that wait for a place. They need not be online.
        spec: What is trained and how, or None if no peer provides it.
        pay: Each trainer's `account` and `samples` in the latest final vote, with an `explanation`.
        audits: A text on how much a host's validator replays or has replayed. None if the audit rate decides that.
    """

    rate_per_sample_wei: int
    min_stake_wei: int
    steps: int
    certified_steps: int
    certified_state: str | None
    launch: int
    roster: list[str]
    expelled: list[str]
    accusations: list[str]
    settled_rounds: int
    named_trainers: list[str] | None
    trainers: list[str]
    seats: int
    seated: list[str]
    waiting: list[str]
    spec: TrainingSpec | None
    pay: list[dict[str, object]]
    audits: str | None


def _latest_result(client: ChainClient, ipfs: Blocks, number: int) -> settlements.SettlementDocument:
    """Return the document of a job's latest final round, or an empty one. Raises HydraError if it cannot be read."""
    rounds = settlements.settled_rounds(client.history, number)
    return settlements.read(ipfs, rounds[-1], FETCH_TIMEOUT) if rounds else settlements.SettlementDocument([])


def job_status(session: Session, number: int) -> JobStatus:
    """Read a job's state from the chain, and its spec and pay from peers."""
    client = session.reader
    escrow = escrow_fields(client, number)
    if escrow["phase"] == WAITING_FOR_TRAINERS and (computers := fetch_computers(client.rpc)):
        escrow["phase"] = f"waiting for computers: {describe_computers(computers)}"
    terms = client.training.terms(number)
    head = certified_head_of(client.history, number)
    accusations = client.history.find(Accused, job_id=number)
    (opened,) = client.history.find(TrainingOpened, job_id=number)
    trainers = list(enrollment_of(client, number).seated_in)
    occupancy = occupancy_of(client, number)

    async def fetch(_report: Listener) -> tuple[TrainingSpec | None, list[dict[str, object]], str]:
        async with WalletNode(session).ephemeral(client) as host:
            spec = await try_fetch_spec(client, host.ipfs, number)
            try:
                result = await asyncio.to_thread(_latest_result, client, host.ipfs, number)
                pay = [each.summary() | {"explanation": each.explain()} for each in result.trainers]
            except HydraError as error:
                result = None
                pay = [{"account": account.lower(), "explanation": str(error)} for account in trainers]
            return spec, pay, describe_best_effort(spec, client.deployment.chain_id, result) if spec else ""

    spec, pay, audits = session.run(fetch)
    return JobStatus(
        **escrow,
        rate_per_sample_wei=terms.rate_per_sample,
        min_stake_wei=terms.stake,
        steps=terms.steps,
        certified_steps=head.step,
        certified_state=head.state.hex() or None,
        launch=head.launch,
        roster=list(head.roster),
        expelled=sorted(head.expelled),
        accusations=[f"{each.number} {outcome_of(client.history, each)}" for each in accusations],
        settled_rounds=len(client.history.find(RoundSettled, job_id=number)),
        named_trainers=list(opened.trainers) or None,
        trainers=trainers,
        seats=occupancy.seats,
        seated=list(occupancy.seated),
        waiting=list(occupancy.waiting),
        spec=spec,
        pay=pay,
        audits=audits or None,
    )


@dataclass(frozen=True, kw_only=True)
class CampaignStatus(EscrowStatus):
    """The current state of a data campaign: its reward, deadlines and submissions. Get one from `Campaign.status`.

    Attributes:
        commit_until_at: The Unix time until which the campaign accepts submissions.
        pay_expected_at: The Unix time by which the campaign should pay unless somebody appeals.
        bond_wei: The refundable deposit for a submission.
        submission_fee_wei: The least that an uninvited contributor pays for a submission, besides the deposit.
        submissions: How many submissions have been announced on chain, out of at most `max_submissions`.
        revealed: How many of those have also disclosed their data.
        items_wanted: How many ordinary items the reward pays for.
        items_submitted: The items in the announced submissions, without those that have expired or been withdrawn.
        items_free: For how many further items the reward suffices, from uninvited contributors or new invitations.
        invitations: The invitations that are not revoked.
        policy: What the campaign asks for, or None if no peer provides that.
        coverage: The number of items in each class and wanted group: among the sponsor's examples and, once the
            campaign is scored, among the submitted and the accepted items.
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
    """Read a campaign's state from the chain, and its policy and scores from peers. What no peer has is left out."""
    client = session.reader
    escrow = escrow_fields(client, number)
    terms = client.submissions.terms(number)
    taken = client.submissions.intake(number)

    async def fetch(report: Listener) -> tuple[CampaignPolicy | None, list[Coverage]]:
        async with WalletNode(session).ephemeral(client) as host:
            policy = await try_fetch_policy(client, host, number)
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
        items_submitted=intake_of(client.history, number).live_items,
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
