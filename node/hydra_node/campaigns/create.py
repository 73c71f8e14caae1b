"""Open a data campaign: read the sponsor's examples and prompts, choose the terms, and escrow the reward.

`open_campaign` tells the whole story.
"""

import asyncio
import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hydra_node.campaigns import data_sources, free_speech, reference, rounds
from hydra_node.campaigns.follow import follow, resume
from hydra_node.campaigns.prompts import SPEECH_VIEW, count_recordings, open_prompts
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.ceilings import Ceilings, JobTooLargeError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.greeting import HostResources
from hydra_node.collection.folder import Collection, Collections
from hydra_node.datasets import items
from hydra_node.datasets.audio import SAMPLE_RATE
from hydra_node.datasets.items import Item
from hydra_node.datasets.lineage import GROUP_ONLY, Lineage, describe_license
from hydra_node.errors import InvalidOptionError
from hydra_node.escrow.availability import NO_TRAINERS, warn_if_unserved
from hydra_node.escrow.idempotency import request_key, resume_opening
from hydra_node.events import Busy, Listener, Notice, Topic
from hydra_node.funds.account import positive_amount, require_tokens
from hydra_node.ipfs.blocks import Blocks
from hydra_node.networks.membership import fetch_host_resources
from hydra_node.networks.own_host import own_collections
from hydra_node.protocol.access import describe_readers, has_private_reference
from hydra_node.protocol.campaigns import wording
from hydra_node.protocol.campaigns.capacity import Capacity, plan_capacity
from hydra_node.protocol.campaigns.coverage import count_reference
from hydra_node.protocol.campaigns.policy import (
    FEE_ITEMS,
    MIN_ITEMS,
    TABLE_FEE_ITEMS,
    CampaignPolicy,
    InvalidPolicyError,
    PinnedModel,
)
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.schedule import format_wait, settling_seconds
from hydra_node.protocol.campaigns.table_conversion import infer_columns, nonblank_items
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from hydra_node.protocol.scoring_models.catalog import require_trusted
from hydra_node.protocol.terms import (
    STRANGER_FEE_DIVISOR,
    Offer,
    check_campaign,
    default_bond,
    default_fee,
    default_window,
    finality_seconds,
    spare_seconds,
)
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage import datasets
from hydra_node.system.memory import USABLE_SHARE
from hydra_node.system.options import require_type

MIN_DEFAULT_ITEMS = 100
DEFAULT_SECONDS = 3600
PUBLIC_LICENSE = "CC0-1.0"
"""The license of a campaign that names none, on a network without a host, where anybody can read what is submitted."""
COPIES = 4
"""How many copies of each submitted item are assumed when estimating a campaign's disk use on a network's host.

The host's web page, its validator and the sponsor each store the item, and the features that are computed for scoring
it count as a fourth copy.
"""
_ITEMS_PER_CREDIT = 4
_AUDIO_BYTES_PER_SECOND = 2 * SAMPLE_RATE


class CampaignInputs(NamedTuple):
    """What a sponsor brings to a campaign.

    Attributes:
        policy: Its description, still without what `plan_campaign` decides.
        wanted: The number of items to pay for.
        item_bytes: The expected size of an item.
    """

    policy: CampaignPolicy
    examples: Sequence[Item]
    prompts: Prompts | None
    wanted: int
    item_bytes: float


class PlannedCampaign(NamedTuple):
    """A campaign that is ready to be opened, with the name and the files of each of its scoring `models`, by role."""

    policy: CampaignPolicy
    offer: Offer
    terms: CampaignTerms
    inputs: CampaignInputs
    models: Mapping[str, tuple[str, Mapping[str, Path]]]
    has_own_title: bool

    def publish(self, ipfs: Blocks) -> CampaignPolicy:
        """Add the campaign's models, prompts and examples to IPFS, and return the policy that names them. Blocking."""
        pinned = {role: add_model(ipfs, *model) for role, model in self.models.items()}
        posted = self.inputs.prompts.publish(ipfs) if self.inputs.prompts else None
        packed = str(ipfs.add(items.pack(self.inputs.examples))) if self.inputs.examples else ""
        return self.policy.replace(reference=packed, prompts=posted, models=pinned)


def open_campaign(session: Session, request: CampaignRequest, *, wait: bool) -> int:
    """Open a data campaign on chain, once the sponsor has agreed to its terms, and return its ID.

    If an equal request has opened a campaign before, that one is resumed, and nothing more is paid.

    Args:
        session: The sponsor's wallet, chain connection and event callbacks.
        request: What to collect, and the reward.
        wait: Whether to stay until the campaign has ended and its dataset is built. Otherwise this returns once
            validators hold the sponsor's examples, and a background node does the rest.
    """
    require_type("request", request, CampaignRequest)

    # 1. Read the reference set and the prompts, and find mistakes in the request before a password is asked for.
    session.report(Busy("reading the examples and prompts"))
    source, identity = data_sources.resolve_with_identity(session, request.reference)
    view, examples, lineage = _read_reference(session, request, source)
    prompts = None
    prompt_source = data_sources.resolve(session, request.prompts)
    if request.prompts:
        prompts = open_prompts(session, prompt_source, request.columns, view, examples, details=request.details)
        view = prompts.view
    default_title = wording.READING_TITLE if request.hours else wording.OTHER_TITLE
    if view.has_free_speech:
        _require_own_host(session, "answers that are spoken freely")
        default_title = wording.FREE_SPEECH_TITLES[view.columns[0].kind]
        session.note("the answers are trained on once confirmed people have written them down on their phones")
    policy = first_policy(session, request, view, lineage, default_title)
    wanted, item_bytes = _estimate_items(session, request, prompts, examples)
    wants = parse_wants(request.wants, view)

    # 2. If an equal request has opened a campaign, follow that one.
    client = session.signer
    paths = ("reference", "prompts", "encoder", "language_model")
    chosen = {"details": False, "license_name": "" if policy.license == _default_license(session) else policy.license}
    key = request_key(request, client.currency, *paths, reference=identity, prompts=prompt_source, **chosen)
    resumed = resume_opening(session, key)
    if resumed:
        session.run(partial(resume, session, number=resumed, wait=wait))
        return resumed

    # 3. Choose the checks, the limits and the price, and ask the sponsor.
    inputs = CampaignInputs(policy.replace(wants=wants), examples, prompts, wanted, item_bytes)
    planned = plan_campaign(session, request, inputs, session.note)
    _note_reference(session, planned.policy, examples, has_prompts=bool(request.prompts))
    confirm(session, planned)

    # 4. Publish the inputs, escrow the reward, and follow the campaign.
    return open_and_follow(session, partial(publish_planned, session, planned, key), wait=wait)


def publish_planned(session: Session, planned: PlannedCampaign, key: str, ipfs: Blocks, report: Listener) -> int:
    """Publish a planned campaign, escrow its reward under an idempotency `key`, and return its ID. Blocking."""
    number = escrow_reward(session.signer, ipfs, _titled(session, planned, ipfs), planned.offer, planned.terms, key=key)
    details = {"campaign": number, "reward_wei": planned.offer.reward, "resumed": False}
    report(Notice(f"campaign {number} is open", Topic.CAMPAIGN_CREATED, job=number, details=details))
    return number


def _titled(session: Session, planned: PlannedCampaign, ipfs: Blocks) -> CampaignPolicy:
    """Publish a campaign's inputs, and return its policy. A default title gets the ID that the campaign will have."""
    policy = planned.publish(ipfs)
    if planned.has_own_title:
        return policy
    return policy.replace(title=wording.numbered(policy.title, session.signer.escrow.job_count() + 1))


def open_for_archive(session: Session, request: CampaignRequest) -> Collection:
    """Return a new collection for a request's `archive`, still without it, or the one that an equal request has made.

    Nobody uploads to it, and the host credits its texts. So its campaign only gives it a number, and is closed at once.
    """
    collections = _require_own_host(session, "an archive")
    source, identity = data_sources.resolve_with_identity(session, request.reference)
    view, examples, lineage = _read_reference(session, request, source)
    if view.modality != "audio":
        raise InvalidOptionError("--reference has no recordings, so it does not go with --archive", remedy="remove it")
    client = session.signer
    key = request_key(request, client.currency, "reference", "archive", reference=identity)
    resumed = resume_opening(session, key)
    policy = first_policy(session, request, view, lineage, wording.ARCHIVE_TITLE)
    inputs = CampaignInputs(policy, examples, None, MIN_DEFAULT_ITEMS, _AUDIO_BYTES_PER_SECOND)
    planned = plan_campaign(session, replace(request, encoder="none"), inputs, note=lambda _about_uploads: None)
    if not resumed:
        session.confirm(f"Let every confirmed person on your page hear the recordings of '{policy.title}'?")

    def open_and_close(ipfs: Blocks) -> Collection:
        published = _titled(session, planned, ipfs)
        number = resumed or escrow_reward(client, ipfs, published, planned.offer, planned.terms, key=key)
        client.history.refresh()
        collection = rounds.open_collection(collections, client, ipfs, number, published)
        collection.close()
        if not rounds.has_closed(client.history, number):
            client.settlements.cancel(number)
        return collection

    session.report(Busy("opening the collection"))
    collection = datasets.run_with_peers(session, open_and_close, client)
    if not resumed:
        number, details = collection.number, {"campaign": collection.number, "reward_wei": 0, "resumed": False}
        session.report(
            Notice(f"the archive is collection {number}", Topic.CAMPAIGN_CREATED, job=number, details=details)
        )
    return collection


def _require_own_host(session: Session, subject: str) -> Collections:
    collections = own_collections(session.config.home, session.host_key)
    if collections is None:
        what = f"only the people on your own host's page can write down {subject}"
        raise InvalidOptionError(what, remedy="run this on the network's host, or start one: hydra-node host start")
    return collections


def _default_license(session: Session) -> str:
    return GROUP_ONLY if session.host_key else PUBLIC_LICENSE


def first_policy(
    session: Session, request: CampaignRequest, view: RowView, lineage: Lineage, default_title: str
) -> CampaignPolicy:
    """Return a campaign's policy as far as its request decides it."""
    return CampaignPolicy.from_fields(
        title=request.title or default_title,
        instructions=request.instructions,
        columns=view.columns,
        reference_lineage=lineage,
        price_wei=1,  # decided by `plan_campaign`, with the other terms that need the chain
        license=request.license_name or _default_license(session),
        consent=request.consent,
        max_items=request.max_items or items.MAX_ITEMS,
    )


def plan_campaign(
    session: Session, request: CampaignRequest, inputs: CampaignInputs, note: Callable[[str], None]
) -> PlannedCampaign:
    """Choose a campaign's scoring models, limits and price, and tell `note` what stays unchecked."""
    client, view, examples, wanted = session.signer, inputs.policy.view, inputs.examples, inputs.wanted
    session.report(Busy("fetching the models that check contributions"))
    languages, models = reference.plan_checks(note, view, examples, request)
    require_trusted(reference.read_located(models))  # or validators would decline, and the opening fee would be lost
    sizes = {role: sum(path.stat().st_size for path in paths.values()) for role, (_, paths) in models.items()}
    empty = Capacity(view, len(examples), request.max_submissions or 0, request.max_items or 0, sizes)
    if session.host_key:
        capacity = plan_for_host(fetch_host_resources(session), request, empty, wanted, inputs.item_bytes)
    else:
        capacity = plan_capacity(empty, wanted, request.window, client.ceilings)
    is_invited_only = needs_invitations(request, empty, len(inputs.prompts or ()), examples)
    offer, terms = quote_campaign(client, request, capacity, wanted, is_invited_only=is_invited_only)
    decided = {
        "max_items": terms.max_items,
        "usual_item_bytes": capacity.usual_item_bytes,
        "price_wei": terms.price,
        "languages": languages,
        "reference_counts": () if view.has_judgments else count_reference(view, inputs.policy.wants, examples),
    }
    policy = CampaignPolicy.from_fields(**inputs.policy.to_dict() | decided)
    return PlannedCampaign(policy, offer, terms, inputs, models, has_own_title=bool(request.title))


def open_and_follow(session: Session, publish: Callable[[Blocks, Listener], int], *, wait: bool) -> int:
    """Start the sponsor's node, let `publish` open a campaign with it, and `follow` that one. Return its ID."""

    async def work(report: Listener) -> int:
        async with WalletNode(session).shared(session.signer) as host:
            number = await asyncio.to_thread(publish, host.ipfs, report)
            await follow(session, host, report, number, wait=wait)
        return number

    session.report(Busy("waiting for the campaign to be opened"))
    return session.run(work)


def _estimate_items(
    session: Session, request: CampaignRequest, prompts: Prompts | None, examples: Sequence[Item]
) -> tuple[int, float]:
    """Return how many items a campaign should pay for, and the expected size of an item in bytes."""
    wanted = max(len(prompts or examples), MIN_DEFAULT_ITEMS)
    if prompts and request.hours:
        wanted = count_recordings(prompts, request.hours, session.note)
        item_bytes = 3600 * request.hours * _AUDIO_BYTES_PER_SECOND / wanted
        item_bytes += sum(map(len, prompts.posted)) / len(prompts) * prompts.view.has_free_speech
    else:
        item_bytes = sum(map(len, examples)) / len(examples)
    return request.items or wanted, item_bytes


def plan_for_host(
    host: HostResources, request: CampaignRequest, empty: Capacity, wanted: int, item_bytes: float
) -> Capacity:
    """Choose a campaign's limits on items and submissions so that the host of a hosted network can hold the campaign.

    The host's memory must suffice for scoring, and its free disk space must cover each of two amounts. One is the most
    items that the campaign admits, or else the host's validator would decline it. The other is `COPIES` copies of the
    `wanted` items, which is what will really be stored. The first amount is only checked and never written, so the two
    are not added.

    Args:
        host: The disk space and memory that the host can spare.
        request: What the sponsor asks for.
        empty: The campaign's columns, examples and models, with only the limits that the sponsor has set.
        wanted: The number of items to pay for.
        item_bytes: The expected size of an item.

    Raises:
        JobTooLargeError: The host cannot hold the campaign. The remedy says how many items or hours fit.
    """
    # The margin leaves room for the chain, and for whatever is written before the validator looks.
    ceilings = Ceilings(host.memory, USABLE_SHARE * host.disk)
    empty = replace(empty, usual_item_bytes=min(math.ceil(item_bytes), empty.view.item_bytes))

    def shortage(count: int) -> str:
        capacity = plan_capacity(empty, count, request.window, ceilings)
        disk = max(capacity.disk_bytes, COPIES * count * item_bytes)
        for name, needed, limit in (("disk", disk, ceilings.disk), ("memory", capacity.memory_bytes, ceilings.memory)):
            if needed > limit:
                return f"{needed / 1e9:,.1f} GB of the host's {name}, which can spare {limit / 1e9:,.1f} GB"
        return ""

    if not shortage(wanted):
        return plan_capacity(empty, wanted, request.window, ceilings)
    # The free space changes all the time, so the largest amount that fits now would be refused a moment later.
    fitting = bisect_left(range(1, wanted), True, key=lambda count: bool(shortage(count))) * 9 // 10
    smaller = f"--items {fitting}"
    if request.hours and request.items is None:
        smaller = f"--hours {float(f'{request.hours * fitting / wanted:.2g}'):g}"
    remedy = f"pass {smaller}, or make room on the host" if fitting >= MIN_ITEMS else "make room on the host"
    raise JobTooLargeError(f"the campaign needs {shortage(wanted)}", remedy=remedy)


def _read_reference(session: Session, request: CampaignRequest, source: str) -> tuple[RowView, Sequence[Item], Lineage]:
    """Return the columns, the items and the lineage of the sponsor's examples. Without any, assume speech."""
    if not request.reference:
        return free_speech.QUESTIONS if request.questions else SPEECH_VIEW, (), Lineage()
    with datasets.open_source(session, source, request.columns) as table:
        if table.has_pairs:
            remedy = "to have people judge them, pass the file as --pairs instead"
            raise InvalidOptionError(f"{table.name} has pairs of answers, which cannot be examples", remedy=remedy)
        answered = free_speech.read_examples(table, has_questions=request.questions) if request.prompts else None
        if request.questions and not (answered and answered[0] == free_speech.QUESTIONS):
            remedy = "call that column question, or pass --hours instead of --reference"
            raise InvalidOptionError(
                f"{table.name} has no recordings with the questions that they answer", remedy=remedy
            )
        if answered is None:
            sizes = {"text_bytes": request.text_bytes, "image_size": request.image_size}
            inferred = RowView(infer_columns(table, wants=request.wants, **sizes))
            answered = inferred, nonblank_items(table, inferred)
        view, located = answered
        places, examples = zip(*located, strict=True)
        return view, examples, table.lineage_of(places)


def add_model(ipfs: Blocks, name: str, files: Mapping[str, Path]) -> PinnedModel:
    """Add the `files` of a pretrained model to IPFS, and return the entry by which a campaign's policy names them.

    Validators use such models to score submissions. Blocking.
    """
    cids = {file: str(ipfs.add(path.resolve())) for file, path in files.items()}
    return PinnedModel(name=name, files=cids, size=sum(path.stat().st_size for path in files.values()))


def escrow_reward(
    client: ChainClient,
    ipfs: Blocks,
    policy: CampaignPolicy,
    offer: Offer,
    terms: CampaignTerms,
    *,
    key: str | None,
) -> int:
    """Publish a campaign's policy, lock its reward in the escrow contract, and return the new campaign's ID. Blocking.

    The same idempotency `key` returns the same campaign.

    Raises:
        InvalidTermsError: The terms are inconsistent or underfunded. No funds have moved.
    """
    check_campaign(client, offer, terms)
    policy_cid = ipfs.add(policy.canonical_bytes())
    return actions.open_job(client, offer.job_terms(policy.digest(), str(policy_cid)), terms, key)


def quote_campaign(
    client: ChainClient, request: CampaignRequest, capacity: Capacity, wanted: int, *, is_invited_only: bool
) -> tuple[Offer, CampaignTerms]:
    """Work out a campaign's reward, fees, deadlines and price per item, with defaults for what the request leaves open.

    No funds are moved.

    Args:
        client: The sponsor's connection to the chain.
        request: What the sponsor asks for.
        capacity: The limits on items and submissions, from `plan_capacity`.
        wanted: The number of items to pay for.
        is_invited_only: Whether uninvited contributors are refused.

    Returns:
        The terms that every job has, and those that are particular to a campaign.

    Raises:
        HydraError: The wallet cannot pay, or the contracts or the validators would refuse the terms.
    """
    parse = client.currency.parse
    if request.reward == "" and client.rpc.host_key is None:
        raise InvalidOptionError("--reward is missing", remedy=f"pass the tokens that you pay for {wanted:,} items")
    default_reward = max(wanted, MIN_DEFAULT_ITEMS) * client.currency.unit // _ITEMS_PER_CREDIT
    reward = default_reward if request.reward == "" else positive_amount(request.reward, client.currency)
    fee = default_fee(client, reward) if request.validator_fee == "" else parse(str(request.validator_fee))
    bond = default_bond(client, invited_only=is_invited_only) if request.bond == "" else parse(str(request.bond))
    window = request.window or default_window(client, capacity.window)
    offer = Offer(reward, fee, request.commit_seconds or spare_seconds(client, DEFAULT_SECONDS), window)
    price = max(1, (reward - fee) // wanted)
    fee_items = TABLE_FEE_ITEMS if capacity.view.modality == "tabular" else FEE_ITEMS
    stranger_fee = min(fee_items * price, reward // STRANGER_FEE_DIVISOR)
    terms = CampaignTerms(
        price=price,
        max_items=capacity.max_items,
        max_submissions=capacity.max_submissions,
        bond=bond,
        max_total_items=capacity.max_total_items,
        stranger_fee=max(stranger_fee, client.submissions.min_submission_fee()),
        invited_only=is_invited_only,
    )
    capacity.check(window)
    capacity.check_ceilings(client.ceilings)
    require_tokens(client, reward + client.escrow.opening_fee(reward))
    check_campaign(client, offer, terms)
    return offer, terms


def needs_invitations(request: CampaignRequest, empty: Capacity, prompt_count: int, examples: Sequence[Item]) -> bool:
    """Return whether a new campaign accepts only invited contributors.

    The request's `invited_only` decides if it is set. Otherwise invitations are needed if the campaign has prompts, or
    has columns or transcripts that validators cannot check, since strangers could then be paid for junk or copies.

    Args:
        request: What the sponsor asks for.
        empty: Provides the campaign's columns, and the sizes of its scoring models.
        prompt_count: The number of prompts, such as sentences to read aloud, that the sponsor posts.
        examples: The sponsor's example items.

    Raises:
        InvalidPolicyError: The request admits anybody, but has fewer prompts than an uninvited submission needs.
    """
    if request.invited_only is None:
        is_unchecked = reference.has_unchecked_transcripts(empty.view, examples, has_encoder=bool(empty.model_bytes))
        return bool(is_unchecked or empty.view.unchecked_columns or prompt_count)
    if not request.invited_only and 0 < prompt_count < MIN_ITEMS:
        raise InvalidPolicyError(
            f"a stranger must answer at least {MIN_ITEMS} prompts, but there are only {prompt_count}",
            remedy="post more, or remove --open",
        )
    return request.invited_only


def _note_reference(session: Session, policy: CampaignPolicy, examples: Sequence[Item], *, has_prompts: bool) -> None:
    """Tell the sponsor what is weak about its reference set."""
    reference.note_duplicates(session.note, policy.view, examples)
    reference.check_size(session.note, policy.view, examples, has_prompts=has_prompts)
    reference.note_wants(session.note, policy.view, policy.wants, examples)
    blind_spots = reference.BLIND_SPOTS[policy.view.modality]
    session.note(f"review the dataset before you use it, because validators cannot tell {blind_spots}")


def seconds_until_pay(client: ChainClient, offer: Offer) -> int:
    """Estimate the seconds between the close of a full campaign with these terms and the moment at which it pays."""
    limits = client.escrow.limits()
    appeal_seconds = limits.appeal_seconds + limits.appeal_windows * offer.window
    return settling_seconds(offer.window, appeal_seconds, finality_seconds(client))


def confirm(session: Session, planned: PlannedCampaign) -> None:
    """Tell the sponsor the terms of a planned campaign, and raise HydraError unless the sponsor agrees."""
    client, policy, offer, terms = session.signer, planned.policy, planned.offer, planned.terms
    amount = client.currency.format
    session.note(
        f"capacity: {terms.max_total_items:,} items in {terms.max_submissions} submissions of up to {terms.max_items:,}"
    )
    wanted = (offer.reward - offer.validator_fee) // terms.price
    session.note(
        client.about_money(f"price: {amount(terms.price)} an item, for {wanted:,} items") or f"goal: {wanted:,} items"
    )
    if session.host_key is not None:
        session.note("everybody who has joined the host's page can contribute, each up to a tenth or two equal shares")
        if terms.invited_only:
            session.note("to submit from the command line, a member needs: hydra-node campaign invite")
    elif terms.invited_only:
        alternative = "" if policy.view.has_judgments else "; --open admits anybody"
        session.note(f"only invited people can contribute (see: hydra-node campaign invite){alternative}")
    else:
        session.note(
            f"an uninvited contributor pays {amount(terms.stranger_fee)} or more a submission, and earns no bonus"
        )
    session.note(
        f"it is open for {format_wait(offer.duration)}; after that, the last checks take up to "
        f"about {format_wait(seconds_until_pay(client, offer))}"
    )
    if any(policy.reference_counts) and not has_private_reference(client, policy):
        session.note("reference: anybody in this network can read all of it, and phones show some of it as examples")
    session.note(describe_readers(client))
    license_name = describe_license(policy.license)
    session.note(f"license: {license_name}; contributors can withdraw their items from later jobs, even once paid")
    warn_if_unserved(session, offer, NO_TRAINERS)
    question = client.about_money(
        f"Escrow {amount(offer.reward, 'exact')} for '{policy.title}', {amount(offer.validator_fee, 'up')} of it for "
        f"validators, and pay an opening fee of {amount(client.escrow.opening_fee(offer.reward), 'up')}?"
    )
    session.confirm(question or f"Open the campaign '{policy.title}'?")
