"""`hydra-node campaign`: ask for data, and get a dataset."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    YesOption,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.datasets.tables import Table
    from hydra_node.host import Host

app = typer.Typer(no_args_is_help=True, help="Open data campaigns, see them, and take back what they did not spend.")

UNSERVED = "nobody serves it now"
NumberArgument = Annotated[int, typer.Argument(min=1, help="Number of the campaign.")]


@app.command()
def create(
    reference: Annotated[
        Path, typer.Option("--reference", help="Your clean reference set: .npz, .csv, .jsonl or a folder of images.")
    ],
    reward: Annotated[str, typer.Option("--reward", help='What the campaign pays in all, such as "1000 HYDRA".')],
    title: Annotated[str, typer.Option("--title", help="What the data shows.")] = "labelled data",
    classes: Annotated[int, typer.Option("--classes", min=2, help="Number of classes.")] = 10,
    text_bytes: Annotated[
        int | None,
        typer.Option("--text-bytes", min=1, help="Most bytes of one text; default: the reference's longest."),
    ] = None,
    scale: Annotated[
        float | None,
        typer.Option("--scale", help="Features are divided by this; default: 255 for a folder of images, else 1."),
    ] = None,
    licence: Annotated[list[str], typer.Option("--licence", help="An accepted licence; several times.")] = ["CC0-1.0"],
    consent: Annotated[
        str, typer.Option("--consent", help="What a contributor agrees to.")
    ] = "I made this data or may give it away, and it shows nobody against their will.",
    max_items: Annotated[int, typer.Option("--max-items", min=12, help="Most items of one submission.")] = 10_000,
    max_items_each: Annotated[
        int | None, typer.Option("--max-items-each", min=1, help="Most items of one contributor that are paid.")
    ] = None,
    price: Annotated[
        str, typer.Option("--price", help="Most that one item earns; default: all of the reward is shared.")
    ] = "",
    weight: Annotated[
        list[str],
        typer.Option("--weight", help="What items of a class are worth in percent, such as 3=50; several times."),
    ] = [],
    bond: Annotated[str, typer.Option("--bond", help="What a contributor deposits until the reveal.")] = "2 HYDRA",
    commit_seconds: Annotated[int, typer.Option("--commit-seconds", min=1, help="Window for commitments.")] = 3600,
    reveal_seconds: Annotated[int, typer.Option("--reveal-seconds", min=1, help="Window for reveals.")] = 3600,
    score_commit_seconds: Annotated[
        int, typer.Option("--score-commit-seconds", min=1, help="Window for the validators' commitments.")
    ] = 3600,
    score_reveal_seconds: Annotated[
        int, typer.Option("--score-reveal-seconds", min=1, help="Window for the validators' reveals.")
    ] = 3600,
    validator_fee: Annotated[str, typer.Option("--validator-fee", help="Fee of each honest validator.")] = "10 HYDRA",
    validator_penalty: Annotated[
        str, typer.Option("--validator-penalty", help="Stake a lying or silent validator loses.")
    ] = "40 HYDRA",
    relay_fee: Annotated[
        str, typer.Option("--relay-fee", help="Most that whoever sends a contributor's signed commitment gets for it.")
    ] = "0 HYDRA",
    gas_pool: Annotated[str, typer.Option("--gas-pool", help="Most that all relay fees take together.")] = "0 HYDRA",
    civil: Annotated[bool, typer.Option("--civil", help="Refuse hateful and offensive texts.")] = False,
    sealed: Annotated[
        bool, typer.Option("--sealed", help="Only the drawn validators, and you once you pay, can read the data.")
    ] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Serve until scored and build the dataset.")] = True,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Escrow a reward and ask for data; once it is scored, get back the unspent rest and the accepted dataset.

    Example: hydra-node campaign create --reference clean.npz --reward "1000 HYDRA" --title "handwritten digits"
    """
    from hydra_node.campaigns.policy import CampaignPolicy
    from hydra_node.campaigns.sponsor import Sponsor, read_reference
    from hydra_node.campaigns.terms import check_campaign
    from hydra_node.chain.amounts import format_hydra, parse_hydra
    from hydra_node.chain.bindings.structs import CampaignTerms
    from hydra_node.console import pixel_scale, session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.options import positive_amount, require_tokens
    from hydra_node.datasets import tables

    wei = positive_amount(reward)
    terms = CampaignTerms(
        commit_seconds=commit_seconds,
        reveal_seconds=reveal_seconds,
        score_commit_seconds=score_commit_seconds,
        score_reveal_seconds=score_reveal_seconds,
        bond=parse_hydra(bond),
        max_items=max_items,
        validator_fee=parse_hydra(validator_fee),
        validator_penalty=parse_hydra(validator_penalty),
        relay_fee=parse_hydra(relay_fee),
        gas_pool=parse_hydra(gas_pool),
    )
    table = tables.read_file(reference, shape=(text_bytes,) if text_bytes else None)
    policy = CampaignPolicy.checked(
        title=title,
        item_schema={
            "modality": _modality(reference, table),
            "dtype": "u1" if table.features.dtype == "uint8" else "f4",
            "shape": table.features.shape[1:],
            "scale": (255 if reference.is_dir() else 1) if scale is None else scale,
            "classes": classes,
        },
        reference="",
        licences=tuple(licence),
        consent=consent,
        max_items=max_items,
        max_items_each=max_items_each,
        price_wei=positive_amount(price) if price else None,
        weights=_weights(weight),
        civil=civil,
        sealed=sealed,
    )
    packed = read_reference(reference, policy.item_schema)
    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    client = options.client()
    # The sponsor checks again before it pays; here so that nobody says yes to what is then refused.
    check_campaign(client, terms, wei)
    require_tokens(client, wei)
    output = Output(as_json)
    if wrong := pixel_scale.misfit(table.features, policy.item_schema.scale):
        text = f"{wrong}: give --scale the largest value that a pixel can have"
        output.event("unusual_scale", text, scale=policy.item_schema.scale)
    confirm(f"Escrow {format_hydra(wei)} for '{title}'?", yes=yes, as_json=as_json)

    async def main() -> None:
        async with options.host(client) as host:
            sponsor = Sponsor(host, client, output.reporter())
            reference_cid = str(await sponsor.add(packed))
            campaign = await sponsor.open_campaign(policy.model_copy(update={"reference": reference_cid}), wei, terms)
            if wait:
                await _finish(sponsor, output, campaign, wallet)
            else:
                output.event("not_serving", _UNSERVED.format(campaign, wallet), campaign=campaign)

    session.run(main())


def _weights(options: list[str]) -> dict[int, int]:
    """What `--weight` says, by class. Raises InvalidPolicyError."""
    from hydra_node.campaigns.policy import InvalidPolicyError

    found = [re.fullmatch(r"(\d{1,6})=(\d{1,3})", option) for option in options]
    for option, match in zip(options, found, strict=True):
        if match is None:
            raise InvalidPolicyError(f"--weight {option}", expected="a class and its percent, such as 3=50")
    return {int(match[1]): int(match[2]) for match in found if match is not None}


def _modality(reference: Path, table: Table) -> str:
    """What kind of data the sponsor's own reference set is."""
    if reference.suffix.lower() == ".jsonl":
        return "text"
    return "image" if table.features.dtype == "uint8" and table.features.ndim > 2 else "tabular"


_UNSERVED = (
    "nobody can fetch the reference set while this node is down; serve it, and get the dataset, with: "
    "hydra-node campaign wait {} --wallet {}"
)


async def _finish(sponsor: Sponsor, output: Output, number: int, wallet: str) -> None:
    text = f"keep this running until it is scored; until when that is, says: hydra-node campaign show {number}"
    output.event("keep_running", text, campaign=number)
    with output.if_interrupted(f"go on with: hydra-node campaign wait {number} --wallet {wallet}", campaign=number):
        await sponsor.dataset_of(number)
        await sponsor.refund(number)


@app.command()
def wait(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Go on with a campaign of yours: serve its reference until it is scored, build the dataset, take back the rest.

    Example: hydra-node campaign wait 1
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import require_job
    from hydra_node.console.node_options import NodeOptions

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    client = options.client()
    require_job(client, number, Kind.CAMPAIGN)
    output = Output(as_json)

    async def main() -> None:
        async with options.host(client) as host:
            await _finish(Sponsor(host, client, output.reporter()), output, number, wallet)

    session.run(main())


@app.command()
def refund(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take back what a campaign of yours did not spend, once it is over.

    Example: hydra-node campaign refund 1
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import refund_job

    client = session.chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    refund_job(client, number, Kind.CAMPAIGN, as_json)


@app.command("list")
def list_campaigns(
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """List the campaigns on this chain; titles are fetched from whoever serves them.

    Example: hydra-node campaign list
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import MONEY, jobs_of

    client = session.chain(rpc, deployment)
    found = jobs_of(client, Kind.CAMPAIGN)
    titles = session.run(_titles(client, bootstrap, found)) if found else {}
    rows = [(number, titles.get(number, UNSERVED), *row) for number, row in found.items()]
    empty = "no campaigns yet; open one: hydra-node campaign create --help"
    Output(as_json).table("campaigns", ("campaign", "title", *MONEY), rows, empty)


async def _titles(client: ChainClient, bootstrap: list[str], campaigns: Iterable[int]) -> dict[int, str]:
    """The titles of those campaigns whose policy somebody serves now."""
    from hydra_node.campaigns.submit import fetch_policy
    from hydra_node.console.jobs import VISIT_SECONDS, visiting_host
    from hydra_node.console.progress import waiting_for
    from hydra_node.errors import HydraError

    titles = {}

    async def read(host: Host, number: int) -> None:
        with contextlib.suppress(HydraError):
            titles[number] = (await fetch_policy(client, host, client.history, number)).title

    async with visiting_host(bootstrap, client) as host:
        reading = [asyncio.create_task(read(host, number)) for number in campaigns]
        with waiting_for("the titles"):
            _done, late = await asyncio.wait(reading, timeout=VISIT_SECONDS)
        for task in late:
            task.cancel()
    return titles


@app.command()
def show(
    number: NumberArgument,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show one campaign: what it asks for, its money, its windows, its submissions.

    Example: hydra-node campaign show 1
    """
    from hydra_node.campaigns.submit import fetch_policy
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import VISIT_SECONDS, require_job, visiting_host
    from hydra_node.errors import HydraError

    client = session.chain(rpc, deployment)
    facts = require_job(client, number, Kind.CAMPAIGN)
    campaign = client.submissions.campaign(number)
    terms = campaign.terms
    known = {
        "commit_until_at": campaign.commit_end,
        "reveal_until_at": campaign.reveal_end,
        "score_commit_seconds": terms.score_commit_seconds,
        "score_reveal_seconds": terms.score_reveal_seconds,
        "bond_wei": terms.bond,
        "validator_fee_wei": terms.validator_fee,
        "validator_penalty_wei": terms.validator_penalty,
        "relay_fee_wei": terms.relay_fee,
        "gas_pool_wei": terms.gas_pool,
    }
    # They come in the transaction after the one that opens the escrow.
    facts |= known if campaign.commit_end else dict.fromkeys(known)
    facts |= {
        "submissions": len(client.submissions.submissions_of(number)),
        "revealed": client.submissions.revealed_count(number),
    }

    async def main() -> None:
        async with visiting_host(bootstrap, client) as host:
            try:
                async with asyncio.timeout(VISIT_SECONDS):
                    policy = await fetch_policy(client, host, client.history, number)
            except (HydraError, TimeoutError):
                facts["policy"] = UNSERVED
            else:
                facts.update(policy.model_dump(mode="json", exclude={"item_schema", "version"}))
                facts.update(policy.item_schema.model_dump(mode="json"))
        Output(as_json).facts("campaign", facts)

    session.run(main())
