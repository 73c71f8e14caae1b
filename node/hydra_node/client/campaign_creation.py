"""The sponsor's path from a reference set to an open campaign."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial

from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.client import reference
from hydra_node.client.account import positive_amount, require_tokens
from hydra_node.client.arguments import require_type
from hydra_node.client.escrow import follow, request_key, resume, resume_opening
from hydra_node.client.node import Node
from hydra_node.client.requests import CampaignRequest
from hydra_node.client.session import Session
from hydra_node.datasets import items
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers.table import open_table
from hydra_node.events import Listener
from hydra_node.protocol.campaigns.capacity import Capacity, default_max_items
from hydra_node.protocol.campaigns.coverage import count_reference
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import infer_schema, to_items
from hydra_node.protocol.campaigns.terms import Offer, check_campaign, default_bond, default_fee, default_window
from hydra_node.protocol.campaigns.wants import parse_wants
from hydra_node.protocol.scoring_models.catalog import require_trusted
from hydra_node.roles.sponsor.funding import Sponsor


def open_campaign(session: Session, request: CampaignRequest, *, wait: bool) -> int:
    """Open a campaign unless an equal request has, `follow` it, and return its number."""
    require_type("request", request, CampaignRequest)
    with open_table(request.reference, request.columns, session.note) as table:
        policy = CampaignPolicy.from_fields(
            title=request.title,
            item_schema=infer_schema(
                table,
                text_bytes=request.text_bytes,
                image_size=request.image_size,
                new_classes=_as_tuple(request.new_classes),
                wants=_as_tuple(request.wants),
            ),
            reference="",
            licences=_as_tuple(request.licenses),
            consent=request.consent,
            max_items=request.max_items or items.MAX_ITEMS,
            max_items_each=request.max_items_each,
            sealed=request.sealed,
        )
        schema = policy.item_schema
        examples = to_items(table, schema)
    packed = items.pack(schema, examples)
    wants = parse_wants(_as_tuple(request.wants), schema)
    client = session.signer
    key = request_key(request, client.currency, "reference", "encoder", "language_model")
    resumed = resume_opening(session, key)
    if resumed:
        session.run(partial(resume, session, number=resumed, wait=wait))
        return resumed

    models = reference.locate_models(schema, request.encoder, request.language_model, session.note)
    require_trusted(reference.read_located(models))  # or validators would decline, and the opening fee would be lost
    sizes = {role: sum(path.stat().st_size for path in paths.values()) for role, (_, paths) in models.items()}
    offer, terms = _quote(client, request, Capacity(schema, len(examples), request.max_submissions, 0, sizes))
    decided = {
        "max_items": terms.max_items,
        "price_wei": positive_amount(request.price, client.currency) if request.price != "" else None,
        "wants": wants,
        "reference_counts": count_reference(schema, wants, examples),
    }
    policy = CampaignPolicy.from_fields(**policy.to_dict() | decided)
    _note_reference(session, policy, examples)
    _confirm(session, policy, offer, terms)

    async def open_and_follow(report: Listener) -> int:
        node = Node(session)
        async with node.shared(client) as host:
            sponsor = Sponsor(host, client, report)
            pinned = {role: await sponsor.add_model(*model) for role, model in models.items()}
            published = policy.replace(reference=str(await sponsor.add(packed)), models=pinned)
            number = await sponsor.open_campaign(published, offer, terms, key=key)
            await follow(sponsor, node, report, number, wait=wait)
        return number

    return session.run(open_and_follow)


def _as_tuple(texts: Sequence[str]) -> tuple[str, ...]:
    """A single text is a sequence too, of its letters."""
    return (texts,) if isinstance(texts, str) else tuple(texts)


def _quote(client: ChainClient, request: CampaignRequest, capacity: Capacity) -> tuple[Offer, CampaignTerms]:
    """Fill in the terms that the sponsor left open. Raises HydraError unless validators would accept them."""
    parse = client.currency.parse
    reward = positive_amount(request.reward, client.currency)
    max_items = request.max_items or default_max_items(capacity, request.window, client.ceilings)
    capacity = replace(capacity, max_items=max_items)
    fee = default_fee(client, reward) if request.validator_fee == "" else parse(str(request.validator_fee))
    bond = default_bond(client) if request.bond == "" else parse(str(request.bond))
    window = request.window or default_window(client, capacity.window)
    offer = Offer(reward, fee, request.commit_seconds + request.reveal_seconds, window)
    terms = CampaignTerms(request.reveal_seconds, max_items, request.max_submissions, bond)
    capacity.check(window)
    capacity.check_ceilings(client.ceilings)
    require_tokens(client, reward + client.escrow.opening_fee(reward))
    check_campaign(client, offer, terms)
    return offer, terms


def _note_reference(session: Session, policy: CampaignPolicy, examples: Sequence[Item]) -> None:
    """Tell the sponsor what is weak about its reference set."""
    reference.note_duplicates(session.note, examples)
    reference.check_size(session.note, examples)
    reference.note_wants(session.note, policy.item_schema, policy.wants, examples)
    reference.note_blind_spots(session.note, policy.item_schema)
    reference.warn_of_pixel_scale(session.report, items.to_arrays(policy.item_schema, examples[:256])[0])


def _confirm(session: Session, policy: CampaignPolicy, offer: Offer, terms: CampaignTerms) -> None:
    client = session.signer
    session.note(f"capacity: {terms.max_submissions} submissions of up to {terms.max_items:,} items")
    if policy.sealed:
        notice = timedelta(seconds=client.escrow.limits().notice_seconds + offer.window)
        session.note(f"build the dataset within {notice} of the campaign's end: revoked submissions are then erased")
    amount = client.currency.format
    session.confirm(
        f"Escrow {amount(offer.reward, 'exact')} for '{policy.title}', {amount(offer.validator_fee, 'up')} of it for "
        f"validators, and pay an opening fee of {amount(client.escrow.opening_fee(offer.reward), 'up')}?"
    )
