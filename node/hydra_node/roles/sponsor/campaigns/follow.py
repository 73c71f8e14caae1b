"""Follow an open campaign to its end, build a dataset from what it accepted, and collect its refund."""

import asyncio

from hydra_node.chain.bindings.events import JobEnded, Revealed
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards import RewardTree
from hydra_node.datasets import campaign_manifest
from hydra_node.datasets.campaign_manifest import MAX_GROUP_NAME, Manifest, Reference, load_entry, load_reference
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note, Notice, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.access import require_reader
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.job import pin_result
from hydra_node.protocol.settlements import fetching_result
from hydra_node.roles.participant.datasets import manifest_entry
from hydra_node.roles.participant.documents import fetch_policy
from hydra_node.roles.participant.escrow import recovery_for
from hydra_node.roles.participant.withdrawals import find_withdrawn, manifest_without, network_name
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewStore
from hydra_node.roles.sponsor.campaigns.review.screening import Screening
from hydra_node.roles.sponsor.campaigns.review.submissions import Review, apply_review, describe_doubts
from hydra_node.roles.sponsor.escrow import collect_refund, resumable, serve_inputs
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize


class CampaignFailedError(HydraError):
    """A campaign ended without an accepted dataset."""


async def resume(session: Session, report: Listener, number: int, *, wait: bool = True) -> Cid | None:
    """Start the sponsor's node and `follow` a campaign that is already open."""
    async with WalletNode(session).shared(session.signer) as host:
        return await follow(session, host, report, number, wait=wait)


async def follow(session: Session, host: Host, report: Listener, number: int, *, wait: bool) -> Cid | None:
    """Serve a campaign's reference set until it has ended. Then store its dataset, and return the CID.

    Without `wait`, return None once validators hold the reference set, and leave the rest to a background node.
    """
    client = session.signer
    await require_reader(host, client, number)
    with resumable(client, number, report):
        recovery = await recovery_for(client, host, number, report)
        await recovery.run(lambda: serve_inputs(session, number, report, wait=wait))
        if not wait:
            return None
        dataset = await recovery.run(lambda: build_dataset(client, host, number, session.config, report))
        report(await recovery.run(lambda: asyncio.to_thread(collect_refund, client, number)))
        return dataset


def review(session: Session, number: int) -> Review:
    """Fetch and check the data of an ended campaign for its sponsor. See `Campaign.review`."""
    client = session.signer
    job = client.escrow.job(number)
    if job.sponsor != client.address:
        raise HydraError(f"only its sponsor can review campaign {number}", expected=f"the wallet of {job.sponsor}")
    if not job.ended_at:
        command = client.command(f"job wait {number}")
        raise HydraError(f"campaign {number} has not ended yet", remedy=f"wait for it: {command}")

    async def fetch(report: Listener) -> Review:
        async with WalletNode(session).guest(client) as host:
            delivery, ledger = await _receive(client, host, number, session.config, report)
        return Review(delivery, ledger)

    return session.run(fetch)


async def build_dataset(client: ChainClient, host: Host, campaign: int, config: Config, report: Listener) -> Cid:
    """Store the reference and those items of `campaign` that its review keeps as a dataset, and return the CID.

    Raises the errors of `_receive`, and CampaignFailedError if the review keeps nothing.
    """
    delivery, ledger = await _receive(client, host, campaign, config, report)
    manifest, left_out = await asyncio.to_thread(apply_review, delivery, ledger)
    reasons = ", ".join(f"{count:,} {reason}" for reason, count in left_out.most_common())
    remedy = f"to see or restore them, run: {client.command(f'campaign review {campaign}')}"
    if client.sender is not None and client.address != delivery.sponsor:
        remedy = "only the campaign's sponsor can restore them"
    if not manifest.entries:
        raise CampaignFailedError(f"all items of campaign {campaign} are left out ({reasons})", remedy=remedy)
    if left_out:
        text = f"left out {pluralize(left_out.total(), 'item')} ({reasons}); {remedy}"
        report(Notice(text, job=campaign))
    if flagged := sum(entry.flagged for entry in manifest.entries):
        command = client.command(f"campaign review {campaign}")
        text = f"kept {pluralize(flagged, 'item')} flagged as hate speech or a threat; to decide, run: {command}"
        report(Notice(text, job=campaign))
    doubts = await asyncio.to_thread(describe_doubts, delivery, ledger)
    if doubts and client.sender is not None and client.address == delivery.sponsor:
        report(Note(f"{doubts}; to decide, run: {client.command(f'campaign review {campaign}')}"))

    cid = await asyncio.to_thread(campaign_manifest.save, host.ipfs, manifest)
    await asyncio.to_thread(host.store.mark_public, cid)
    text = f"dataset {cid}: {pluralize(len(manifest), 'item')} and the reference"
    report(Notice(text, Topic.DATASET_BUILT, job=campaign, details={"cid": str(cid), "items": len(manifest)}))
    return cid


async def _receive(
    client: ChainClient, host: Host, campaign: int, config: Config, report: Listener
) -> tuple[Delivery, ReviewStore]:
    """Wait until `campaign` is scored, store all that it accepted, and run the advisory checks on that.

    Raises:
        CampaignFailedError: The campaign ended without a result, or nothing was accepted.
        ResultUnavailableError: No peer provided the result or a submission. Calling again resumes the download.
        HydraError: The moderation model is unavailable. The data is stored nonetheless.
    """
    await lifecycle.wait_for(client, campaign, lambda job: job.ended_at, "its end")
    result = final_result(client.history, campaign)
    if result is None:
        raise _failure(client, campaign, lifecycle.end_reason(client.history, campaign))
    with fetching_result(client.history, campaign, f"the data of campaign {campaign}"):
        accepted = await _store_accepted(client, host, campaign, result, report)
    sponsor = lifecycle.job_state(client.history, campaign).sponsor
    delivery = Delivery(campaign, sponsor, str(host.directory), str(accepted), result.evidence_cid)
    ledger = await asyncio.to_thread(ReviewStore.of, config.home, client)
    await asyncio.to_thread(ledger.add_delivery, delivery)
    await Screening(delivery, ledger, config.moderation, report).run()
    return delivery, ledger


async def _store_accepted(client: ChainClient, host: Host, campaign: int, result: Result, report: Listener) -> Cid:
    """Pin the manifest of all accepted items, so that they can be restored after validators have deleted them."""
    evidence = Cid.parse(result.evidence_cid)
    document = await asyncio.to_thread(host.ipfs.get_node, evidence)
    await asyncio.to_thread(RewardTree.from_document, campaign, document, result.root)
    scores = await asyncio.to_thread(download_scores, host.ipfs, result.evidence_cid, timeout=None)
    await asyncio.to_thread(pin_result, host.ipfs, evidence, "")
    policy = await fetch_policy(client, host, campaign)
    manifest = await asyncio.to_thread(_manifest, client, host, campaign, policy, scores)
    manifest = await asyncio.to_thread(_without_withdrawn, client, host, campaign, manifest, report)
    # Loading fetches every payload, so this node can provide the entire dataset.
    for entry in manifest.entries:
        await asyncio.to_thread(load_entry, host.ipfs, manifest.columns, entry)
    return await asyncio.to_thread(campaign_manifest.save, host.ipfs, manifest)


def _without_withdrawn(
    client: ChainClient, host: Host, campaign: int, manifest: Manifest, report: Listener
) -> Manifest:
    """Omit withdrawn submissions before anything is fetched, since their data may be gone."""
    remaining = manifest_without(host.ipfs, manifest, find_withdrawn(client, manifest.lineage, report))
    if not remaining.entries:
        raise _failure(client, campaign, "all accepted submissions were withdrawn")
    return remaining


def _failure(client: ChainClient, campaign: int, reason: str) -> CampaignFailedError:
    refunded = client.currency.format(client.history.find(JobEnded, job_id=campaign)[0].refund)
    return CampaignFailedError(
        f"campaign {campaign} has no dataset: {reason}; {refunded} was refunded",
        remedy=f"unless your node has collected the refund, run: {client.command('claim')}",
    )


def _manifest(client: ChainClient, host: Host, campaign: int, policy: CampaignPolicy, scores: Scores) -> Manifest:
    revealed = {event.submission_id: event for event in client.history.find(Revealed, job_id=campaign)}
    entries = tuple(
        manifest_entry(submission, revealed[submission.id]) for submission in scores.submissions if submission.accepted
    )
    if not entries:
        raise _failure(client, campaign, "nothing was accepted")
    reference = None
    if policy.reference:
        payload = Cid.parse(policy.reference)
        count = len(load_reference(host.ipfs, policy.columns, payload))
        reference = Reference(payload, count, policy.reference_lineage)
    return Manifest(
        reference=reference,
        columns=policy.columns,
        license=policy.license,
        consent=policy.consent,
        network=network_name(client),
        rule=scores.rule,
        entries=entries,
        groups=scores.groups,
        prompted=policy.prompts.columns if policy.prompts else (),
        wanted=tuple(f"{want} +{want.extra_percent}%"[:MAX_GROUP_NAME] for want in policy.wants),
    )
