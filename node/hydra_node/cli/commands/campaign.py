"""`hydra-node campaign`: create and manage data campaigns."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.enums import Kind
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.campaign_models import (
    CivilOption,
    EncoderOption,
    LanguageModelOption,
    WantOption,
    locate_models,
    read_located,
)
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, ScaleOption, SchemaOptions
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.jobs import (
    ESCROW_COLUMNS,
    FETCH_TIMEOUT,
    UNAVAILABLE,
    appeal_round,
    cancel_job,
    list_jobs,
    require_job,
    resume_opening,
    serve_until_accepted,
)
from hydra_node.cli.console.node_options import NodeOptions, SwarmOptions
from hydra_node.cli.console.options import check_positive, positive_amount, require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.cli.console.request import RequestIdOption, request_key
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.datasets.items import Item
    from hydra_node.p2p.host import Host
    from hydra_node.protocol.campaigns.coverage import Group
    from hydra_node.protocol.campaigns.policy import CampaignPolicy
    from hydra_node.protocol.campaigns.wants import Want
    from hydra_node.roles.sponsor.funding import Sponsor

app = Commands(no_args_is_help=True, help="Create and manage data campaigns.")

NumberArgument = Annotated[int, typer.Argument(min=1, help="Campaign ID.")]


@app.command()
def create(
    context: typer.Context,
    reference: Annotated[Path, typer.Option("--reference", help=f"Clean examples, which become public: {FORMATS}.")],
    reward: Annotated[str, typer.Option("--reward", help="Total reward to escrow, such as 1000.")],
    title: Annotated[str, typer.Option("--title", help="Short description of the requested data.")] = "training data",
    *,
    columns: SchemaOptions,
    classes: ClassesOption = None,
    text_bytes: Annotated[
        int | None,
        typer.Option("--text-bytes", min=1, help="Maximum bytes of a text or category. Default: twice the longest."),
    ] = None,
    image_size: Annotated[
        int | None,
        typer.Option("--image-size", min=1, help="Resize images to this side. Default: the reference's, up to 128."),
    ] = None,
    scale: ScaleOption = None,
    encoder: EncoderOption = "",
    language_model: LanguageModelOption = "",
    licence: Annotated[list[str], typer.Option("--license", "--licence", help="Accepted data license. Repeatable.")] = [
        "CC0-1.0"
    ],
    consent: Annotated[
        str, typer.Option("--consent", help="Consent statement that contributors must accept.")
    ] = "I have the right to share this data, and everyone who appears in it has consented.",
    max_items: Annotated[
        int | None,
        typer.Option("--max-items", min=12, help="Maximum items per submission. Default: from their size, up to 2000."),
    ] = None,
    max_submissions: Annotated[
        int,
        typer.Option("--max-submissions", min=64, max=4096, help="Capacity. Submission fees rise steeply toward it."),
    ] = 64,
    max_items_each: Annotated[
        int | None, typer.Option("--max-items-each", min=1, help="Maximum paid items per contributor.")
    ] = None,
    price: Annotated[
        str, typer.Option("--price", help="Maximum reward per item, before extra pay. Default: no cap.")
    ] = "",
    want: WantOption = None,
    bond: Annotated[
        str,
        typer.Option(
            "--bond", help="Deposit per submission, lost if it is not served. Default: 2 tokens (testnet: 0.2)."
        ),
    ] = "",
    commit_seconds: Annotated[int, typer.Option("--commit-seconds", min=1, help="Length of the commit phase.")] = 3600,
    reveal_seconds: Annotated[int, typer.Option("--reveal-seconds", min=1, help="Length of the reveal phase.")] = 3600,
    window: Annotated[
        int | None,
        typer.Option("--window", min=1, help="Seconds allowed per phase of a vote. Default: from the capacity."),
    ] = None,
    validator_fee: Annotated[
        str, typer.Option("--validator-fee", help="Part of the reward that pays the validators. Default: 5%.")
    ] = "",
    civil: CivilOption = False,
    sealed: Annotated[
        bool, typer.Option("--sealed", help="Encrypt submissions for the selected validators and, once paid, for you.")
    ] = False,
    request_id: RequestIdOption = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for scoring and build the dataset.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Create a data campaign and escrow its reward.

    Waits for the scores and builds a dataset from the accepted items. Once validators hold the reference set, you may
    go offline. Repeating the command resumes the same campaign.

    Example: hydra-node campaign create --reference clean.npz --reward 1000 --title "handwritten digits"
    """
    from hydra_node.chain.bindings.structs import CampaignTerms
    from hydra_node.datasets import items
    from hydra_node.datasets.readers.table import open_table
    from hydra_node.protocol.campaigns.capacity import Capacity, default_max_items
    from hydra_node.protocol.campaigns.coverage import count_reference
    from hydra_node.protocol.campaigns.policy import CampaignPolicy
    from hydra_node.protocol.campaigns.reading import infer_schema, to_items
    from hydra_node.protocol.campaigns.terms import Offer, check_campaign, default_bond, default_fee, default_window
    from hydra_node.protocol.campaigns.wants import parse_wants
    from hydra_node.protocol.scoring_models.trust import require_trusted

    check_positive(reward, price)
    with open_table(reference, columns.read_options(scale=scale, classes=classes), output.note) as table:
        schema = infer_schema(table, text_bytes=text_bytes, image_size=image_size)
        policy = CampaignPolicy.from_fields(
            title=title,
            item_schema=schema,
            reference="",
            licences=tuple(licence),
            consent=consent,
            max_items=max_items or items.MAX_ITEMS,
            max_items_each=max_items_each,
            sealed=sealed,
        )
        found = to_items(table, policy.item_schema)
    wants = parse_wants(want or (), policy.item_schema)
    packed = items.pack(policy.item_schema, found)
    client = node.client()
    currency = client.currency
    wei = positive_amount(reward, currency)
    bond_wei = currency.parse(bond) if bond else default_bond(client)
    policy = CampaignPolicy.from_fields(**dict(policy) | {"price_wei": currency.parse(price) if price else None})
    serve = partial(_serve, node, client, output, wait=wait)
    key = request_key(context, "reference", "encoder", "language_model")
    if resumed := resume_opening(client, key, output):
        session.run(serve(resumed))
        return
    models = locate_models(policy.item_schema, encoder, language_model, output.note, civil=civil)
    sizes = {role: sum(path.stat().st_size for path in paths.values()) for role, (_, paths) in models.items()}
    require_trusted(read_located(models))  # or validators would decline, and the opening fee would be lost
    capacity = Capacity(policy.item_schema, len(found), max_submissions, 0, sizes)
    max_items = max_items or default_max_items(capacity, window, client.ceilings)
    capacity = dataclasses.replace(capacity, max_items=max_items)
    fee = currency.parse(validator_fee) if validator_fee else default_fee(client, wei)
    offer = Offer(wei, fee, commit_seconds + reveal_seconds, window or default_window(client, capacity.window))
    terms = CampaignTerms(reveal_seconds, max_items, max_submissions, bond_wei)
    capacity.check(offer.window)
    capacity.check_ceilings(client.ceilings)
    require_tokens(client, wei + (opening_fee := client.escrow.opening_fee(wei)))
    # Sponsor repeats this check; running it here makes the command fail before the prompt.
    check_campaign(client, offer, terms)
    _note_reference(output, policy, wants, found)
    output.note(f"capacity: {max_submissions} submissions of up to {max_items:,} items")
    if sealed:
        _note_erasure(client, offer.window, output)
    fees = (
        f"{currency.format(fee, 'up')} of it for validators, "
        f"and pay an opening fee of {currency.format(opening_fee, 'up')}"
    )
    output.confirm(f"Escrow {currency.format(wei, 'exact')} for '{title}', {fees}?")

    async def open_campaign(sponsor: Sponsor) -> int:
        update = {
            "reference": str(await sponsor.add(packed)),
            "max_items": max_items,
            "models": {role: await sponsor.add_model(*model) for role, model in models.items()},
            "wants": wants,
            "reference_counts": count_reference(policy.item_schema, wants, found),
        }
        return await sponsor.open_campaign(policy.model_copy(update=update), offer, terms, key=key)

    session.run(serve(open_campaign))


def _note_reference(output: Output, policy: CampaignPolicy, wants: Sequence[Want], found: Sequence[Item]) -> None:
    """Tell the sponsor what is weak about its reference set."""
    from hydra_node.cli.console import campaign_notes, pixel_scale
    from hydra_node.datasets import items

    campaign_notes.note_duplicates(output, found)
    campaign_notes.check_size(output, found)
    campaign_notes.note_wants(output, policy.item_schema, wants, found)
    campaign_notes.note_blind_spots(output, policy.item_schema)
    pixel_scale.warn(output, items.to_arrays(policy.item_schema, found[: pixel_scale.SAMPLE_ROWS])[0])


async def _serve(
    node: NodeOptions,
    client: ChainClient,
    output: Output,
    opening: Callable[[Sponsor], Awaitable[int]] | int,
    *,
    wait: bool,
) -> None:
    """Start the node, open a campaign unless `opening` is already its ID, and serve it."""
    from hydra_node.roles.sponsor.funding import Sponsor

    async with node.shared(client) as host:
        sponsor = Sponsor(host, client, output.reporter())
        number = opening if isinstance(opening, int) else await opening(sponsor)
        if wait:
            await _finish(sponsor, output, number, node.wallet)
        else:
            await serve_until_accepted(sponsor, output, number, node)


def _note_erasure(client: ChainClient, window: int, output: Output) -> None:
    notice = timedelta(seconds=client.escrow.limits().notice_seconds + window)
    output.note(f"build the dataset within {notice} of the campaign's end: revoked submissions are then erased")


async def _finish(sponsor: Sponsor, output: Output, number: int, wallet: str) -> None:
    text = f"keep this running until validators have accepted; for deadlines, run: hydra-node campaign show {number}"
    output.event("keep_running", text, campaign=number)
    with output.if_interrupted(f"resume with: hydra-node campaign wait {number} --wallet {wallet}", campaign=number):
        await sponsor.wait_for_committee(number)
        await sponsor.build_dataset(number)
        await sponsor.refund(number)


@app.command()
def wait(number: NumberArgument, node: NodeOptions, output: Output) -> None:
    """Resume a campaign and wait for its dataset.

    Also works after the campaign has ended: validators keep its data for 30 days.

    Example: hydra-node campaign wait 1
    """
    client = node.client()
    require_job(client, number, Kind.CAMPAIGN)
    session.run(_serve(node, client, output, number, wait=True))


@app.command()
def cancel(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Cancel a campaign. Submissions that were already committed are still scored and paid.

    Also ends and refunds an overdue campaign, which validators normally do.

    Example: hydra-node campaign cancel 1
    """
    cancel_job(signer.client(), number, Kind.CAMPAIGN, output)


@app.command()
def appeal(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Pay all validators to score a campaign again. Keep serving your data meanwhile.

    Example: hydra-node campaign appeal 1
    """
    client = signer.client()
    require_job(client, number, Kind.CAMPAIGN)
    appeal_round(client, number, client.settlements.round(number).number, output)


@app.command("list")
def list_campaigns(chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """List the campaigns on this chain. Titles are fetched from peers.

    Example: hydra-node campaign list
    """
    from hydra_node.cli.console.titles import find_titles

    client = chain.reader()
    found = list_jobs(client, Kind.CAMPAIGN)
    titles = find_titles(client, swarm, found)
    rows = [(number, titles[number], *row) for number, row in found.items()]
    empty = "no campaigns yet; to create one, see: hydra-node campaign create --help"
    output.table("campaigns", ("campaign", "title", *ESCROW_COLUMNS), rows, empty, client.currency)


@app.command()
def show(number: NumberArgument, chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """Show a campaign's policy, escrow, deadlines, submissions, and coverage by group.

    Example: hydra-node campaign show 1
    """
    from hydra_node.cli.console.campaign_notes import show_coverage
    from hydra_node.protocol.campaigns.coverage import campaign_coverage
    from hydra_node.roles.contributor.submit import fetch_policy

    client = chain.reader()
    fields = require_job(client, number, Kind.CAMPAIGN)
    terms, (commit_end, reveal_end) = client.submissions.terms(number), client.submissions.deadlines(number)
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
            try:
                async with asyncio.timeout(FETCH_TIMEOUT):
                    policy = await fetch_policy(client, host, client.history, number)
            except (HydraError, TimeoutError):
                output.details("campaign", fields | {"policy": UNAVAILABLE}, client.currency)
                return
            output.details("campaign", fields | _describe_policy(policy), client.currency)
            show_coverage(output, campaign_coverage(policy, await _fetch_groups(client, host, number, output)))

    session.run(main())


def _describe_policy(policy: CampaignPolicy) -> dict[str, Any]:
    fields = policy.model_dump(mode="json", exclude={"item_schema", "version", "wants", "reference_counts"})
    fields["models"] = [f"{role}: {model.name}" for role, model in policy.models.items()]
    fields.update(policy.item_schema.model_dump(mode="json"))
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


async def _fetch_groups(client: ChainClient, host: Host, number: int, output: Output) -> tuple[Group, ...]:
    """Return the validators' counts by group, or nothing if there is no final result or no peer has it."""
    from hydra_node.protocol.campaigns.documents import read_document
    from hydra_node.protocol.campaigns.scores import read_scores
    from hydra_node.protocol.claims import final_result

    result = final_result(client.history, number)
    if result is None:
        return ()
    try:
        return read_scores(await asyncio.to_thread(read_document, host.ipfs, result.evidence_cid)).groups
    except HydraError as error:
        output.note(f"acceptance by group is unavailable: {error.what}")
        return ()
