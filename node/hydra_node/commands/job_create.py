"""`hydra-node job create`: plan a training job, show its cost and escrow its reward."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, fields
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from hydra_node.allocator import release_freed_memory
from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.console import data_options, session
from hydra_node.console.confirm import confirm
from hydra_node.console.jobs import SettledTimeout, require_job, serve_until_settled
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    InvalidOptionError,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    YesOption,
    positive_amount,
    reject_conflicts,
    require_tokens,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for

if TYPE_CHECKING:
    from hydra_node.chain.bindings.structs import TrainingTerms
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.jobs.planning.estimate import Estimate
    from hydra_node.jobs.planning.planner import Plan
    from hydra_node.storage.kubo.client import IpfsClient
    from hydra_node.training.config.spec import TrainingSpec

_READ_OPTIONS = ("label", "text", "image", "prompt", "completion", "messages", "drop", "split", "encoding", "scale")
_MODEL_OPTIONS = ("model", "data", "task", "lora", "head_only", "epochs", "lr", "max_length", "image_size")
_PRESET_OPTIONS = ("steps", "batch", "round_steps", "seed", "audit_rate", "min_trainers")
_FIXED_RATE, _FIXED_FEE = "0.015 HYDRA", "5 HYDRA"


def _training(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Training", **more)


def _payment(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Payment and audits", **more)


def create(
    context: typer.Context,
    model: Annotated[
        str, typer.Option("--model", help="Hub name, folder, job:N, or mlp, cnn or resnet to train from scratch.")
    ] = "",
    data: Annotated[str, typer.Option("--data", help=f"Dataset CID, or {data_options.FORMATS}.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    spec: Annotated[Path | None, typer.Option("--spec", help="JSON job spec; see docs/reference/training.md.")] = None,
    dataset: Annotated[str, typer.Option("--dataset", help="CID of 8x8 digits, for the tutorials' model.")] = "",
    task: Annotated[
        Literal["causal-lm", "text-classification", "image-classification"] | None,
        _training("--task", "causal-lm, text-classification or image-classification.", metavar="TASK"),
    ] = None,
    lora: Annotated[int, _training("--lora", "Train LoRA adapters of this rank.", min=0, max=1024)] = 0,
    head_only: Annotated[bool, _training("--head-only", "Freeze everything but the model's head.")] = False,
    epochs: Annotated[float | None, _training("--epochs", "Passes over the data.", min=1e-9, max=1e5)] = None,
    steps: Annotated[int | None, _training("--steps", "Optimizer steps, instead of --epochs.", min=1)] = None,
    batch: Annotated[int | None, _training("--batch", "Global batch size.", min=1)] = None,
    lr: Annotated[float | None, _training("--lr", "Peak learning rate.", min=1e-12, max=10)] = None,
    max_length: Annotated[int | None, _training("--max-length", "Maximum tokens per sample.", min=4)] = None,
    image_size: Annotated[int | None, _training("--image-size", "Image side in pixels.", min=8, max=4096)] = None,
    validation_split: Annotated[
        float | None, _training("--validation-split", "Fraction of the data to hold out.", min=0, max=0.9)
    ] = None,
    seed: Annotated[int, _training("--seed", "Random seed.", min=0, max=2**32)] = 1,
    min_trainers: Annotated[int, _training("--min-trainers", "Trainers required to start.", min=1, max=64)] = 2,
    label: data_options.LabelColumn = "",
    text: data_options.TextColumn = "",
    image: data_options.ImageColumn = "",
    prompt: data_options.PromptColumn = "",
    completion: data_options.CompletionColumn = "",
    messages: data_options.MessagesColumn = "",
    drop: data_options.DropColumns = [],
    split: data_options.SplitOption = "",
    encoding: data_options.EncodingOption = "",
    scale: data_options.ScaleOption = None,
    license_name: data_options.LicenseOption = "none",
    reward: Annotated[str, _payment("--reward", "Total reward to escrow.")] = "2000 HYDRA",
    rate: Annotated[
        str, _payment("--rate", f"Pay per verified sample. Default: from --reward with --model, else {_FIXED_RATE}.")
    ] = "",
    audit_fee: Annotated[
        str,
        _payment("--audit-fee", f"Per validator and round. Default: from --reward with --model, else {_FIXED_FEE}."),
    ] = "",
    audit_rate: Annotated[float | None, _payment("--audit-rate", "Fraction of work to audit.", min=0, max=1)] = None,
    min_stake: Annotated[str, _payment("--min-stake", "Minimum stake per trainer.")] = "100 HYDRA",
    penalty: Annotated[str, _payment("--penalty", "Stake slashed for failing an audit.")] = "100 HYDRA",
    round_steps: Annotated[int | None, _payment("--round-steps", "Steps per on-chain post.", min=1, max=1000)] = None,
    post_seconds: Annotated[int, _payment("--post-seconds", "Grace period for posting a round.", min=1)] = 60,
    timeout: SettledTimeout = None,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Serve the job until it is settled.")] = True,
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
    """Create a training job and escrow its reward.

    Infers the task and hyperparameters that you leave out, and shows time, traffic, disk and cost before it asks to
    escrow. Serves the model and data, which become public, until the job is settled, then refunds unspent escrow.

    Example: hydra-node job create --model distilbert/distilgpt2 --lora 8 --data chat.jsonl --reward "500 HYDRA"
    """
    from hydra_node.campaigns.sponsor import Sponsor

    _check_options(context)
    node = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    given = _read_spec(node, spec) if spec else _preset(context.params) if dataset else None
    if given:
        rate, audit_fee = rate or _FIXED_RATE, audit_fee or _FIXED_FEE
    offer = _Offer(
        positive_amount(reward),
        positive_amount(rate) if rate else None,
        positive_amount(audit_fee) if audit_fee else None,
        positive_amount(min_stake),
        positive_amount(penalty),
        post_seconds,
        choose_audit_rate=given is None and audit_rate is None,
    )
    client, output = node.client(), Output(as_json)
    if given:
        offer.apply(client, given)  # fail before fetching anything
    if not dry_run:
        require_tokens(client, offer.reward)

    async def prepare() -> tuple[Plan, TrainingTerms]:
        from hydra_node.jobs.planning import planner

        async with node.host(client) as host:
            drafted = given or await _draft(context, client, host.ipfs, output, provisional)
            provisional.update((drafted.dataset, drafted.weights))
            drafted, terms = await asyncio.to_thread(offer.apply, client, drafted)
            with waiting_for("the dataset and the calibration of the audit"):
                return await asyncio.to_thread(planner.finalize, host.ipfs, drafted), terms

    with _provisional_pins(node) as provisional:
        plan, terms = session.run(prepare())
        release_freed_memory()
        provisional.add(plan.spec.weights)
        needs = _show_plan(output, client, plan, terms)
        if dry_run:
            return
        confirm(f"Escrow {format_hydra(offer.reward)} for {pluralize(terms.steps, 'step')}?", yes=yes, as_json=as_json)
        provisional.clear()

    async def open_job(job: TrainingSpec) -> None:
        async with node.host(client) as host:
            sponsor, seconds = Sponsor(host, client, output.reporter()), needs.slow_link_seconds
            number = await sponsor.open_job(
                job.canonical_bytes(), job.digest(), offer.reward, terms, job.global_batch, expected_seconds=seconds
            )
            if wait:
                await serve_until_settled(sponsor, output, number, wallet, timeout)
            else:
                hint = "the job is unavailable while this node is offline; to serve it until it is settled, run"
                output.event("not_serving", f"{hint}: hydra-node job wait {number} --wallet {wallet}", job=number)

    session.run(open_job(plan.spec))


@dataclass(frozen=True, slots=True)
class _Offer:
    """The sponsor's amounts in wei. Those that are None follow from the reward."""

    reward: int
    rate: int | None
    audit_fee: int | None
    min_stake: int
    penalty: int
    post_seconds: int
    choose_audit_rate: bool

    def apply(self, client: ChainClient, spec: TrainingSpec) -> tuple[TrainingSpec, TrainingTerms]:
        """Return the spec with its final audit rate, and its checked on-chain terms."""
        from hydra_node.campaigns.terms import check_training
        from hydra_node.chain.bindings.structs import TrainingTerms
        from hydra_node.jobs.planning.estimate import split_reward
        from hydra_node.training.config import deterrence

        rate, fee = split_reward(spec, self.reward, _validators(client) or 1, self.audit_fee)
        terms = TrainingTerms(
            rate_per_sample=self.rate or rate,
            min_stake=self.min_stake,
            penalty=self.penalty,
            audit_fee=fee,
            steps=spec.steps,
            round_steps=spec.round_steps,
            post_seconds=self.post_seconds,
        )
        if self.choose_audit_rate:
            needed = deterrence.required_rate(terms.rate_per_sample * spec.global_batch, self.penalty)
            spec = spec.model_copy(update={"audit_rate": max(spec.audit_rate, math.ceil(100 * needed) / 100)})
        if not terms.rate_per_sample:
            raise InvalidOptionError("the reward leaves no pay for trainers", remedy="raise it, or lower --audit-fee")
        check_training(client, terms, self.reward, spec.steps * spec.global_batch)
        deterrence.check(terms.rate_per_sample, spec.global_batch, terms.penalty, spec.audit_rate)
        return spec, terms


def _check_options(context: typer.Context) -> None:
    given, model_only = context.params, (*_MODEL_OPTIONS, *_READ_OPTIONS, "validation_split", "license_name")
    exclusive = {
        "spec": ("dataset", *_PRESET_OPTIONS, *model_only),
        "dataset": model_only,
        "lora": ("head_only",),
        "steps": ("epochs",),
    }
    for name, others in exclusive.items():
        if given[name]:
            reject_conflicts(context, f"--{name}", *others)
    if not (given["spec"] or given["dataset"] or (given["model"] and given["data"])):
        raise InvalidOptionError("missing job spec", remedy="pass --model and --data, or --spec FILE")
    if any(isinstance(value, float) and math.isnan(value) for value in given.values()):
        raise InvalidOptionError("an option is nan", expected="a number")


def _preset(given: dict[str, Any]) -> TrainingSpec:
    from hydra_node.training.config.presets import digits_spec

    chosen = {name.replace("batch", "global_batch"): given[name] for name in _PRESET_OPTIONS if given[name] is not None}
    return digits_spec(given["dataset"], **chosen)


def _read_spec(node: NodeOptions, path: Path) -> TrainingSpec:
    from hydra_node.datasets.sharded import open_dataset
    from hydra_node.storage.ipld.cid import Cid
    from hydra_node.training.config.spec import parse_draft

    async def count_samples(dataset: str) -> int:
        async with node.host(node.client()) as host:
            with waiting_for("a peer to provide the dataset"):
                return len(await asyncio.to_thread(open_dataset, host.ipfs, Cid.parse(dataset)))

    try:
        return parse_draft(path.read_bytes(), lambda cid: session.run(count_samples(cid)))
    except OSError as error:
        raise InvalidOptionError(f"cannot read {path} ({error.strerror})", remedy="check the path") from None


async def _draft(
    context: typer.Context, client: ChainClient, ipfs: IpfsClient, output: Output, provisional: set[str]
) -> TrainingSpec:
    """Draft the spec of `--model` and `--data`. Data that is imported for it is added to `provisional`."""
    from hydra_node.chain.enums import Kind
    from hydra_node.datasets import local
    from hydra_node.datasets.readers import ReadOptions
    from hydra_node.jobs.export import find_model
    from hydra_node.jobs.planning import planner
    from hydra_node.jobs.planning.options import TrainingOptions
    from hydra_node.storage.ipld.cid import Cid

    def note(text: str) -> None:
        output.event("note", text, message=text)

    given = context.params
    model, data = given["model"], given["data"]
    if earlier := re.fullmatch(r"job:(\d+)", model):
        await asyncio.to_thread(require_job, client, int(earlier[1]), Kind.TRAINING)
        model = await find_model(client, ipfs, int(earlier[1]))
    if re.fullmatch(r"baf[a-z2-7]{40,}", data):
        reject_conflicts(context, "a dataset CID", *_READ_OPTIONS, "license_name")
        cid = Cid.parse(data)
    else:
        read = ReadOptions(**{name: given[name] for name in _READ_OPTIONS}, keep_unused=False)
        cid = await asyncio.to_thread(local.create, ipfs, data, read, license_name=given["license_name"], report=note)
        provisional.add(str(cid))
    options = TrainingOptions(**{field.name: given[field.name] for field in fields(TrainingOptions)})
    return await asyncio.to_thread(planner.draft, ipfs, model, cid, options, note)


@contextlib.contextmanager
def _provisional_pins(node: NodeOptions) -> Iterator[set[str]]:
    """Yield a set of CIDs, whose content is deleted on exit unless it was already pinned on entry."""
    from hydra_node.storage.blockstore.store import BlockStore

    store = BlockStore(node.folder / "store")
    before, provisional = store.pins().keys(), set[str]()
    try:
        yield provisional
    finally:
        if unused := [cid for cid in store.pins().keys() - before if str(cid) in provisional]:
            store.discard(*unused)


def _validators(client: ChainClient) -> int:
    from hydra_node.chain.enums import Role

    return len(client.stakes.operators(Role.VALIDATOR))


def _show_plan(output: Output, client: ChainClient, plan: Plan, terms: TrainingTerms) -> Estimate:
    from rich.filesize import decimal

    from hydra_node.console import pixel_scale
    from hydra_node.jobs.planning.estimate import audit_fees, estimate
    from hydra_node.training.config.spec import describe_model
    from hydra_node.training.engine.profiler import state_bytes

    spec, validators = plan.spec, _validators(client)
    needs = estimate(spec, plan.samples_per_s, plan.input_bytes, validators or 1)
    samples, pretrained = spec.steps * spec.global_batch, spec.model.family == "pretrained"
    pay, fees = samples * terms.rate_per_sample, audit_fees(spec, validators or 1) * terms.audit_fee
    tolerance = f"paid within a relative error of {spec.tolerance.accept:g}, slashed beyond {spec.tolerance.reject:g}"
    lines = {
        "model": describe_model(spec),
        "data": f"{plan.train:,} training and {plan.validation:,} validation samples; all rows become public",
        "training": f"{spec.steps:,} steps of {spec.global_batch:,} samples ({samples / plan.train:.3g} epochs), "
        f"learning rate {spec.optimizer.lr:g}{', dropout off, BatchNorm frozen' if pretrained else ''}",
        "audits": f"at least {100 * spec.audit_rate:g}% of the work; {tolerance}" if spec.audit_rate else "none",
        "time": f"{timedelta(seconds=needs.lan_seconds)} on a LAN, {timedelta(seconds=needs.slow_link_seconds)} at "
        f"{spec.min_link_speed * 8 / 1e6:g} Mbit/s, with {pluralize(spec.min_trainers, 'trainer')} as fast as one "
        f"core here ({plan.samples_per_s:,.1f} samples/s)",
        "traffic": f"{decimal(needs.download_bytes)} to download, then {decimal(needs.upload_bytes)} sent per trainer",
        "disk": f"about {decimal(needs.disk_bytes)} per trainer, freed after the settlement",
        "memory": f"{decimal(state_bytes(spec))} per trainer, plus PyTorch and activations",
        "cost": f"{format_hydra(pay)} for trainers ({format_hydra(terms.rate_per_sample)} per sample) and up to "
        f"{format_hydra(fees)} for audits; the rest is refunded",
    }
    if pretrained and not getattr(spec.model, "frozen", 0) and needs.slow_link_seconds > 10 * needs.lan_seconds:
        lines["hint"] = "for trainers on home links, --lora 8 needs a small fraction of this traffic and disk"
    output.event(
        "plan",
        "\n".join(f"{name + ':':<10}{line}" for name, line in lines.items()),
        spec=spec.model_dump(mode="json"),
        train_samples=plan.train,
        validation_samples=plan.validation,
        samples_per_s=plan.samples_per_s,
        rate_wei=terms.rate_per_sample,
        cost_wei=pay + fees,
        **needs._asdict(),
    )
    if not pretrained and (warning := pixel_scale.check_range(plan.examples.features)):
        hint = 'pass --scale with --data, or set "scale" in a --spec file; see docs/reference/training.md'
        output.event("unusual_scale", f"{warning}: {hint}", scale=spec.scale)
    if not validators:
        hint = "training can start, but the job cannot settle until it is audited"
        output.event("no_validators", f"this chain has no validators yet: {hint}")
    return needs
