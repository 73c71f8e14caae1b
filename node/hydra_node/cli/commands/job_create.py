"""`hydra-node job create`."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperCommand, TyperOption

from hydra_node.cli.console.client_options import (
    NodeOptions,
    open_client,
)
from hydra_node.cli.console.data_options import GroupByOption, ImportOptions, LicenseOption, TestOption
from hydra_node.cli.console.groups import StrictCommand
from hydra_node.cli.console.job_file import SPEC_OVERRIDES, apply_job_file, overridden_keys
from hydra_node.cli.console.options import (
    RequestIdOption,
    reject_conflicts,
)
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.errors import InvalidOptionError
from hydra_node.models.options import DEFAULT_MEMORY, TrainingOptions
from hydra_node.models.recipe import MAX_LORA_RANK, Task
from hydra_node.roles.sponsor.jobs.price import DEVNET_REWARD
from hydra_node.roles.sponsor.jobs.request import JobRequest, PaymentOptions

_COMMON_OPTIONS = (
    "model",
    "data",
    "test",
    "out",
    "local",
    "reward",
    "label",
    "epochs",
    "batch",
    "lora",
    "file",
    "dry_run",
)


@dataclass(frozen=True, kw_only=True)
class TermOptions:
    """The options that become a request's `PaymentOptions`."""

    rate: Annotated[str, typer.Option(help="Pay per certified sample. Default: from --reward.")] = ""
    validator_fee: Annotated[str, typer.Option(help="The validators' part of --reward. Default: by work.")] = ""
    min_stake: Annotated[str, typer.Option(help="Stake per trainer. Default: up to four hours of pay.")] = ""
    audit_rate: Annotated[float | None, typer.Option(help="Fraction of steps to replay.", min=0, max=1)] = None
    window: Annotated[int | None, typer.Option(help="Seconds per phase of a vote. Default: by size.", min=1)] = None
    duration: Annotated[int | None, typer.Option(help="Time limit in seconds. Default: by size.", min=1)] = None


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
    data: Annotated[list[str], typer.Option(help="File, folder, hub name, CID or campaign:N. Repeatable.")] = [],
    test: TestOption = "",
    group_by: GroupByOption = [],
    title: Annotated[str, typer.Option(help="Public name of the job. Default: what it trains.")] = "",
    out: Annotated[Path | None, typer.Option(help="Folder to create for the trained model.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    local: Annotated[bool, typer.Option("--local", help="Train on this machine, with no network or wallet.")] = False,
    task: Annotated[Task | None, typer.Option(help="What the model learns. Default: inferred.")] = None,
    lora: Annotated[int | None, typer.Option(help="LoRA rank; 0 trains all weights.", min=0, max=MAX_LORA_RANK)] = None,
    head_only: Annotated[bool, typer.Option("--head-only", help="Freeze everything but the model's head.")] = False,
    epochs: Annotated[float | None, typer.Option(help="Passes over the data.", min=1e-9, max=1e5)] = None,
    steps: Annotated[int | None, typer.Option(help="Optimizer steps, instead of --epochs.", min=1)] = None,
    batch: Annotated[int | None, typer.Option(help="Global batch size.", min=1)] = None,
    micro_batch: Annotated[int | None, typer.Option(help="Most samples computed at once.", min=1, max=1024)] = None,
    lr: Annotated[float | None, typer.Option(help="Peak learning rate.", min=1e-12, max=10)] = None,
    max_length: Annotated[int | None, typer.Option(help="Maximum tokens per sample.", min=4)] = None,
    memory: Annotated[float, typer.Option(help="GB of the smallest machine to fit.", min=0.1)] = DEFAULT_MEMORY,
    image_size: Annotated[int | None, typer.Option(help="Image side in pixels.", min=8, max=4096)] = None,
    validation_split: Annotated[float | None, typer.Option(help="Fraction to hold out.", min=0, max=0.9)] = None,
    seed: Annotated[int, typer.Option(help="Random seed.", min=0, max=2**32)] = 1,
    min_trainers: Annotated[int, typer.Option(help="Trainers required to start.", min=1, max=64)] = 2,
    trainer: Annotated[list[str], typer.Option(help="Admit only this address or wallet. Repeatable.")] = [],
    links: Annotated[Literal["home", "lan"] | None, typer.Option(help="Default: home, but lan on devnets.")] = None,
    local_steps: Annotated[int | None, typer.Option(help="Steps per all-reduce; see the plan.", min=1)] = None,
    browsers: Annotated[bool, typer.Option("--browsers", help="Plan for phones too: larger steps.")] = False,
    file: Annotated[Path | None, typer.Option(callback=apply_job_file, is_eager=True, help="Options in TOML.")] = None,
    help_all: Annotated[
        bool, typer.Option("--help-all", callback=_print_all_options, is_eager=True, help="List all options.")
    ] = False,
    *,
    columns: ImportOptions,
    license_name: LicenseOption = "none",
    reward: Annotated[str, typer.Option(help=f"Total to escrow. Default, on devnets only: {DEVNET_REWARD}.")] = "",
    terms: TermOptions,
    request_id: RequestIdOption = "",
    wait: Annotated[bool, typer.Option(help="Follow the job, or leave it to a background node.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Train a model: as a paid job, or with --local on this machine.

    Infers what you leave out, and shows time and cost before it asks. A paid job's model and data become public.
    Repeating the command resumes it.

    Example: hydra-node job create --model distilbert/distilgpt2 --data a.jsonl
    """
    _check_options(context)
    for name in overridden_keys(context):
        output.note(f"--{name} replaces the value in {file}")
    request = JobRequest(
        model=model,
        data=data,
        test=test or None,
        group_by=group_by,
        reward=reward,
        title=title,
        columns=columns.read_options(),
        license_name=license_name,
        training=TrainingOptions(**{field.name: context.params[field.name] for field in fields(TrainingOptions)}),
        trainers=trainer,
        links=links,
        local_steps=local_steps,
        spec=context.meta.get(SPEC_OVERRIDES, {}),
        payment=PaymentOptions(**asdict(terms)),
        request_id=request_id,
    )
    client = open_client(output, node)
    if dry_run:
        client.plan_job(request, local=local)
    elif local:
        if out is None:
            raise InvalidOptionError("a local run needs a place for its model", remedy="pass --out FOLDER")
        client.train_locally(request, out)
    else:
        client.create_job(request, wait=wait, out=out)


def _check_options(context: typer.Context) -> None:
    given = context.params
    for name, other in (("lora", "head_only"), ("steps", "epochs")):
        if given[name] is not None:
            reject_conflicts(context, f"--{name}", other)
    if not given["wait"]:
        reject_conflicts(context, "--no-wait", "out", "local")
    if not (given["model"] and given["data"]):
        raise InvalidOptionError("missing model or data", remedy="pass --model and --data")
    if any(isinstance(value, float) and math.isnan(value) for value in given.values()):
        raise InvalidOptionError("an option is nan", expected="a number")
