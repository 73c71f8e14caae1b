"""`hydra-node campaign`: create and manage data campaigns."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.cli.console import campaigns, session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.campaigns import ScoringOptions, show_coverage
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, ScaleOption, SchemaOptions, warn_of_pixel_scale
from hydra_node.cli.console.following import (
    RequestIdOption,
    cancel_job,
    find_policy,
    follow,
    request_key,
    resume,
    resume_opening,
)
from hydra_node.cli.console.jobs import UNAVAILABLE, NumberArgument, appeal_round, escrow_fields, require_job
from hydra_node.cli.console.node_options import NodeOptions, SwarmOptions
from hydra_node.cli.console.options import positive_amount, require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.datasets import items
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import HydraError
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.capacity import Capacity, default_max_items
from hydra_node.protocol.campaigns.coverage import GroupCounts, campaign_coverage, count_reference
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import infer_schema, to_items
from hydra_node.protocol.campaigns.terms import Offer, check_campaign, default_bond, default_fee, default_window
from hydra_node.protocol.campaigns.wants import parse_wants
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.scoring_models.catalog import require_trusted
from hydra_node.roles.sponsor.funding import Sponsor

CONSENT = "I have the right to share this data, and everyone who appears in it has consented."


@dataclass(frozen=True, kw_only=True)
class CampaignOptions:
    """The options that set a campaign's capacity, schedule and fees."""

    max_items: Annotated[int | None, typer.Option(min=12, help="Most items per submission. Default: by size.")] = None
    max_submissions: Annotated[int, typer.Option(min=64, max=4096, help="Capacity. Fees rise steeply toward it.")] = 64
    bond: Annotated[str, typer.Option(help="Deposit per submission. Default: 2 tokens (testnet: 0.2).")] = ""
    commit_seconds: Annotated[int, typer.Option(min=1, help="Length of the commit phase.")] = 3600
    reveal_seconds: Annotated[int, typer.Option(min=1, help="Length of the reveal phase.")] = 3600
    window: Annotated[int | None, typer.Option(min=1, help="Seconds per phase of a vote. Default: by size.")] = None
    validator_fee: Annotated[str, typer.Option(help="The validators' part of --reward. Default: 5%.")] = ""

    def quote(self, client: ChainClient, reward: int, capacity: Capacity) -> tuple[Offer, CampaignTerms]:
        """Fill in the terms that the sponsor left open. Raises HydraError unless validators would accept them."""
        max_items = self.max_items or default_max_items(capacity, self.window, client.ceilings)
        capacity = replace(capacity, max_items=max_items)
        fee = client.currency.parse(self.validator_fee) if self.validator_fee else default_fee(client, reward)
        bond = client.currency.parse(self.bond) if self.bond else default_bond(client)
        window = self.window or default_window(client, capacity.window)
        offer = Offer(reward, fee, self.commit_seconds + self.reveal_seconds, window)
        terms = CampaignTerms(self.reveal_seconds, max_items, self.max_submissions, bond)
        capacity.check(window)
        capacity.check_ceilings(client.ceilings)
        require_tokens(client, reward + client.escrow.opening_fee(reward))
        check_campaign(client, offer, terms)
        return offer, terms


def create(
    context: typer.Context,
    reference: Annotated[Path, typer.Option(help=f"Clean examples, which become public: {FORMATS}.")],
    reward: Annotated[str, typer.Option(help="Total reward to escrow, such as 1000.")],
    title: Annotated[str, typer.Option(help="Short description of the requested data.")] = "training data",
    *,
    columns: SchemaOptions,
    classes: ClassesOption = None,
    text_bytes: Annotated[int | None, typer.Option(min=1, help="Text size limit. Default: twice the longest.")] = None,
    image_size: Annotated[int | None, typer.Option(min=1, help="Image side. Default: as given, up to 128.")] = None,
    scale: ScaleOption = None,
    scoring: ScoringOptions,
    licence: Annotated[list[str], typer.Option("--license", "--licence", help="Each accepted license.")] = ["CC0-1.0"],
    consent: Annotated[str, typer.Option(help="Statement that contributors must accept.")] = CONSENT,
    max_items_each: Annotated[int | None, typer.Option(min=1, help="Maximum paid items per contributor.")] = None,
    price: Annotated[str, typer.Option(help="Maximum reward per item, before extra pay. Default: no cap.")] = "",
    sealed: Annotated[bool, typer.Option("--sealed", help="Encrypt submissions for validators and you.")] = False,
    options: CampaignOptions,
    request_id: RequestIdOption = "",
    wait: Annotated[bool, typer.Option(help="Wait for scoring and build the dataset.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Create a data campaign and escrow its reward.

    Waits for the scores and builds a dataset from the accepted items. Once validators hold the reference set, you may
    go offline. Repeating the command resumes the same campaign.

    Example: hydra-node campaign create --reference clean.npz --reward 1000 --title "handwritten digits"
    """
    with open_table(reference, columns.read_options(scale=scale, classes=classes), output.note) as table:
        policy = CampaignPolicy.from_fields(
            title=title,
            item_schema=infer_schema(table, text_bytes=text_bytes, image_size=image_size),
            reference="",
            licences=tuple(licence),
            consent=consent,
            max_items=options.max_items or items.MAX_ITEMS,
            max_items_each=max_items_each,
            sealed=sealed,
        )
        schema = policy.item_schema
        examples = to_items(table, schema)
    packed = items.pack(schema, examples)
    wants = parse_wants(scoring.want or (), schema)
    client = node.client()
    key = request_key(context, "reference", "encoder", "language_model")
    resumed = resume_opening(client, key, output)
    if resumed:
        session.run(resume(node, client, output, resumed, wait=wait))
        return

    models = campaigns.locate_models(schema, scoring.encoder, scoring.language_model, output.note, civil=scoring.civil)
    require_trusted(campaigns.read_located(models))  # or validators would decline, and the opening fee would be lost
    sizes = {role: sum(path.stat().st_size for path in paths.values()) for role, (_, paths) in models.items()}
    capacity = Capacity(schema, len(examples), options.max_submissions, 0, sizes)
    offer, terms = options.quote(client, positive_amount(reward, client.currency), capacity)
    decided = {
        "max_items": terms.max_items,
        "price_wei": positive_amount(price, client.currency) if price else None,
        "wants": wants,
        "reference_counts": count_reference(schema, wants, examples),
    }
    policy = CampaignPolicy.from_fields(**policy.to_dict() | decided)
    _note_reference(output, policy, examples)
    _confirm(client, output, policy, offer, terms)

    async def open_and_follow() -> None:
        async with node.shared(client) as host:
            sponsor = Sponsor(host, client, output.reporter())
            pinned = {role: await sponsor.add_model(*model) for role, model in models.items()}
            published = policy.replace(reference=str(await sponsor.add(packed)), models=pinned)
            number = await sponsor.open_campaign(published, offer, terms, key=key)
            await follow(sponsor, node, output, number, wait=wait)

    session.run(open_and_follow())


def _note_reference(output: Output, policy: CampaignPolicy, examples: Sequence[Item]) -> None:
    """Tell the sponsor what is weak about its reference set."""
    campaigns.note_duplicates(output, examples)
    campaigns.check_size(output, examples)
    campaigns.note_wants(output, policy.item_schema, policy.wants, examples)
    campaigns.note_blind_spots(output, policy.item_schema)
    warn_of_pixel_scale(output, items.to_arrays(policy.item_schema, examples[:256])[0])


def _confirm(
    client: ChainClient, output: InteractiveOutput, policy: CampaignPolicy, offer: Offer, terms: CampaignTerms
) -> None:
    output.note(f"capacity: {terms.max_submissions} submissions of up to {terms.max_items:,} items")
    if policy.sealed:
        notice = timedelta(seconds=client.escrow.limits().notice_seconds + offer.window)
        output.note(f"build the dataset within {notice} of the campaign's end: revoked submissions are then erased")
    amount = client.currency.format
    output.confirm(
        f"Escrow {amount(offer.reward, 'exact')} for '{policy.title}', {amount(offer.validator_fee, 'up')} of it for "
        f"validators, and pay an opening fee of {amount(client.escrow.opening_fee(offer.reward), 'up')}?"
    )


def wait(number: NumberArgument, node: NodeOptions, output: Output) -> None:
    """Resume a campaign and wait for its dataset.

    Also works after the campaign has ended: validators keep its data for 30 days.

    Example: hydra-node campaign wait 1
    """
    client = node.client()
    require_job(client, number, Kind.CAMPAIGN)
    session.run(resume(node, client, output, number))


def cancel(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Cancel a campaign. Submissions that were already committed are still scored and paid.

    Also ends and refunds an overdue campaign, which validators normally do.

    Example: hydra-node campaign cancel 1
    """
    cancel_job(signer.client(), number, Kind.CAMPAIGN, output)


def appeal(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Pay all validators to score a campaign again. Keep serving your data meanwhile.

    Example: hydra-node campaign appeal 1
    """
    client = signer.client()
    require_job(client, number, Kind.CAMPAIGN)
    appeal_round(client, number, client.settlements.round(number).number, output)


def show(number: NumberArgument, chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """Show a campaign's policy, escrow, deadlines, submissions, and coverage by group.

    Example: hydra-node campaign show 1
    """
    client = chain.reader()
    fields = escrow_fields(client, number, Kind.CAMPAIGN)
    terms = client.submissions.terms(number)
    commit_end, reveal_end = client.submissions.deadlines(number)
    count = client.submissions.submission_count(number)
    fields |= {
        "commit_until_at": commit_end,
        "reveal_until_at": reveal_end,
        "bond_wei": terms.bond,
        "submission_fee_wei": client.submissions.submission_fee(number, min(count + 1, terms.max_submissions)),
        "max_submissions": terms.max_submissions,
        "submissions": count,
        "revealed": len(client.history.find(Revealed, job_id=number)),
    }

    async def main() -> None:
        async with swarm.ephemeral_host(client) as host:
            policy = await find_policy(client, host, number)
            if policy is None:
                output.details("campaign", fields | {"policy": UNAVAILABLE}, client.currency)
                return
            output.details("campaign", fields | _describe_policy(policy), client.currency)
            show_coverage(output, campaign_coverage(policy, await _fetch_groups(client, host, number, output)))

    session.run(main())


def _describe_policy(policy: CampaignPolicy) -> dict[str, Any]:
    hidden = ("item_schema", "version", "wants", "reference_counts")
    fields = {name: value for name, value in policy.to_dict().items() if name not in hidden}
    fields["models"] = [f"{role}: {model.name}" for role, model in policy.models.items()]
    fields.update(policy.item_schema.to_dict())
    fields["columns"] = []
    for column in policy.item_schema.typed_columns():
        text = f"{column.name!r}: {column.describe()}"
        if column.kind in ("text", "messages"):
            text += f" of up to {column.shape[0]:,} bytes"
        elif column.kind == "category" and column.role == "input":
            text += " or a new name"
        fields["columns"].append(text)
    fields["class_names"] = list(policy.item_schema.class_names)
    return fields


async def _fetch_groups(client: ChainClient, host: Host, number: int, output: Output) -> tuple[GroupCounts, ...]:
    """Return the validators' counts by group, or nothing if there is no final result or no peer has it."""
    result = final_result(client.history, number)
    if result is None:
        return ()
    try:
        return (await asyncio.to_thread(download_scores, host.ipfs, result.evidence_cid)).groups
    except HydraError as error:
        output.note(f"acceptance by group is unavailable: {error.what}")
        return ()
