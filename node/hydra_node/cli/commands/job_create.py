"""`hydra-node job create`. Planning needs torch, which is imported late so that help and mistakes are shown quickly."""

from __future__ import annotations

import asyncio
import math
import re
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from typer.core import TyperCommand, TyperOption

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.enums import Kind
from hydra_node.cli.console import following, session
from hydra_node.cli.console.data_options import ImportOptions, LicenseOption
from hydra_node.cli.console.following import RequestIdOption, request_key
from hydra_node.cli.console.groups import StrictCommand
from hydra_node.cli.console.job_file import SPEC_OVERRIDES, apply_job_file, overridden_keys
from hydra_node.cli.console.job_payment import PaymentOptions, Quote
from hydra_node.cli.console.jobs import escrow_fields
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.options import InvalidOptionError, reject_conflicts
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor.funding import Sponsor
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.recipe import MAX_LORA_RANK, Task

if TYPE_CHECKING:
    from hydra_node.cli.console.job_creation import JobCreation
    from hydra_node.roles.sponsor.draft import Draft


_READ_OPTIONS = tuple(field.name for field in fields(ImportOptions))


_COMMON_OPTIONS = ("model", "data", "title", "reward", "label", "epochs", "batch", "lr", "lora", "file", "dry_run")


class CreateCommand(StrictCommand):
    """Keeps `--help` to the common options."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        options = {each.name: each for each in self.params if isinstance(each, TyperOption)}
        rows = []
        for name in (*_COMMON_OPTIONS, "yes", "help_all"):
            option = options[name]
            value = "" if option.is_flag else option.metavar or name.upper()
            rows.append((f"{option.opts[0]} {value}", option.help))
        with formatter.section("Options"):
            formatter.write_dl(rows)


TYPER_SETTINGS = {"create": {"cls": CreateCommand}}


def _print_all_options(context: typer.Context, wanted: bool) -> None:
    if wanted:
        plain = TyperCommand("create", params=context.command.params, help=context.command.help, rich_markup_mode=None)
        typer.echo(plain.get_help(context))
        raise typer.Exit


def create(
    context: typer.Context,
    model: Annotated[str, typer.Option(help="Hub name, folder, or mlp or cnn from scratch.")] = "",
    data: Annotated[str, typer.Option(help="File, folder, hub dataset, CID or campaign:N.")] = "",
    title: Annotated[str, typer.Option(help="Public name of the job. Default: what it trains.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    task: Annotated[Task | None, typer.Option(help="What the model learns. Default: inferred.")] = None,
    lora: Annotated[int | None, typer.Option(help="LoRA rank; 0 trains all weights.", min=0, max=MAX_LORA_RANK)] = None,
    head_only: Annotated[bool, typer.Option("--head-only", help="Freeze everything but the model's head.")] = False,
    epochs: Annotated[float | None, typer.Option(help="Passes over the data.", min=1e-9, max=1e5)] = None,
    steps: Annotated[int | None, typer.Option(help="Optimizer steps, instead of --epochs.", min=1)] = None,
    batch: Annotated[int | None, typer.Option(help="Global batch size.", min=1)] = None,
    micro_batch: Annotated[int | None, typer.Option(help="Samples computed at once.", min=1, max=1024)] = None,
    lr: Annotated[float | None, typer.Option(help="Peak learning rate.", min=1e-12, max=10)] = None,
    max_length: Annotated[int | None, typer.Option(help="Maximum tokens per sample.", min=4)] = None,
    image_size: Annotated[int | None, typer.Option(help="Image side in pixels.", min=8, max=4096)] = None,
    validation_split: Annotated[float | None, typer.Option(help="Fraction to hold out.", min=0, max=0.9)] = None,
    seed: Annotated[int, typer.Option(help="Random seed.", min=0, max=2**32)] = 1,
    min_trainers: Annotated[int, typer.Option(help="Trainers required to start.", min=1, max=64)] = 2,
    links: Annotated[Literal["home", "lan"] | None, typer.Option(help="Default: home, but lan on devnets.")] = None,
    local_steps: Annotated[int | None, typer.Option(help="Steps per all-reduce. Default: by --links.", min=1)] = None,
    browsers: Annotated[bool, typer.Option("--browsers", help="Admit browsers. Steps take longer.")] = False,
    file: Annotated[Path | None, typer.Option(callback=apply_job_file, is_eager=True, help="Options in TOML.")] = None,
    help_all: Annotated[
        bool, typer.Option("--help-all", callback=_print_all_options, is_eager=True, help="List all options.")
    ] = False,
    *,
    columns: ImportOptions,
    license_name: LicenseOption = "none",
    payment: PaymentOptions,
    request_id: RequestIdOption = "",
    wait: Annotated[bool, typer.Option(help="Follow the job, or leave it to a background node.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Create a training job and escrow its reward.

    Infers what you leave out, and shows time and cost before it asks. The model and data become public. Repeating the
    command resumes the job.

    Example: hydra-node job create --model distilbert/distilgpt2 --data a.jsonl
    """
    _check_options(context)
    for name in overridden_keys(context):
        output.note(f"--{name} replaces the value in {file}")
    client = node.client()
    key = ""
    if not dry_run:  # settle what needs no plan first, because planning takes long
        key = job_key(context)
        resumed = following.resume_opening(client, key, output)
        if resumed:
            session.run(following.resume(node, client, output, resumed, wait=wait))
            return
        payment.require_funds(client)

    def confirm(price: Quote) -> None:
        length = pluralize(price.spec.steps * price.spec.inner_steps, "step")
        reward = client.currency.format(price.offer.reward, "exact")
        # Somebody else's job file can name any path on this machine.
        session.confirm(output, f"Publish the data {data!r} and the model {model!r}, and escrow {reward} for {length}?")

    from hydra_node.cli.console.job_creation import JobCreation, choose_links

    given: dict[str, Any] = context.params | {"task": task}
    training = TrainingOptions(**{field.name: given[field.name] for field in fields(TrainingOptions)})
    network = choose_links(client, links, (local_steps or 1) if browsers else local_steps)
    creation = JobCreation(
        node, client, output, title, training, network, context.meta.get(SPEC_OVERRIDES, {}), payment
    )
    make_draft = partial(_draft, context, creation, columns)
    session.run(creation.run(make_draft, lambda _: key, confirm, dry_run=dry_run, wait=wait))


def _check_options(context: typer.Context) -> None:
    given = context.params
    for name, other in (("lora", "head_only"), ("steps", "epochs")):
        if given[name] is not None:
            reject_conflicts(context, f"--{name}", other)
    if not (given["model"] and given["data"]):
        raise InvalidOptionError("missing model or data", remedy="pass --model and --data")
    if any(isinstance(value, float) and math.isnan(value) for value in given.values()):
        raise InvalidOptionError("an option is nan", expected="a number")


def job_key(context: typer.Context) -> str:
    """Return the key by which a repeated command finds its job. A job file counts by the values that it sets."""
    return request_key(context, "model", "data", spec=context.meta.get(SPEC_OVERRIDES))


async def _campaign_dataset(creation: JobCreation, number: int) -> Cid:
    """Fetch the data that a campaign accepted, once it has ended, and return the dataset's CID."""
    campaign = await asyncio.to_thread(escrow_fields, creation.client, number, Kind.CAMPAIGN)
    if not campaign["ended_at"]:
        creation.output.note(f"waiting for the end of campaign {number}: {campaign['state'].label}")
    async with creation.node.guest(creation.client) as host:
        return await Sponsor(host, creation.client, creation.output.reporter()).build_dataset(number)


async def _draft(context: typer.Context, creation: JobCreation, columns: ImportOptions, ipfs: IpfsClient) -> Draft:
    """Resolve `--data`, importing the data if it is not a dataset yet, and draft the job."""
    from hydra_node.datasets import importing
    from hydra_node.roles.sponsor import planner

    def note(text: str) -> None:
        creation.output.event("note", text, message=text)

    given = context.params
    model = given["model"]
    data = given["data"]
    campaign = re.fullmatch(r"campaign:(\d+)", data)
    if campaign:
        reject_conflicts(context, "a campaign's data", *_READ_OPTIONS, "license_name")
        cid = await _campaign_dataset(creation, int(campaign[1]))
    elif re.fullmatch(r"baf[a-z2-7]{40,}", data) and not importing.file_cid(data):
        reject_conflicts(context, "a dataset CID", *_READ_OPTIONS, "license_name")
        cid = Cid.parse(data)
    else:
        read = creation.training.for_reading(columns.read_options(keep_unused=False))
        cid = await asyncio.to_thread(
            importing.create, ipfs, data, read, license_name=given["license_name"], report=note
        )
        creation.provisional.add(str(cid))
    return await asyncio.to_thread(planner.draft, ipfs, model, cid, creation.training, note)
