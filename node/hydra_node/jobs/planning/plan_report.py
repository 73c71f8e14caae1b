"""Describe a job's plan to its sponsor before anything is trained or paid: the data, the model, the time and the cost.

A plan is a dictionary of lines by label. A few are always shown, some become warnings, and `--details` adds the rest.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any

import joblib
import msgspec
from rich.filesize import decimal

from hydra_node.allreduce.tensor.vectors import MIN_COMPARED
from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
from hydra_node.compute.engine import profiler
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title, vector_format
from hydra_node.evaluation.curve import PATIENCE
from hydra_node.evaluation.validation_text import describe_baseline, warn_of_strong_baseline
from hydra_node.events import Listener, Notice, Plan
from hydra_node.jobs.assurance import PLAN_WORDING, Assurance
from hydra_node.jobs.planning.forecast import Yardstick, job_seconds
from hydra_node.jobs.planning.plan import DEFAULT_AUDIT_RATE, JobPlan
from hydra_node.jobs.planning.price import Quote, count_auditors
from hydra_node.jobs.request import JobRequest
from hydra_node.models import phones
from hydra_node.networks.computers import Computer, ComputerState, fetch_computers
from hydra_node.protocol.jobs.certification_timing import describe_best_effort
from hydra_node.protocol.jobs.deterrence import describe_guarantee
from hydra_node.protocol.jobs.estimate import (
    LAN_SPEED,
    ResourceEstimate,
    audit_seconds,
    estimate,
    fully_seated,
    outlasts_job,
)
from hydra_node.protocol.jobs.pricing import MAX_FEE_PERCENT
from hydra_node.system.terminal import format_number, pluralize

_MAIN_LINES = ("data", "model", "baseline", "passes", "cards", "time", "tabs", "sizes", "local", "cost")
"""The labels of the lines that every plan shows. The others are shown on request, and `_RISKS` become warnings."""
_NOTABLE_SPEEDUP = 1.1
_RISKS = ("risk", "poison", "decline", "auditors")


def report_local_plan(request: JobRequest, plan: JobPlan, report: Listener, threads: int) -> Plan:
    """Show the user the plan for training on so many `threads` of this machine, and return the event that holds it."""
    lines = _describe_training(request, plan, "they stay on this machine")
    micro_batches = math.ceil(plan.spec.global_batch / plan.micro_batch)
    cores = min(threads, micro_batches)  # further threads share a micro-batch, which gains little
    lines["time"] = f"about {_local_duration(plan, cores)} on {pluralize(cores, 'core')}"
    if plan.validation.samples:
        lines["time"] += ", and then the scoring of the held-out rows"
    lines["sizes"] = _describe_sizes(plan, _local_duration(plan, cores), machines=1)
    lines["cost"] = "nothing"
    return _report_plan(request, plan, lines, report, is_paid=False)


def report_unpriced_plan(request: JobRequest, plan: JobPlan, report: Listener, remedy: str) -> Plan:
    """Show the user the plan of a paid job whose cost is unknown, and return the event that holds it.

    `remedy` tells the user how to get a price, such as by joining a network.
    """

    def needs_of(spec: TrainingSpec) -> ResourceEstimate:
        return estimate(
            spec, None, plan.trainer_speed, plan.input_bytes, validators=1, mean_cost=plan.mean_cost(spec.min_trainers)
        )

    needs = needs_of(plan.spec)
    lines = _describe_training(request, plan, _describe_publicity(plan))
    lines |= _describe_swarm(plan, needs, needs_of(fully_seated(plan.spec)))
    lines["cost"] = f"unknown; {remedy}"
    lines |= describe_trust(plan.spec, plan.trainers, is_hosted=plan.is_hosted)
    return _report_plan(request, plan, lines, report, **needs._asdict())


def report_priced_plan(client: ChainClient, request: JobRequest, plan: JobPlan, price: Quote, report: Listener) -> Plan:
    """Show the user the plan of a paid job with its cost and terms, and return the event that holds it."""
    lines = _describe_training(request, plan, _describe_publicity(plan))
    lines |= _describe_swarm(plan, price.needs, price.seated_needs)
    lines |= _describe_terms(plan.spec, price, client.currency)
    lines["auditors"] = _warn_of_slow_validators(plan, price, count_auditors(client) or 1)
    if best_effort := describe_best_effort(plan.spec, client.deployment.chain_id):
        lines |= {
            "audits": best_effort,
            "decline": "",
            "auditors": "",
        }  # those warnings assume a fixed amount of replays
        if request.payment.audit_rate is not None:
            report(Notice("warning: on a hosted network, an audit rate has an effect only if it is 0 or 1"))
    if plan.is_hosted:  # credits are no cost, and the host's validator takes any fee
        lines |= {"cost": "", "decline": ""}
        if not plan.trainers:
            lines |= _describe_ready_computers(plan, fetch_computers(client.rpc))
    if _may_stop_early(request, plan):
        notice = timedelta(seconds=client.escrow.limits().notice_seconds + price.offer.window)
        lines["stopping"] = (
            f"this machine cancels the job after {PATIENCE} checkpoints without improvement, unless it is nearly "
            "done; all certified work is paid"
        ) + client.about_money(f", and the refund waits for a notice of {notice} and for appeals")
    return _report_plan(
        request,
        plan,
        lines | describe_trust(plan.spec, plan.trainers, is_hosted=plan.is_hosted),
        report,
        rate_wei=price.terms.rate_per_sample,
        cost_wei=price.cost,
        stake_wei=price.terms.stake,
        fee_wei=price.offer.validator_fee,
        audit_overhead=None if best_effort else price.overhead,
        window_seconds=price.offer.window,
        duration_seconds=price.offer.duration,
        retention_days=RETENTION_DAYS,
        **price.needs._asdict(),
    )


def _report_plan(
    request: JobRequest, plan: JobPlan, lines: dict[str, str], report: Listener, *, is_paid: bool = True, **figures: Any
) -> Plan:
    """Report the main lines of a plan, followed by its warnings and, on request, its details."""

    def join(labels: Iterable[str]) -> str:
        return "\n".join(f"{label + ':':<10}{lines[label]}" for label in labels if lines.get(label))

    details = join(label for label in lines if label not in (*_MAIN_LINES, *_RISKS))
    baseline = plan.validation.baseline
    event = Plan(
        "\n".join([join(_MAIN_LINES), details if request.details else "for the rest of the plan, add --details"]),
        spec=plan.spec.to_dict(),
        first_gradient=plan.spec.first_gradient,
        gradient_check=plan.check._asdict(),
        train_samples=plan.train,
        validation_samples=plan.validation.samples,
        micro_batch=plan.micro_batch,
        samples_per_s=plan.samples_per_s,
        core_speed=plan.core_speed,
        card=plan.machine.card,
        speedup=plan.speedup,
        baseline=msgspec.to_builtins(baseline),
        larger_models={
            each.model: each.relative_cost for each in plan.variants if each.model and each.relative_cost > 1
        },
        variants=msgspec.to_builtins(list(plan.variants)),
        predicted=plan.predicted,
        is_estimate=plan.is_estimate,
        defers_baseline=plan.defers_baseline,
        appendix=details,
        **figures,
    )
    report(event)
    if baseline and (advice := warn_of_strong_baseline(baseline, is_paid=is_paid and not plan.is_hosted)):
        report(Notice(advice))
    for risk in filter(None, map(lines.get, _RISKS)):
        report(Notice(f"warning: {risk}"))
    for warning in plan.check.warnings():
        report(warning)
    return event


def _describe_publicity(plan: JobPlan) -> str:
    return "the host and the trainers get them" if plan.is_hosted else "they become public"


def _may_stop_early(request: JobRequest, plan: JobPlan) -> bool:
    return request.early_stopping and bool(plan.validation.samples)


def _describe_baseline(plan: JobPlan) -> str:
    validation = plan.validation
    if validation.baseline:
        rows = validation.baseline.fitted_rows
        is_sampled = plan.is_estimate and rows < plan.train
        sample = f"; fitted on only {rows:,} rows, so the job's may well be better" if is_sampled else ""
        return describe_baseline(validation.baseline) + sample
    if plan.defers_baseline and validation.samples:
        return "a simple model, which the job fits and scores before it starts"
    name = f"the untrained {plan.free_model}" if plan.free_model else "the untrained model"
    return f"{name}, which is scored on the same rows" if validation.samples else "none: nothing is held out"


def _describe_rounding(plan: JobPlan) -> str:
    check = plan.check
    if check.distance is None:
        return "its effect on the gradient is measured before the job starts"
    return (
        f"moves the gradient {check.distance:.2%} from PyTorch's in float32 "
        f"({check.samples} samples in {check.micro_batches} micro-batches)"
    )


def _describe_training(request: JobRequest, plan: JobPlan, publicity: str) -> dict[str, str]:
    """Return the lines that hold wherever a job runs, by their labels."""
    spec = plan.spec
    check = plan.check
    epochs = plan.passes
    lines = {
        "title": job_title(spec),
        "model": spec.provenance.description,
        "size": describe_model(spec).removeprefix(f"{spec.provenance.description}, "),
        "speed": f"{format_number(plan.samples_per_s)} samples/s on one core of this machine",
        "data": f"{plan.train:,} training and {plan.validation.samples:,} validation samples; {publicity}",
        "training": f"{spec.steps:,} steps of {spec.global_batch:,} samples "
        f"({epochs:.3g} epochs) in micro-batches of up to {plan.micro_batch}, "
        f"{spec.optimizer.name} with learning rate {spec.optimizer.lr:g}",
        "baseline": _describe_baseline(plan),
        "gradient": f"the first one has the digest {spec.first_gradient[:16]} on every machine",
        "rounding": _describe_rounding(plan),
    }
    if plan.is_estimate:
        del lines["gradient"]
    if plan.worth < 1:
        lines["passes"] = (
            f"{epochs:.2g} in batches that a crowd can share, which by our estimate teach as much as "
            f"{plan.worth * epochs:.2g} on one machine (see --batch)"
        )
    if _may_stop_early(request, plan):
        lines["stopping"] = f"after {PATIENCE} checkpoints without improvement, unless you pass --no-early-stopping"
    if check.frozen_batch_norms:
        lines["frozen"] = f"the statistics of {pluralize(check.frozen_batch_norms, 'batch normalization layer')}"
    return lines


def _describe_swarm(plan: JobPlan, needs: ResourceEstimate, seated_needs: ResourceEstimate) -> dict[str, str]:
    spec = plan.spec
    memory = profiler.TRAINER_RUNTIME_BYTES + profiler.state_bytes(spec, profiler.TRAINER_VECTORS) + plan.working_bytes
    duration = _describe_duration(plan, needs)
    link_speed = LAN_SPEED if plan.crowd.links == "lan" else spec.min_link_speed
    kind = "on such cards" if plan.speedup > 1 else "as fast as one core here"
    lines = {
        "exchange": f"{spec.codec} vectors of {decimal(vector_format(spec).width)}",
        "cards": _describe_cards(plan),
        "time": f"about {duration}, with {pluralize(spec.min_trainers, 'trainer')} {kind}",
        "sizes": _describe_sizes(plan, _duration(plan, needs), spec.min_trainers, needs.download_bytes / link_speed),
        "seats": _describe_seats(plan, needs, seated_needs),
        "local": _compare_with_local(plan, needs, seated_needs),
        "traffic": f"{decimal(needs.download_bytes)} to download, then {decimal(needs.upload_bytes)} sent per trainer",
        "disk": f"about {decimal(needs.disk_bytes)} per trainer; only the base model is kept after the settlement",
        "memory": f"about {decimal(memory)} per trainer",
    }
    if plan.speedup > 1 and spec.seats > spec.min_trainers:
        lines["time"] += f", and {_duration(plan, seated_needs)} with {spec.seats}"
    if plan.tab_bytes:
        # Elsewhere, a tab needs somebody's gateway, so this is only a detail of the plan.
        label = "tabs" if plan.is_hosted and not plan.trainers else "browsers"
        lines[label] = phones.describe_tabs(spec, plan.samples_per_s, plan.tab_bytes)
    return lines


def _describe_cards(plan: JobPlan) -> str:
    """Say for which graphics cards a job is planned, and how long one alone would take. Without any, return ""."""
    machine = plan.machine
    if not machine.card:
        return ""
    if plan.speedup == 1:
        return "the model is too small to gain from a graphics card"
    basis = "by the members' measurements" if machine.is_measured else "an assumption from its size"
    alone = timedelta(seconds=math.ceil(_local_duration(plan).total_seconds() / plan.speedup))
    return (
        f"the job fits a card with {machine.card:g} GB in a computer with {machine.memory:g} GB; one alone would take "
        f"about {alone}, at {format_number(plan.trainer_speed)} samples/s ({basis})"
    )


def _warn_of_slow_validators(plan: JobPlan, price: Quote, validators: int) -> str:
    """Say that a job needs validators with graphics cards, if a CPU's audits would outlast its training. Or else ""."""
    seconds = audit_seconds(plan.spec, price.terms, plan.samples_per_s, 1 / validators)
    if plan.speedup == 1 or seconds <= _duration(plan, price.needs).total_seconds():
        return ""
    outcome = "declines the job" if outlasts_job(seconds, price.offer.duration) else "makes the trainers wait"
    return (
        f"this job needs validators with graphics cards. One with only a CPU would take about "
        f"{timedelta(seconds=round(seconds))} for its audits, and {outcome}"
    )


def _describe_ready_computers(plan: JobPlan, computers: Sequence[Computer]) -> dict[str, str]:
    """Return the lines on a hosted job's time with the `computers` that are ready, if any, and on this one alone."""
    ready = [
        each for each in computers if each.state is ComputerState.READY and (plan.spec.browsers or not each.is_tab)
    ]
    if not ready:
        return {}
    speed = plan.samples_per_s / plan.mean_cost(len(ready))
    yardstick = Yardstick(speed, plan.core_speed, plan.micro_batch, plan.machine.card)
    together = timedelta(seconds=math.ceil(job_seconds(plan.spec, yardstick, ready)))
    cores = min(joblib.cpu_count(), math.ceil(plan.spec.global_batch / plan.micro_batch))
    alone = _local_duration(plan, cores)
    verdict = "--local is at least as fast as this job" if alone <= together else "with --local"
    return {
        "time": f"about {together} after the downloads, with {pluralize(len(ready), 'computer')} ready now",
        "sizes": _describe_sizes(plan, together, len(ready)),
        "local": f"about {alone} on {pluralize(cores, 'core')} of this machine: {verdict}",
    }


def _describe_sizes(plan: JobPlan, duration: timedelta, machines: int, download_seconds: float = 0) -> str:
    """Say what each way to train on some speech would take, given the planned job's `duration` on some `machines`."""
    training_seconds = max(0, duration.total_seconds() - download_seconds)
    sizes = []
    for variant in plan.variants:
        work = variant.relative_passes * variant.mean_cost(variant.relative_passes * plan.passes, machines)
        download = download_seconds * (variant.relative_cost if variant.model else 1)  # a costlier model is larger
        estimated = timedelta(seconds=round(download + training_seconds * work / plan.mean_cost(machines)))
        name = variant.model or ("--quick" if variant.is_quick else "the default job")
        sizes.append(f"{name} {estimated} in {variant.gigabytes} GB")
    return f"{', '.join(sizes)}; a longer job makes fewer errors" if sizes else ""


def _local_duration(plan: JobPlan, cores: int = 1) -> timedelta:
    """Return how long this machine would take for an equally good model, with the batch that suits it."""
    samples = plan.worth * plan.spec.steps * plan.spec.global_batch
    return timedelta(seconds=math.ceil(samples * plan.mean_cost(1) / plan.samples_per_s / cores))


def _duration(plan: JobPlan, needs: ResourceEstimate) -> timedelta:
    return timedelta(seconds=needs.lan_seconds if plan.crowd.links == "lan" else needs.slow_link_seconds)


def _describe_duration(plan: JobPlan, needs: ResourceEstimate) -> str:
    if plan.crowd.links == "lan":
        return f"{_duration(plan, needs)} on a LAN"
    return f"{_duration(plan, needs)} at {plan.spec.min_link_speed * 8 / 1e6:g} Mbit/s"


def _describe_seats(plan: JobPlan, needs: ResourceEstimate, seated_needs: ResourceEstimate) -> str:
    spec = plan.spec
    most = f"up to {pluralize(spec.seats, 'trainer')}"
    if spec.seats <= spec.min_trainers:
        text = f"{most} can help"
    elif _duration(plan, needs) > _NOTABLE_SPEEDUP * _duration(plan, seated_needs):
        text = f"{most} can help, and would take about {_duration(plan, seated_needs)}"
    else:
        text = f"{most} can take part, but more than {spec.min_trainers} would save little or no time"
    return f"{text}; any others wait or take another job"


def _compare_with_local(plan: JobPlan, needs: ResourceEstimate, seated_needs: ResourceEstimate) -> str:
    """Say how long the sponsor's own machine would take, and whether paying for trainers saves any time."""
    local = _local_duration(plan)
    text = f"about {local} on one core of this machine, at no cost"
    if local > _duration(plan, needs):
        return f"{text}, with --local"
    if local > _duration(plan, seated_needs):
        return f"{text}: --local is faster unless more trainers come"
    return f"{text}: --local is faster than this job"


def _describe_terms(spec: TrainingSpec, price: Quote, currency: Currency) -> dict[str, str]:
    offer = price.offer
    return {
        "audits": describe_guarantee(spec, price.terms.stake, currency),
        "decline": _warn_of_low_fee(spec, price),
        "cost": f"at most {currency.format(price.cost, 'up')}; what is not spent is refunded",
        "pay": f"{currency.format(price.trainer_pay, 'up')} for trainers "
        f"({currency.format(price.terms.rate_per_sample, 'exact')} per sample) and "
        f"{currency.format(offer.validator_fee, 'up')} for audits. "
        f"Opening burns another {currency.format(price.opening_fee, 'up')}",
        "stake": f"only trainers that stake {currency.format(price.terms.stake, 'up')} can join",
        "limits": f"training {timedelta(seconds=offer.duration)}; voting phase {timedelta(seconds=offer.window)}",
        "result": f"validators keep the model for {RETENTION_DAYS} days after the job ends",
    }


def _warn_of_low_fee(spec: TrainingSpec, price: Quote) -> str:
    """Say what to do if the validators' fee does not cover their expected computation. Otherwise return ""."""
    if price.offer.validator_fee / price.trainer_pay >= price.overhead:
        return ""
    if price.offer.validator_fee < price.offer.reward * MAX_FEE_PERCENT // 100:
        advice = f"Raise --validator-fee, which may be up to {MAX_FEE_PERCENT}% of --reward"
    elif spec.audit_rate > DEFAULT_AUDIT_RATE:
        advice = "A lower --audit-rate makes the job cheaper to check"
    else:
        advice = "A job is expensive to check if its steps are few or small, or --min-trainers or --min-stake is low"
    return f"validators may decline the job, since they are paid less for their work than trainers. {advice}"


def describe_trust(spec: TrainingSpec, trainers: Sequence[str], *, is_hosted: bool = False) -> dict[str, str]:
    """Return the lines of a plan, by label, that say whom the sponsor must trust and what a cheating trainer could do.

    `trainers` has the addresses of the only trainers that may join, and is empty if anybody may.
    """
    assurance = Assurance.of(is_fully_replayed=spec.audit_rate == 1, names_trainers=bool(trainers), is_hosted=is_hosted)
    lines = {"poison" if assurance is Assurance.NONE else "trust": PLAN_WORDING[assurance]}
    if trainers:
        lines["trainers"] = "only " + ", ".join(trainers)
    if assurance is Assurance.REPLAYED:
        return lines
    if not spec.clip or not spec.max_grad_norm:
        lines["risk"] = "with clip or max_grad_norm set to 0, a single false update can outweigh all others in its step"
    elif spec.min_trainers < MIN_COMPARED and not is_hosted:  # a host's trainers are trusted, as its plan says
        lines["risk"] = (
            f"the job can start with {pluralize(spec.min_trainers, 'trainer')}, too few to bound a false update by "
            f"comparing it with the others; that takes --min-trainers {MIN_COMPARED}, and machines of similar speed"
        )
    return lines
