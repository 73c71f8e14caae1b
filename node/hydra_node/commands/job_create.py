"""`hydra-node job create`: plan a training job, show its cost and escrow its reward."""

from __future__ import annotations

import asyncio
import json
import math
import re
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.enums import Kind
from hydra_node.console import session
from hydra_node.console.data_options import FORMATS, ImportOptions, LicenseOption
from hydra_node.console.job_payment import PaymentOptions
from hydra_node.console.jobs import SettledTimeout, require_job, resume_opening
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import InvalidOptionError, reject_conflicts
from hydra_node.console.output import InteractiveOutput, Output
from hydra_node.console.request import RequestIdOption, request_key
from hydra_node.jobs.planning.recipe import MAX_LORA_RANK, Network, Task

if TYPE_CHECKING:
    from hydra_node.console.job_creation import JobCreation
    from hydra_node.jobs.planning.draft import Draft
    from hydra_node.jobs.planning.options import TrainingOptions
    from hydra_node.jobs.planning.planner import Plan
    from hydra_node.storage.kubo.client import IpfsClient

_READ_OPTIONS = tuple(field.name for field in fields(ImportOptions))


def _training(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Training", **more)


def create(
    context: typer.Context,
    model: Annotated[
        str, typer.Option("--model", help="Hub name, folder, job:N, or mlp or cnn to train from scratch.")
    ] = "",
    data: Annotated[str, typer.Option("--data", help=f"CID of a dataset, file or folder, or {FORMATS}.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    task: Annotated[Task | None, _training("--task", f"One of {', '.join(Task)}.", metavar="TASK")] = None,
    lora: Annotated[
        int | None, _training("--lora", "LoRA rank; 0 trains all weights.", min=0, max=MAX_LORA_RANK)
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
    spec: Annotated[
        Path | None, _training("--spec", "JSON file with spec fields to override, such as the optimizer.")
    ] = None,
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

    Infers the task and hyperparameters that you leave out, and shows time, traffic, disk and cost before it asks to
    escrow. The model and data become public. Once validators hold them, you may go offline. Repeating the command
    resumes the same job.

    Example: hydra-node job create --model distilbert/distilgpt2 --lora 8 --data chat.jsonl --reward 500
    """
    _check_options(context)
    overrides = _read_overrides(spec)
    client = node.client()
    # These import torch, which takes seconds.
    from hydra_node.console.job_creation import JobCreation
    from hydra_node.jobs.planning.options import TrainingOptions

    creation = JobCreation(node, client, payment, output)
    key = None
    if not dry_run:
        key = request_key(context, "spec", "model", "data")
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
        creation.show(plan, price)
        if model in tuple(Network):
            _warn_of_pixel_scale(output, plan)
        if dry_run:
            return
        length = pluralize(plan.spec.steps * plan.spec.inner_steps, "step")
        output.confirm(f"Escrow {client.currency.format(price.offer.reward, 'exact')} for {length}?")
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


def _read_overrides(path: Path | None) -> dict[str, Any]:
    if path is None:
        return {}
    try:
        overrides = json.loads(path.read_bytes())
    except OSError as error:
        raise InvalidOptionError(f"cannot read {path} ({error.strerror})", remedy="check the path") from None
    except (ValueError, RecursionError) as error:
        raise InvalidOptionError(f"{path} is not valid JSON ({error})") from None
    if not isinstance(overrides, dict):
        raise InvalidOptionError(f"{path} holds no JSON object", expected='spec fields, such as {"codec": "int8"}')
    return overrides


async def _draft(
    context: typer.Context, creation: JobCreation, ipfs: IpfsClient, columns: ImportOptions, options: TrainingOptions
) -> Draft:
    """Resolve `--model` and `--data`, importing the data if it is not a dataset yet, and draft the job."""
    from hydra_node.datasets import local
    from hydra_node.jobs.export import find_model
    from hydra_node.jobs.planning import planner
    from hydra_node.storage.ipld.cid import Cid

    def note(text: str) -> None:
        creation.output.event("note", text, message=text)

    given = context.params
    model, data = given["model"], given["data"]
    earlier = re.fullmatch(r"job:(\d+)", model)
    if earlier:
        await asyncio.to_thread(require_job, creation.client, int(earlier[1]), Kind.TRAINING)
        model = await find_model(creation.client, ipfs, int(earlier[1]))
    if re.fullmatch(r"baf[a-z2-7]{40,}", data) and not local.file_cid(data):
        reject_conflicts(context, "a dataset CID", *_READ_OPTIONS, "license_name")
        cid = Cid.parse(data)
    else:
        read = options.for_reading(columns.read_options(keep_unused=False))
        cid = await asyncio.to_thread(local.create, ipfs, data, read, license_name=given["license_name"], report=note)
        creation.provisional.add(str(cid))
    return await asyncio.to_thread(planner.draft, ipfs, model, cid, options, note)


def _warn_of_pixel_scale(output: Output, plan: Plan) -> None:
    from hydra_node.console import pixel_scale

    warning = pixel_scale.check_range(plan.examples.tensors["input"])
    if warning:
        output.event("unusual_scale", f"{warning}: import the data with --scale, set to the maximum pixel value")
