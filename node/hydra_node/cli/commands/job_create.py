"""`hydra-node job create`: plan a training job, show its cost and escrow its reward."""

from __future__ import annotations

import asyncio
import math
import re
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from typer.core import TyperCommand, TyperOption

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.enums import Kind
from hydra_node.cli.console import session
from hydra_node.cli.console.data_options import ImportOptions, LicenseOption
from hydra_node.cli.console.job_file import JobFile
from hydra_node.cli.console.job_payment import PaymentOptions
from hydra_node.cli.console.jobs import SettledTimeout, require_job, resume_opening
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.options import InvalidOptionError, reject_conflicts
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.cli.console.request import RequestIdOption, request_key
from hydra_node.roles.sponsor.recipe import MAX_LORA_RANK, Network, Task

if TYPE_CHECKING:
    from hydra_node.cli.console.job_creation import JobCreation
    from hydra_node.ipfs.ipld.cid import Cid
    from hydra_node.ipfs.kubo.client import IpfsClient
    from hydra_node.roles.sponsor.draft import Draft
    from hydra_node.roles.sponsor.options import TrainingOptions
    from hydra_node.roles.sponsor.planner import Plan

_READ_OPTIONS = tuple(field.name for field in fields(ImportOptions))


_COMMON_OPTIONS = (
    "model",
    "data",
    "title",
    "reward",
    "label",
    "epochs",
    "batch",
    "lr",
    "lora",
    "file",
    "dry_run",
    "yes",
    "help_all",
)
_SPEC_OVERRIDES = "hydra.spec_overrides"  # a key of the context's `meta`


class CreateCommand(TyperCommand):
    """Adds the options in `--file` to the command line, and keeps `--help` to the common ones."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        given, _, _ = self.make_parser(ctx).parse_args(list(args))
        if given.get("file") is not None and not ctx.resilient_parsing:
            job_file = JobFile.read(Path(given["file"]))
            ctx.meta[_SPEC_OVERRIDES] = job_file.spec
            options = [each for each in self.params if isinstance(each, TyperOption)]
            args = job_file.arguments(options, given) + args
        return super().parse_args(ctx, args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        options = {each.name: each for each in self.params if isinstance(each, TyperOption)}
        rows = []
        for name in _COMMON_OPTIONS:
            option = options[name]
            value = "" if option.is_flag else option.metavar or name.upper()
            rows.append((f"{option.opts[0]} {value}", option.help))
        with formatter.section("Options"):
            formatter.write_dl(rows)


def _print_all_options(context: typer.Context, wanted: bool) -> None:
    if wanted:
        plain = TyperCommand("create", params=context.command.params, help=context.command.help, rich_markup_mode=None)
        typer.echo(plain.get_help(context))
        raise typer.Exit


def _training(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, **more)


def create(
    context: typer.Context,
    model: Annotated[str, typer.Option("--model", help="Hub name, folder, job:N, or mlp or cnn from scratch.")] = "",
    data: Annotated[str, typer.Option("--data", help="File, folder, hub dataset, CID or campaign:N.")] = "",
    title: Annotated[str, typer.Option(help="Public name of the job. Default: what it trains.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    task: Annotated[
        Task | None, _training("--task", f"One of {', '.join(Task)}. Default: inferred.", metavar="TASK")
    ] = None,
    lora: Annotated[
        int | None,
        _training(
            "--lora",
            "LoRA rank; 0 trains all weights. Default: by the model.",
            metavar="RANK",
            min=0,
            max=MAX_LORA_RANK,
        ),
    ] = None,
    head_only: Annotated[bool, _training("--head-only", "Freeze everything but the model's head.")] = False,
    epochs: Annotated[float | None, _training("--epochs", "Passes over the data.", min=1e-9, max=1e5)] = None,
    steps: Annotated[int | None, _training("--steps", "Optimizer steps, instead of --epochs.", min=1)] = None,
    batch: Annotated[int | None, _training("--batch", "Global batch size.", min=1)] = None,
    micro_batch: Annotated[
        int | None, _training("--micro-batch", "Samples computed at once. Default: by their size.", min=1, max=1024)
    ] = None,
    lr: Annotated[float | None, _training("--lr", "Peak learning rate.", min=1e-12, max=10)] = None,
    max_length: Annotated[int | None, _training("--max-length", "Maximum tokens per sample.", min=4)] = None,
    image_size: Annotated[int | None, _training("--image-size", "Image side in pixels.", min=8, max=4096)] = None,
    validation_split: Annotated[
        float | None, _training("--validation-split", "Fraction of the data to hold out.", min=0, max=0.9)
    ] = None,
    seed: Annotated[int, _training("--seed", "Random seed.", min=0, max=2**32)] = 1,
    min_trainers: Annotated[int, _training("--min-trainers", "Trainers required to start.", min=1, max=64)] = 2,
    links: Annotated[
        Literal["home", "lan"] | None,
        _training("--links", "The trainers' network: home or lan. Default: home, except on devnets.", metavar="KIND"),
    ] = None,
    local_steps: Annotated[
        int | None,
        _training("--local-steps", "Optimizer steps per all-reduce; 1 is synchronous. Default: from --links.", min=1),
    ] = None,
    browsers: Annotated[bool, _training("--browsers", "Admit browsers, through gateways. Steps take longer.")] = False,
    file: Annotated[Path | None, typer.Option(help="TOML job file that sets options by their names.")] = None,
    help_all: Annotated[
        bool, typer.Option("--help-all", callback=_print_all_options, is_eager=True, help="List all options.")
    ] = False,
    *,
    columns: ImportOptions,
    license_name: LicenseOption = "none",
    payment: PaymentOptions,
    request_id: RequestIdOption = "",
    timeout: SettledTimeout = None,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Serve the job until settled, or leave it to a background node.")
    ] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Create a training job and escrow its reward.

    Infers what you leave out, and shows time and cost before it asks. The model and data become public. Repeating the
    command resumes the job.

    Example: hydra-node job create --model distilbert/distilgpt2 --data a.jsonl
    """
    _check_options(context)
    overrides = context.meta.get(_SPEC_OVERRIDES, {})
    client = node.client()
    # These import torch, which takes seconds.
    from hydra_node.cli.console.job_creation import JobCreation
    from hydra_node.roles.sponsor.options import TrainingOptions

    creation = JobCreation(node, client, payment, output, title)
    key = None
    if not dry_run:
        key = job_key(context)
        resumed = resume_opening(client, key, output)
        if resumed:
            session.run(creation.serve(resumed, wait=wait, timeout=timeout))
            return
        creation.require_funds()
    given: dict[str, Any] = context.params | {"task": task}
    options = TrainingOptions(**{field.name: given[field.name] for field in fields(TrainingOptions)})
    network = creation.links(links, (local_steps or 1) if browsers else local_steps)

    async def make_draft(ipfs: IpfsClient) -> Draft:
        return await _draft(context, creation, ipfs, columns, options)

    with creation.discarding_unused():
        plan, price = session.run(creation.plan(make_draft, options, network, overrides))
        creation.show(plan, price, network)
        if model in tuple(Network):
            _warn_of_pixel_scale(output, plan)
        if dry_run:
            return
        length = pluralize(plan.spec.steps * plan.spec.inner_steps, "step")
        reward = client.currency.format(price.offer.reward, "exact")
        # Somebody else's job file can name any path on this machine.
        output.confirm(f"Publish the data {data!r} and the model {model!r}, and escrow {reward} for {length}?")
        session.run(creation.open(price, key, wait=wait, timeout=timeout))


def _check_options(context: typer.Context) -> None:
    given = context.params
    for name, other in (("lora", "head_only"), ("steps", "epochs")):
        if given[name]:
            reject_conflicts(context, f"--{name}", other)
    if not (given["model"] and given["data"]):
        raise InvalidOptionError("missing model or data", remedy="pass --model and --data")
    if any(isinstance(value, float) and math.isnan(value) for value in given.values()):
        raise InvalidOptionError("an option is nan", expected="a number")


def job_key(context: typer.Context) -> str:
    """Return the key by which a repeated command finds its job. A job file counts by the values that it sets."""
    return request_key(context, "model", "data", spec=context.meta.get(_SPEC_OVERRIDES))


async def _campaign_dataset(creation: JobCreation, number: int) -> Cid:
    """Fetch the data that a campaign accepted, once it has ended, and return the dataset's CID."""
    from hydra_node.roles.sponsor.funding import Sponsor

    campaign = await asyncio.to_thread(require_job, creation.client, number, Kind.CAMPAIGN)
    if not campaign["ended_at"]:
        creation.output.note(f"waiting for the end of campaign {number}: {campaign['state'].label}")
    async with creation.node.guest(creation.client) as host:
        return await Sponsor(host, creation.client, creation.output.reporter()).build_dataset(number)


async def _draft(
    context: typer.Context, creation: JobCreation, ipfs: IpfsClient, columns: ImportOptions, options: TrainingOptions
) -> Draft:
    """Resolve `--model` and `--data`, importing the data if it is not a dataset yet, and draft the job."""
    from hydra_node.datasets import importing
    from hydra_node.ipfs.ipld.cid import Cid
    from hydra_node.roles.sponsor import planner
    from hydra_node.roles.sponsor.export import find_model

    def note(text: str) -> None:
        creation.output.event("note", text, message=text)

    given = context.params
    model, data = given["model"], given["data"]
    earlier = re.fullmatch(r"job:(\d+)", model)
    if earlier:
        await asyncio.to_thread(require_job, creation.client, int(earlier[1]), Kind.TRAINING)
        model = await find_model(creation.client, ipfs, int(earlier[1]))
    campaign = re.fullmatch(r"campaign:(\d+)", data)
    if campaign:
        reject_conflicts(context, "a campaign's data", *_READ_OPTIONS, "license_name")
        cid = await _campaign_dataset(creation, int(campaign[1]))
    elif re.fullmatch(r"baf[a-z2-7]{40,}", data) and not importing.file_cid(data):
        reject_conflicts(context, "a dataset CID", *_READ_OPTIONS, "license_name")
        cid = Cid.parse(data)
    else:
        read = options.for_reading(columns.read_options(keep_unused=False))
        cid = await asyncio.to_thread(
            importing.create, ipfs, data, read, license_name=given["license_name"], report=note
        )
        creation.provisional.add(str(cid))
    return await asyncio.to_thread(planner.draft, ipfs, model, cid, options, note)


def _warn_of_pixel_scale(output: Output, plan: Plan) -> None:
    from hydra_node.cli.console import pixel_scale

    warning = pixel_scale.check_range(plan.examples.tensors["input"])
    if warning:
        output.event("unusual_scale", f"{warning}: import the data with --scale, set to the maximum pixel value")
