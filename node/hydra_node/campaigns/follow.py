"""Follow a campaign: keep its review up to date, build a dataset from what it has accepted, and collect its refund."""

import asyncio
from pathlib import Path
from typing import NamedTuple

from hydra_node.campaigns import intake, rounds
from hydra_node.campaigns.exchange import exchange_reviews
from hydra_node.campaigns.reviews import Reviews
from hydra_node.campaigns.snapshots import (
    CampaignFailedError,
    add_payloads,
    describe_left_out,
    read_collection,
    store_preferences,
    store_transcribed,
)
from hydra_node.chain.bindings.events import JobEnded, Revealed, Revoked
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards import RewardTree
from hydra_node.chain.rpc import greeting
from hydra_node.collection import transcribed
from hydra_node.collection.folder import Collection
from hydra_node.collection.index import ItemIndex
from hydra_node.collection.review import marking
from hydra_node.collection.review.screening import Screening
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.selection import count_withdrawn, select_items
from hydra_node.collection.state import Upload
from hydra_node.collection.tables import CollectionTables
from hydra_node.datasets import campaign_manifest, judgments
from hydra_node.datasets.campaign_manifest import MAX_GROUP_NAME, Manifest, Reference, load_reference
from hydra_node.errors import HydraError
from hydra_node.escrow.committee import recovery_for
from hydra_node.escrow.sponsoring import collect_refund, hint_at_resuming, serve_inputs
from hydra_node.events import Busy, Listener, Notice, Topic
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import own_collections
from hydra_node.p2p.host import Host
from hydra_node.protocol.access import require_reader
from hydra_node.protocol.campaigns.documents import download_policy, download_scores, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.job_files import pin_result
from hydra_node.protocol.secrecy import is_secret
from hydra_node.protocol.settlements import explain_missing_result
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage.withdrawals import describe_withdrawn, find_withdrawn, manifest_without
from hydra_node.system import power
from hydra_node.system.terminal import pluralize

_ALL_WITHDRAWN = "all accepted submissions were withdrawn"


class _Received(NamedTuple):
    """What a sponsor's node holds of a campaign after it has fetched the latest submissions.

    Attributes:
        screened: The numbers of the uploads that were there when their texts were checked for hate speech.
        scores: The validators' final result, or None while the campaign is open.
        awaits_peers: Whether validators or a host's page may have news even if the chain has none.
    """

    policy: CampaignPolicy
    items: ItemIndex
    screened: set[int]
    scores: Scores | None
    awaits_peers: bool


async def resume(session: Session, report: Listener, number: int, *, wait: bool = True) -> Cid | None:
    """Start the sponsor's node, and call `follow` to wait for an open campaign's end and get its dataset's CID."""
    async with WalletNode(session).shared(session.signer) as host:
        return await follow(session, host, report, number, wait=wait)


async def follow_collection(session: Session, report: Listener, number: int) -> Cid | None:
    """Wait for the end of a campaign, and of any that take over its collection, and return the dataset's CID."""
    history, collections = session.signer.history, own_collections(session.config.home, session.host_key)
    collection = collections and collections.get(number)
    if not collection:
        return await resume(session, report, number)
    await asyncio.to_thread(history.refresh)
    while not rounds.has_nothing_to_score(collection) and (campaign := rounds.current_campaign(history, collection)):
        dataset = await resume(session, report, campaign)
        if campaign == collection.state.campaigns[-1]:
            return dataset
    return await read_collection(session, report, collection)


async def follow(session: Session, host: Host, report: Listener, number: int, *, wait: bool) -> Cid | None:
    """Serve a campaign's examples to validators, wait for its end, store its dataset, and collect the refund.

    Returns:
        The dataset's CID. Without `wait`, this instead returns None as soon as validators hold the examples, and leaves
        the rest to a background node.
    """
    client = session.signer
    await require_reader(host, client, number)
    with hint_at_resuming(client, number, report), power.stay_awake():
        recovery = await recovery_for(client, host, number, report)
        await recovery.run(lambda: serve_inputs(session, number, report, wait=wait))
        if not wait:
            return None
        dataset = await recovery.run(lambda: build_dataset(client, host, number, session.config, report))
        report(await recovery.run(lambda: asyncio.to_thread(collect_refund, client, number)))
        return dataset


async def snapshot(session: Session, report: Listener, number: int) -> Cid:
    """Store a dataset of the items that an open campaign has accepted so far and its review keeps; return its CID."""
    client = session.signer
    async with WalletNode(session).guest(client) as host:
        return await _build(client, host, number, session.config, report)


async def keep_review_current(client: ChainClient, host: Host, campaign: int, config: Config) -> None:
    """Keep downloading a campaign's new submissions and votes into its sponsor's review, until it ends."""
    history, reviews, seen = client.history, await asyncio.to_thread(Reviews.of, config.home, client), None

    def version() -> object:
        collection = reviews.folder.get(campaign)
        events = [len(history.find(kind, job_id=campaign)) for kind in (Revealed, Revoked)]
        return events, collection and collection.state.entries

    async def update() -> None:
        nonlocal seen
        if (current := await asyncio.to_thread(version)) != seen:
            received = await _receive(client, host, campaign, config, lambda _event: None)  # commands report it again
            seen = None if received.awaits_peers else current

    await intake.repeat_update(update, is_over=lambda: lifecycle.job_state(history, campaign).ended_at)


def review(session: Session, number: int) -> Review:
    """Download, screen and compare what a campaign has received so far, and return its sponsor's `Review` of that.

    Raises:
        HydraError: The wallet is not the campaign's sponsor, or the data is unavailable.
    """
    client = session.signer
    client.history.refresh()
    collection = Reviews.of(session.config.home, client).collection(number)
    is_hosted = session.host_key is not None
    names: dict[str, str] = client.rpc.request(greeting.NAMES) if is_hosted else {}
    campaign = rounds.current_campaign(client.history, collection) if collection else number
    if collection and campaign is None:  # the host has replaced the chain that knew it
        index = rounds.current_index(client.history, collection)
        session.run(lambda report: Screening(index, session.config.moderation, report).run())
        return Review(index, names, is_hosted)
    assert campaign is not None
    if client.escrow.job(campaign).sponsor != client.address:
        raise HydraError(f"only its sponsor can review campaign {number}", remedy=f"see: hydra-node job show {number}")

    async def fetch(report: Listener) -> Review:
        async with WalletNode(session).guest(client) as host:
            policy, index, *_ = await _receive(client, host, campaign, session.config, report)
            try:
                await asyncio.to_thread(marking.mark_contradictions, host.ipfs, policy, index, report)
            except HydraError as error:  # the marks only advise
                report(Notice(f"WARNING: the submissions were not compared with each other: {error}", job=number))
        return Review(index, names, is_hosted, StoreClient(host.store))

    return session.run(fetch)


async def build_dataset(client: ChainClient, host: Host, campaign: int, config: Config, report: Listener) -> Cid:
    """Wait for a campaign's end, store a dataset of its examples and kept items, and return the CID.

    Raises:
        CampaignFailedError: Nothing was accepted, or the review keeps nothing.
        ResultUnavailableError: No peer provided the scores or a submission. Calling again resumes the download.
        HydraError: The model that finds hate speech is unavailable.
    """
    report(Busy(f"waiting for campaign {campaign} to close and to be scored"))
    await lifecycle.wait_for(client, campaign, lambda job: job.ended_at, "its end")
    return await _build(client, host, campaign, config, report)


async def keep_data(client: ChainClient, host: Host, campaign: int, config: Config, report: Listener) -> None:
    """Secure an ended campaign's data and scores: in its collection on a host, and otherwise as with `build_dataset`.

    On a host, a dataset would only be a second copy, which is made when somebody asks for it.
    """
    if own_collections(config.home, client.rpc.host_key):
        await _receive(client, host, campaign, config, report)
    else:
        await build_dataset(client, host, campaign, config, report)


async def _build(client: ChainClient, host: Host, campaign: int, config: Config, report: Listener) -> Cid:
    """Bring a campaign's review up to date, store the dataset that it leaves, and report what was left out."""
    await asyncio.to_thread(client.history.refresh)
    policy, index, screened, scores, _ = await _receive(client, host, campaign, config, report)
    collection, history = index.collection, client.history
    _require_unsealed(client, campaign, policy)

    def is_wanted(upload: Upload) -> bool:
        # A chain that is reorganized or restored forgets submissions, which nobody could then withdraw.
        is_known = not collection.terms.is_bought or history.latest(Revealed, submission_id=upload.id_in(campaign))
        return upload.number in screened and bool(is_known)

    empty = await asyncio.to_thread(_empty_manifest, host, policy, scores, collection)
    manifest, left_out = await asyncio.to_thread(select_items, index, empty, is_wanted)
    if transcribed.needs_own_dataset(collection):
        return await store_transcribed(host, collection, manifest, left_out, home=config.home, report=report)
    withdrawn, submissions = await asyncio.to_thread(count_withdrawn, collection.state)
    if withdrawn:
        report(describe_withdrawn(withdrawn, submissions))
    if not manifest.entries and not left_out:
        raise _failure(client, campaign, _ALL_WITHDRAWN if withdrawn else "nothing was accepted")
    reasons = describe_left_out(left_out)
    remedy = f"to see or restore them, run: {client.command(f'campaign review {campaign}')}"
    if client.sender is not None and client.address != lifecycle.opening_event(history, campaign).sponsor:
        remedy = "only the campaign's sponsor can restore them"
    if not manifest.entries:
        raise CampaignFailedError(f"all items of campaign {campaign} are left out ({reasons})", remedy=remedy)
    manifest = await asyncio.to_thread(_without_withdrawn, client, host, campaign, manifest, report, home=config.home)
    if collection.terms.has_judgments:
        _report_undecided(client, campaign, manifest, 0, report)
        return await asyncio.to_thread(store_preferences, host, index, manifest, left_out, report)
    manifest = await asyncio.to_thread(add_payloads, host, collection, manifest, report)
    if left_out:
        text = f"left out {pluralize(left_out.total(), 'item')} ({reasons}); {remedy}"
        report(Notice(text, job=campaign))
    marked = await asyncio.to_thread(marking.count_undecided, collection)
    _report_undecided(client, campaign, manifest, marked, report)

    cid = await asyncio.to_thread(campaign_manifest.save, host.ipfs, manifest)
    text = f"dataset {cid}: {pluralize(len(manifest), 'item')}" + (" and the reference" if manifest.reference else "")
    if not lifecycle.job_state(client.history, campaign).ended_at:
        text += (
            f"; campaign {campaign} is still open, so these are only the items that are checked and accepted so far, "
            f"and neither dropped nor withdrawn; to wait for all, first run: {client.command(f'job wait {campaign}')}"
        )
    report(Notice(text, Topic.DATASET_BUILT, job=campaign, details={"cid": str(cid), "items": len(manifest)}))
    return cid


def _is_sealed(client: ChainClient, campaign: int, policy: CampaignPolicy) -> bool:
    return judgments.are_sealed(policy.columns) and is_secret(client.history, campaign)


def _require_unsealed(client: ChainClient, campaign: int, policy: CampaignPolicy) -> None:
    if _is_sealed(client, campaign, policy):
        remedy = f"to wait for its end, run: {client.command(f'job wait {campaign}')}"
        raise CampaignFailedError(f"campaign {campaign} has no dataset until it has closed", remedy=remedy)


def _report_undecided(client: ChainClient, campaign: int, manifest: Manifest, marked: int, report: Listener) -> None:
    """Say what a dataset has that awaits the sponsor's decision: flagged items, and so many `marked` submissions."""
    advice = f"to decide, run: {client.command(f'campaign review {campaign}')}"
    if flagged := sum(entry.flagged for entry in manifest.entries):
        report(Notice(f"kept {pluralize(flagged, 'item')} flagged as hate speech or a threat; {advice}", job=campaign))
    if marked:
        text = f"kept {pluralize(marked, 'submission')} that the review marks as contradicting; {advice}"
        report(Notice(text, job=campaign))


async def _receive(client: ChainClient, host: Host, campaign: int, config: Config, report: Listener) -> _Received:
    """Store all that `campaign` has accepted so far, with its checks and votes, and run the advisory checks on that.

    It goes by the client's last poll of the chain.

    Raises:
        CampaignFailedError: The campaign ended without a result, and this machine has no collection of it.
        ResultUnavailableError: The campaign has ended, and no peer provided the result or a submission. Calling again
            resumes the download.
        HydraError: The moderation model is unavailable. The data is stored nonetheless.
    """
    report(Busy(f"fetching the data of campaign {campaign}"))
    await require_reader(host, client, campaign)
    has_ended = lifecycle.job_state(client.history, campaign).ended_at
    result = final_result(client.history, campaign) if has_ended else None
    reviews = await asyncio.to_thread(Reviews.of, config.home, client)
    if has_ended and result is None and not reviews.collection(campaign):
        raise _failure(client, campaign, lifecycle.end_reason(client.history, campaign))
    source = policy_source(client.history, campaign)
    policy = await asyncio.to_thread(download_policy, host.ipfs, *source, timeout=None)
    opening = (reviews.folder, client, host.ipfs, campaign, policy)
    collection = await asyncio.to_thread(rounds.open_collection, *opening, is_bought=not reviews.is_own_host)
    await asyncio.to_thread(intake.take_submissions, collection, client.history, reviews.earlier)
    await intake.receive_checks(client, host, campaign, collection)

    index, scores = rounds.current_index(client.history, collection), None
    with explain_missing_result(client.history, campaign, f"the data of campaign {campaign}"):
        if result:
            scores = await asyncio.to_thread(_store_result, host, campaign, result)
            await asyncio.to_thread(intake.take_scores, collection, campaign, scores)
        if _is_sealed(client, campaign, policy):
            report(Notice("the judgments stay secret until the campaign closes, so nobody can copy them", job=campaign))
            is_whole = False
        else:
            is_whole = await intake.store_payloads(host, index, campaign, report, is_final=result is not None)

    member = host.node.admission.own_entry if host.node.admission else None
    is_sponsor = member is not None and member.account == lifecycle.opening_event(client.history, campaign).sponsor
    asks_page = is_sponsor and not reviews.is_own_host
    if asks_page and not await exchange_reviews(host, collection, campaign):
        text = "WARNING: the host's page does not answer, so it may lack your decisions, and you its people's votes"
        report(Notice(text, job=campaign))

    screened = {each.upload.number for each in await asyncio.to_thread(index.listed)}
    await Screening(index, config.moderation, report).run()
    if result and not reviews.is_own_host:  # a host's page keeps the tables of its own collections
        await asyncio.to_thread(_finish_bought, index)
    return _Received(policy, index, screened, scores, asks_page or not is_whole or bool(collection.state.unchecked))


def _finish_bought(index: ItemIndex) -> None:
    index.collection.close()
    index.collection.erase_withdrawn()  # which also mends the record, and finishes what a crash has interrupted
    CollectionTables(index.collection, index.ended).write()


def _store_result(host: Host, campaign: int, result: Result) -> Scores:
    """Fetch, verify and pin a campaign's final scores. Blocking."""
    evidence = Cid.parse(result.evidence_cid)
    document = host.ipfs.get_node(evidence)
    RewardTree.from_document(campaign, document, result.root)
    scores = download_scores(host.ipfs, result.evidence_cid, timeout=None)
    pin_result(host.ipfs, evidence, "")
    return scores


def _without_withdrawn(
    client: ChainClient, host: Host, campaign: int, manifest: Manifest, report: Listener, *, home: Path
) -> Manifest:
    """Omit the sponsor's examples that are withdrawn from an earlier campaign, and what was withdrawn just now."""
    withdrawn = find_withdrawn(client, manifest.lineage, report, own_collections(home, client.rpc.host_key))
    remaining = manifest_without(host.ipfs, manifest, withdrawn)
    if not remaining.entries:
        raise _failure(client, campaign, _ALL_WITHDRAWN)
    return remaining


def _failure(client: ChainClient, campaign: int, reason: str) -> CampaignFailedError:
    ended = client.history.latest(JobEnded, job_id=campaign)
    if ended is None:
        remedy = "try again later: an item counts once it has been checked, usually a minute after it has come"
        return CampaignFailedError(f"campaign {campaign} has no dataset yet: {reason} so far", remedy=remedy)
    refunded = client.currency.format(ended.refund)
    return CampaignFailedError(
        f"campaign {campaign} has no dataset: {reason}" + client.about_money(f"; {refunded} was refunded"),
        remedy=client.about_money(f"unless your node has collected the refund, run: {client.command('claim')}"),
    )


def _empty_manifest(host: Host, policy: CampaignPolicy, scores: Scores | None, collection: Collection) -> Manifest:
    """Return the manifest of a campaign's dataset with its columns, terms and examples, but without any submission."""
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
        languages=policy.languages,
        network=collection.terms.network,
        rule=scores.rule if scores else "",
        entries=(),
        groups=scores.groups if scores else (),
        prompted=policy.prompts.columns if policy.prompts else (),
        wanted=tuple(f"{want} +{want.extra_percent}%"[:MAX_GROUP_NAME] for want in policy.wants),
    )
