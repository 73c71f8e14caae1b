"""`hydra-node job create`: plan a training job, show its cost and escrow its reward."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, fields
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from hydra_node.allocator import release_freed_memory
from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.chain.enums import Kind
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.console import session
from hydra_node.console.data_options import FORMATS, ImportOptions, LicenseOption
from hydra_node.console.jobs import (
    SettledTimeout,
    require_job,
    resume_opening,
    serve_until_accepted,
    serve_until_settled,
)
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import InvalidOptionError, positive_amount, reject_conflicts, require_tokens
from hydra_node.console.output import InteractiveOutput, Output
from hydra_node.console.progress import waiting_for
from hydra_node.console.request import RequestIdOption, request_key

if TYPE_CHECKING:
    from hydra_node.campaigns.terms import Offer
    from hydra_node.chain.bindings.structs import TrainingTerms
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.jobs.planning.estimate import Estimate
    from hydra_node.jobs.planning.planner import Plan
    from hydra_node.storage.kubo.client import IpfsClient
    from hydra_node.training.config.spec import TrainingSpec

_READ_OPTIONS = tuple(field.name for field in fields(ImportOptions))
_MODEL_OPTIONS = ("model", "data", "task", "lora", "head_only", "epochs", "lr", "max_length", "image_size", "browsers")
_PRESET_OPTIONS = ("steps", "batch", "round_steps", "seed", "audit_rate", "min_trainers")
_FIXED_RATE = "0.015 HYDRA"
_JOIN_SECONDS = 24 * 3600  # added to the default duration, for trainers to find the job


def _training(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Training", **more)


def _payment(name: str, text: str, **more: Any) -> Any:
    return typer.Option(name, help=text, rich_help_panel="Payment and audits", **more)


def create(
    context: typer.Context,
    model: Annotated[
        str, typer.Option("--model", help="Hub name, folder, job:N, or mlp or cnn to train from scratch.")
    ] = "",
    data: Annotated[str, typer.Option("--data", help=f"CID of a dataset, file or folder, or {FORMATS}.")] = "",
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
    links: Annotated[
        Literal["home", "lan"] | None,
        _training("--links", "The trainers' network: home or lan. Default: home, except on devnets.", metavar="KIND"),
    ] = None,
    local_steps: Annotated[
        int | None,
        _training("--local-steps", "Optimizer steps per all-reduce; 1 is synchronous. Default: from --links.", min=1),
    ] = None,
    browsers: Annotated[bool, _training("--browsers", "Admit browsers, through gateways. Steps take longer.")] = False,
    *,
    columns: ImportOptions,
    license_name: LicenseOption = "none",
    reward: Annotated[str, _payment("--reward", "Total reward to escrow.")] = "2000 HYDRA",
    rate: Annotated[
        str, _payment("--rate", f"Pay per verified sample. Default: from --reward with --model, else {_FIXED_RATE}.")
    ] = "",
    validator_fee: Annotated[str, _payment("--validator-fee", "The validators' part of --reward. Default: 5%.")] = "",
    window: Annotated[int | None, _payment("--window", "Seconds per phase of a vote. Default: by size.", min=1)] = None,
    duration: Annotated[int | None, _payment("--duration", "Time limit in seconds. Default: by size.", min=1)] = None,
    audit_rate: Annotated[float | None, _payment("--audit-rate", "Fraction of work to audit.", min=0, max=1)] = None,
    min_stake: Annotated[str, _payment("--min-stake", "Stake per trainer, lost for cheating.")] = "100 HYDRA",
    round_steps: Annotated[int | None, _payment("--round-steps", "Steps per on-chain post.", min=1, max=1000)] = None,
    post_seconds: Annotated[
        int | None, _payment("--post-seconds", "Grace period for posting a round. Default: 60, or --window.", min=1)
    ] = None,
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

    Example: hydra-node job create --model distilbert/distilgpt2 --lora 8 --data chat.jsonl --reward "500 HYDRA"
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.campaigns.terms import default_fee
    from hydra_node.jobs.job import publish_inputs

    _check_options(context)
    given = _read_spec(node, spec) if spec else _preset(context.params) if dataset else None
    client, total = node.client(), positive_amount(reward)

    async def serve(opening: Callable[[Sponsor], Awaitable[int]] | int) -> None:
        async with node.shared(client) as host:
            sponsor = Sponsor(host, client, output.reporter())
            number = opening if isinstance(opening, int) else await opening(sponsor)
            await asyncio.to_thread(publish_inputs, client, host.ipfs, number)
            if wait:
                await serve_until_settled(sponsor, output, number, timeout)
            else:
                await serve_until_accepted(sponsor, output, number, node)

    key = None if dry_run else request_key(context, "spec", "model", "data")
    if key and (resumed := resume_opening(client, key, output)):
        session.run(serve(resumed))
        return
    payment = _Payment(
        total,
        positive_amount(rate or _FIXED_RATE) if rate or given else None,
        positive_amount(validator_fee) if validator_fee else default_fee(client, total),
        positive_amount(min_stake),
        post_seconds or min(60, window or 60),
        window,
        duration,
        choose_audit_rate=given is None and audit_rate is None,
    )
    if not dry_run:
        require_tokens(client, total + client.escrow.opening_fee(total))
    if given:
        payment.apply(client, given)  # fail before fetching anything

    async def prepare() -> tuple[Plan, TrainingTerms]:
        from hydra_node.jobs.planning import planner
        from hydra_node.jobs.planning.links import Links

        network = Links(
            links or ("lan" if client.deployment.chain_id in LOCAL_CHAINS else "home"), 1 if browsers else local_steps
        )
        async with node.guest(client) as host:
            drafted = given or await _draft(context, columns, client, host.ipfs, output, provisional)
            provisional.update((drafted.dataset, drafted.weights))
            await asyncio.to_thread(payment.apply, client, drafted)  # fail before the calibration
            with waiting_for("the dataset and the calibration of the audit"):
                plan = await asyncio.to_thread(planner.finalize, host.ipfs, drafted, None if spec else network)
            final, terms = await asyncio.to_thread(payment.apply, client, plan.spec)
            return plan._replace(spec=final), terms

    with _provisional_pins(node) as provisional:
        plan, terms = session.run(prepare())
        release_freed_memory()
        provisional.add(plan.spec.weights)
        offer, needs = payment.schedule(client, plan.spec, terms, plan.samples_per_s, plan.input_bytes)
        _show_plan(output, client, plan, offer, terms, needs)
        _check_acceptable(output, client, plan, offer.window)
        if dry_run:
            return
        output.confirm(f"Escrow {format_hydra(offer.reward, 'exact')} for {pluralize(terms.steps, 'step')}?")
        provisional.clear()

    async def open_job(sponsor: Sponsor) -> int:
        job = plan.spec
        return await sponsor.open_job(job.canonical_bytes(), job.digest(), offer, terms, job.global_batch, key=key)

    session.run(serve(open_job))


@dataclass(frozen=True, slots=True)
class _Payment:
    """The sponsor's amounts in wei and periods in seconds. Those that are None follow from the job's size."""

    reward: int
    rate: int | None
    validator_fee: int
    stake: int
    post_seconds: int
    window: int | None
    duration: int | None
    choose_audit_rate: bool

    def apply(self, client: ChainClient, spec: TrainingSpec) -> tuple[TrainingSpec, TrainingTerms]:
        """Return the spec with its final audit rate, and its checked on-chain terms."""
        from hydra_node.chain.bindings.structs import TrainingTerms
        from hydra_node.jobs.planning.estimate import sample_rate
        from hydra_node.jobs.planning.links import LOCAL_AUDIT_RATE
        from hydra_node.training.config import deterrence

        if not (rate := self.rate or sample_rate(spec, self.reward - self.validator_fee)):
            raise InvalidOptionError(
                "the reward leaves no pay for trainers",
                expected=f"more than the validator fee of {format_hydra(self.validator_fee, 'up')}",
                remedy="raise --reward",
            )
        if self.choose_audit_rate:
            needed = deterrence.required_rate(rate * spec.global_batch, self.stake)
            least = LOCAL_AUDIT_RATE if spec.local else spec.audit_rate
            spec = spec.model_copy(update={"audit_rate": max(least, math.ceil(100 * needed) / 100)})
        terms = TrainingTerms(rate, self.stake, spec.steps, spec.round_steps, self.post_seconds, spec.min_trainers)
        self.schedule(client, spec, terms, math.inf, 0)
        deterrence.check(rate, spec.global_batch, self.stake, spec.audit_rate)
        return spec, terms

    def schedule(
        self, client: ChainClient, spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, input_bytes: int
    ) -> tuple[Offer, Estimate]:
        """Return the checked offer and the estimate behind it, given this machine's throughput."""
        from hydra_node.campaigns.terms import Offer, check_training, default_window
        from hydra_node.jobs.planning.estimate import audit_window, estimate, with_margin

        limits, needs = client.escrow.limits(), estimate(spec, samples_per_s, input_bytes, _auditors(client) or 1)
        window = default_window(client, with_margin(audit_window(spec, samples_per_s, input_bytes), limits.max_window))
        duration = _JOIN_SECONDS + with_margin(
            needs.slow_link_seconds + round(spec.steps * spec.browser_wait), limits.max_duration - _JOIN_SECONDS
        )
        offer = Offer(self.reward, self.validator_fee, self.duration or duration, self.window or window)
        check_training(client, offer, terms, spec.steps * spec.global_batch)
        return offer, needs


def _check_options(context: typer.Context) -> None:
    given, model_only = context.params, (*_MODEL_OPTIONS, *_READ_OPTIONS, "validation_split", "license_name")
    exclusive = {
        "spec": ("dataset", "links", "local_steps", *_PRESET_OPTIONS, *model_only),
        "dataset": model_only,
        "lora": ("head_only",),
        "steps": ("epochs",),
        "browsers": ("local_steps",),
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
        async with node.guest(node.client()) as host:
            with waiting_for("a peer to provide the dataset"):
                return len(await asyncio.to_thread(open_dataset, host.ipfs, Cid.parse(dataset)))

    try:
        return parse_draft(path.read_bytes(), lambda cid: session.run(count_samples(cid)))
    except OSError as error:
        raise InvalidOptionError(f"cannot read {path} ({error.strerror})", remedy="check the path") from None


async def _draft(
    context: typer.Context,
    columns: ImportOptions,
    client: ChainClient,
    ipfs: IpfsClient,
    output: Output,
    provisional: set[str],
) -> TrainingSpec:
    """Draft the spec of `--model` and `--data`. Data that is imported for it is added to `provisional`."""
    from hydra_node.datasets import local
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
    if re.fullmatch(r"baf[a-z2-7]{40,}", data) and not local.file_cid(data):
        reject_conflicts(context, "a dataset CID", *_READ_OPTIONS, "license_name")
        cid = Cid.parse(data)
    else:
        read = columns.read_options(keep_unused=False)
        cid = await asyncio.to_thread(local.create, ipfs, data, read, license_name=given["license_name"], report=note)
        provisional.add(str(cid))
    options = TrainingOptions(**{field.name: given[field.name] for field in fields(TrainingOptions)})
    return await asyncio.to_thread(planner.draft, ipfs, model, cid, options, note)


@contextlib.contextmanager
def _provisional_pins(node: NodeOptions) -> Iterator[set[str]]:
    """Yield a set of CIDs, whose content is deleted on exit unless it was already pinned on entry."""
    store = node.block_store()
    before, provisional = store.pins(), set[str]()
    try:
        yield provisional
    finally:
        if unused := [cid for cid in store.pins() - before if str(cid) in provisional]:
            store.discard(*unused)


def _auditors(client: ChainClient) -> int:
    """Return the largest possible number of validators in a drawn committee."""
    weights = client.stakes.validators_at(chain_time(client.rpc)).weights
    return min(sum(weight > 0 for weight in weights), client.committees.tickets())


def _check_acceptable(output: Output, client: ChainClient, plan: Plan, window: int) -> None:
    """Refuse a job that all validators would decline and warn of one that they may, since opening it burns a fee."""
    from hydra_node.jobs.planning.estimate import audit_window, check_ceilings

    check_ceilings(client.deployment.chain_id, plan.spec, plan.input_bytes, plan.activation_bytes)
    if window < (needed := audit_window(plan.spec, plan.samples_per_s)):
        text = f"validators as fast as this machine will decline a window below {needed:,} s"
        output.event("short_window", f"{text}, and the opening fee is then lost: raise --window", needed_seconds=needed)


def _show_plan(
    output: Output, client: ChainClient, plan: Plan, offer: Offer, terms: TrainingTerms, needs: Estimate
) -> None:
    from rich.filesize import decimal

    from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
    from hydra_node.console import pixel_scale
    from hydra_node.training.config.spec import describe_model, vector_format
    from hydra_node.training.engine.profiler import state_bytes

    spec, opening_fee = plan.spec, client.escrow.opening_fee(offer.reward)
    samples, pretrained = spec.steps * spec.global_batch, spec.model.family == "pretrained"
    pay, fees = samples * terms.rate_per_sample, offer.validator_fee
    tolerance = f"paid within a relative error of {spec.tolerance.accept:g}, slashed beyond {spec.tolerance.reject:g}"
    mode = f"DiLoCo: {pluralize(spec.steps, 'outer step')} of {spec.inner_steps} local steps" if spec.local else ""
    lines = {
        "model": describe_model(spec),
        "data": f"{plan.train:,} training and {plan.validation:,} validation samples; all rows become public",
        "training": f"{spec.steps * spec.inner_steps:,} steps of {spec.global_batch // spec.inner_steps:,} samples "
        f"({samples / plan.train:.3g} epochs), learning rate {spec.optimizer.lr:g}"
        f"{', dropout off, BatchNorm frozen' if pretrained else ''}",
        "exchange": f"{mode or 'synchronous'}, {spec.codec} vectors of {decimal(vector_format(spec).width)}",
        "audits": f"at least {100 * spec.audit_rate:g}% of the work; {tolerance}" if spec.audit_rate else "none",
        "time": f"{timedelta(seconds=needs.lan_seconds)} on a LAN, {timedelta(seconds=needs.slow_link_seconds)} at "
        f"{spec.min_link_speed * 8 / 1e6:g} Mbit/s, with {pluralize(spec.min_trainers, 'trainer')} as fast as one "
        f"core here ({plan.samples_per_s:,.1f} samples/s)",
        "traffic": f"{decimal(needs.download_bytes)} to download, then {decimal(needs.upload_bytes)} sent per trainer",
        "disk": f"about {decimal(needs.disk_bytes)} per trainer, freed after the settlement",
        "memory": f"{decimal(state_bytes(spec))} per trainer, plus PyTorch and activations",
        "cost": f"{format_hydra(pay, 'up')} for trainers "
        f"({format_hydra(terms.rate_per_sample, 'exact')} per sample) and "
        f"{format_hydra(fees, 'up')} for audits; the rest is refunded. "
        f"Opening burns another {format_hydra(opening_fee, 'up')}",
        "limits": f"training {timedelta(seconds=offer.duration)}; voting phase {timedelta(seconds=offer.window)}",
        "result": f"validators keep the model for {RETENTION_DAYS} days after the job ends",
    }
    if spec.browser_wait:
        lines["browsers"] = f"admitted; each step may wait {spec.browser_wait:g} s for them, beyond the times above"
    if pretrained and not getattr(spec.model, "frozen", 0) and needs.slow_link_seconds > 10 * needs.lan_seconds:
        flags = "--lora 8" if spec.codec != "fp32" else "--links home or --lora 8"
        lines["hint"] = f"for trainers on home links, {flags} needs a small fraction of this traffic and disk"
    output.event(
        "plan",
        "\n".join(f"{name + ':':<10}{line}" for name, line in lines.items()),
        spec=spec.model_dump(mode="json"),
        train_samples=plan.train,
        validation_samples=plan.validation,
        samples_per_s=plan.samples_per_s,
        rate_wei=terms.rate_per_sample,
        cost_wei=pay + fees + opening_fee,
        window_seconds=offer.window,
        duration_seconds=offer.duration,
        retention_days=RETENTION_DAYS,
        **needs._asdict(),
    )
    if not pretrained and (warning := pixel_scale.check_range(plan.examples.features)):
        hint = 'pass --scale with --data, or set "scale" in a --spec file; see docs/reference/training.md'
        output.event("unusual_scale", f"{warning}: {hint}", scale=spec.scale)
    if not _auditors(client):
        hint = "training starts once they accept the job; see: hydra-validator run --help"
        output.event("no_validators", f"this chain has no validators yet: {hint}")
