"""The sponsor's path from a model to a paid job, shared by `hydra-node job create` and `hydra_node.create_job`."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Literal, NamedTuple

from rich.filesize import decimal

from hydra_node.chain.amounts import Currency, pluralize
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.cli.console.data_options import warn_of_pixel_scale
from hydra_node.cli.console.following import follow, resume_opening
from hydra_node.cli.console.job_payment import PaymentOptions, Quote, count_auditors, quote
from hydra_node.cli.console.jobs import title_file
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.options import InvalidOptionError
from hydra_node.cli.console.output import Output, waiting_for
from hydra_node.compute.engine.profiler import state_bytes
from hydra_node.compute.spec import MAX_TITLE_LENGTH, TrainingSpec, describe_model, job_title, vector_format
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.deterrence import describe_guarantee
from hydra_node.protocol.jobs.estimate import catch_up_seconds, check_ceilings, shortest_window
from hydra_node.protocol.jobs.job import load_spec
from hydra_node.protocol.jobs.pace import clock_of
from hydra_node.protocol.jobs.pricing import MAX_FEE_PERCENT
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_node.roles.sponsor import planner
from hydra_node.roles.sponsor.draft import Draft
from hydra_node.roles.sponsor.funding import Sponsor
from hydra_node.roles.sponsor.gradient_check import GradientCheck
from hydra_node.roles.sponsor.links import Links
from hydra_node.roles.sponsor.options import AUDIT_RATE, TrainingOptions, check_overrides
from hydra_node.roles.sponsor.planner import JobPlan
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.filesystem import write_private


class CreatedJob(NamedTuple):
    """The result of `create_job`.

    Attributes:
        job_id: The job's number on chain, or None after a dry run.
        spec: What is trained and how. `spec.first_gradient` is the same on every machine.
        cost: What the job costs if it completes, in the token's smallest unit.
    """

    job_id: int | None
    spec: TrainingSpec
    cost: int


@dataclass(frozen=True)
class JobCreation:
    """A sponsor's request for a training job. `run` carries it out.

    Attributes:
        title: The sponsor's name for the job, or "" to name it after what it trains.
        overrides: Fields of the spec that replace the planned ones.
        provisional: CIDs that were stored for the job, and that nobody needs unless it is opened.
    """

    node: NodeOptions
    client: ChainClient
    output: Output
    title: str
    training: TrainingOptions
    links: Links
    overrides: Mapping[str, Any]
    payment: PaymentOptions
    provisional: set[str] = field(default_factory=set)

    async def run(
        self,
        make_draft: Callable[[IpfsClient], Awaitable[Draft]],
        key_of: Callable[[TrainingSpec], str],
        confirm: Callable[[Quote], None] = lambda _: None,
        *,
        dry_run: bool,
        wait: bool,
    ) -> CreatedJob:
        """Plan the job, have the sponsor confirm it, escrow its reward, publish its inputs and follow it.

        Args:
            make_draft: Loads the model and stores the data.
            key_of: Returns the idempotency key. If it has already opened a job, that job is followed instead.
            confirm: Raises unless the sponsor accepts the price. Until it returns, nothing is spent or published.
            dry_run: Whether to stop once the plan is shown.
            wait: Whether to follow the job to its end, or only until validators hold its inputs.
        """
        with self._discarding_unused():
            plan, price, check = await self._plan(make_draft)
            self._show(plan, price, check)
            spec = price.spec
            if dry_run:
                return CreatedJob(None, spec, price.cost)
            key = key_of(spec)
            number = await asyncio.to_thread(resume_opening, self.client, key, self.output)
            if number is None:
                await asyncio.to_thread(self.payment.require_funds, self.client)
                confirm(price)
            self.provisional.clear()

        write_private(title_file(spec.digest()), job_title(spec).encode())
        async with self.node.shared(self.client) as host:
            sponsor = Sponsor(host, self.client, self.output.reporter())
            if number is None:
                number = await sponsor.open_job(
                    spec.canonical_bytes(), spec.digest(), price.offer, price.terms, spec.global_batch, key=key
                )
            else:  # the earlier run measured another speed, so its spec may differ
                spec, _ = await asyncio.to_thread(load_spec, self.client, host.ipfs, number)
            await follow(sponsor, self.node, self.output, number, wait=wait)
        return CreatedJob(number, spec, price.cost)

    @contextlib.contextmanager
    def _discarding_unused(self) -> Iterator[None]:
        """On exit, delete what is still `provisional`, unless the node already held it on entry."""
        store = self.node.block_store()
        before = store.pins()
        try:
            yield
        finally:
            unused = [cid for cid in store.pins() - before if str(cid) in self.provisional]
            if unused:
                store.discard(*unused)

    async def _plan(self, make_draft: Callable[[IpfsClient], Awaitable[Draft]]) -> tuple[JobPlan, Quote, GradientCheck]:
        """Trace a model, store the job's inputs on the sponsor's node and price the job. Moves no funds."""
        check_overrides(self.overrides)
        self.training.reject_overridden(self.overrides)
        if len(self.title) > MAX_TITLE_LENGTH or not self.title.isprintable():
            raise InvalidOptionError("invalid title", expected=f"one line of at most {MAX_TITLE_LENGTH} characters")
        async with self.node.guest(self.client) as host:
            draft = await make_draft(host.ipfs)
            draft = replace(draft, provenance={**draft.provenance, "title": self.title})
            self.provisional.add(str(draft.dataset))
            checks: list[GradientCheck] = []
            with waiting_for("the trace of the model and its comparison with PyTorch"):
                spec = await asyncio.to_thread(planner.store, host.ipfs, draft, self.training, checks.append)
            self.provisional.add(spec.program)
            del draft  # its weights are about to be loaded again, as a trainer would load them
            release_freed_memory()
            # Fail before the slow part.
            await asyncio.to_thread(quote, self.client, self.payment, spec, math.inf, 0)
            with waiting_for("the first gradient"):
                plan = await asyncio.to_thread(planner.finalize, host.ipfs, spec, self.links, self.overrides)
        release_freed_memory()
        price = await asyncio.to_thread(
            quote, self.client, self.payment, plan.spec, plan.samples_per_s, plan.input_bytes
        )
        return plan._replace(spec=price.spec), price, checks[0]

    def _show(self, plan: JobPlan, price: Quote, check: GradientCheck) -> None:
        """Print a plan. Refuse a job that validators would decline, and warn of one that they may: opening burns a fee.

        Raises:
            JobTooLargeError: The job exceeds the chain's ceilings.
        """
        lines = _describe(plan, price, check, self.links, self.client.currency)
        self.output.event(
            "plan",
            "\n".join(f"{name + ':':<10}{line}" for name, line in lines.items()),
            spec=plan.spec.to_dict(),
            first_gradient=plan.spec.first_gradient,
            gradient_check=check._asdict(),
            train_samples=plan.train,
            validation_samples=plan.validation,
            micro_batch=plan.micro_batch,
            samples_per_s=plan.samples_per_s,
            rate_wei=price.terms.rate_per_sample,
            cost_wei=price.cost,
            stake_wei=price.terms.stake,
            fee_wei=price.offer.validator_fee,
            audit_overhead=price.overhead,
            window_seconds=price.offer.window,
            duration_seconds=price.offer.duration,
            retention_days=RETENTION_DAYS,
            **price.needs._asdict(),
        )
        for name, warning in check.warnings().items():
            self.output.event(name, warning)
        if not plan.spec.provenance.model and "input" in plan.examples.tensors:
            warn_of_pixel_scale(self.output, plan.examples.tensors["input"])
        if not count_auditors(self.client):
            hint = "training starts once they accept the job; see: hydra-validator run --help"
            self.output.event("no_validators", f"this chain has no validators yet: {hint}")
        check_ceilings(self.client.ceilings, plan.spec, plan.input_bytes, plan.working_bytes)
        clock = clock_of(self.client.deployment.chain_id)
        catch_up = catch_up_seconds(plan.spec, price.terms, plan.samples_per_s, clock)
        needed = max(shortest_window(plan.spec, plan.samples_per_s, plan.input_bytes, clock), catch_up)
        if price.offer.window < needed or price.offer.duration < 2 * catch_up:
            text = (
                f"validators as fast as this machine will decline a window below {needed:,} s or a duration below "
                f"{2 * catch_up:,} s, and the opening fee is then lost: raise --window or --duration"
            )
            self.output.event("short_window", text, needed_seconds=needed)
        allowed = price.offer.duration - closing_seconds(price.offer.duration, price.offer.window)
        if allowed < price.needs.lan_seconds:
            text = f"trainers must stop after {timedelta(seconds=allowed)}, before the last step: raise --duration"
            self.output.event("short_duration", text, allowed_seconds=allowed)


def choose_links(client: ChainClient, kind: Literal["home", "lan"] | None, local_steps: int | None) -> Links:
    """Return the trainers' network, which by default is a LAN on a devnet and home links elsewhere."""
    if kind is None:
        kind = "lan" if client.deployment.chain_id in LOCAL_CHAINS else "home"
    return Links(kind, local_steps)


def _describe_checking(price: Quote) -> str:
    """Compare the validators' expected computation with their fee."""
    fee_share = price.offer.validator_fee / price.trainer_pay
    text = (
        f"{pluralize(price.validators, 'validator')} will compute about {price.overhead:.0%} as much as "
        f"{pluralize(price.spec.min_trainers, 'trainer')}, for {fee_share:.0%} as much pay"
    )
    if fee_share >= price.overhead:
        return text
    if price.offer.validator_fee < price.offer.reward * MAX_FEE_PERCENT // 100:
        advice = f"Raise --validator-fee, which may be up to {MAX_FEE_PERCENT}% of --reward"
    elif price.spec.audit_rate > AUDIT_RATE:
        advice = "A lower --audit-rate makes the job cheaper to check"
    else:
        advice = "A job is expensive to check if its steps are few or small, or --min-trainers or --min-stake is low"
    return f"{text}, so they may decline. {advice}"


def _describe(plan: JobPlan, price: Quote, check: GradientCheck, links: Links, currency: Currency) -> dict[str, str]:
    """Return the lines of a plan by their labels."""
    spec = plan.spec
    needs = price.needs
    offer = price.offer
    epochs = spec.steps * spec.global_batch / plan.train
    exchange = "synchronous"
    if spec.local:
        exchange = f"every {spec.inner_steps} steps (DiLoCo)"
    duration = f"{timedelta(seconds=needs.lan_seconds)} on a LAN"
    if links.kind == "home":
        duration = f"{timedelta(seconds=needs.slow_link_seconds)} at {spec.min_link_speed * 8 / 1e6:g} Mbit/s"
    lines = {
        "title": job_title(spec),
        "model": describe_model(spec),
        "data": f"{plan.train:,} training and {plan.validation:,} validation samples; all rows become public",
        "training": f"{spec.steps * spec.inner_steps:,} steps of {spec.global_batch // spec.inner_steps:,} samples "
        f"({epochs:.3g} epochs) in micro-batches of {plan.micro_batch}, learning rate {spec.optimizer.lr:g}",
        "gradient": f"the first one has the digest {spec.first_gradient[:16]} on every machine",
        "rounding": f"moves the gradient {check.distance:.2%} from PyTorch's in float32 "
        f"({check.samples} samples in {check.micro_batches} micro-batches)",
        "exchange": f"{exchange}, {spec.codec} vectors of {decimal(vector_format(spec).width)}",
        "audits": describe_guarantee(spec, price.terms.stake, currency),
        "checking": _describe_checking(price),
        "time": f"about {duration}, with {pluralize(spec.min_trainers, 'trainer')} as fast as one "
        f"core here ({plan.samples_per_s:,.1f} samples/s)",
        "traffic": f"{decimal(needs.download_bytes)} to download, then {decimal(needs.upload_bytes)} sent per trainer",
        "disk": f"about {decimal(needs.disk_bytes)} per trainer, freed after the settlement",
        "memory": f"{decimal(state_bytes(spec) + plan.working_bytes)} per trainer, plus Python and its libraries",
        "cost": f"{currency.format(price.trainer_pay, 'up')} for trainers "
        f"({currency.format(price.terms.rate_per_sample, 'exact')} per sample) and "
        f"{currency.format(offer.validator_fee, 'up')} for audits; the rest is refunded. "
        f"Opening burns another {currency.format(price.opening_fee, 'up')}",
        "stake": f"only trainers that stake {currency.format(price.terms.stake, 'up')} can join",
        "limits": f"training {timedelta(seconds=offer.duration)}; voting phase {timedelta(seconds=offer.window)}",
        "result": f"validators keep the model for {RETENTION_DAYS} days after the job ends",
    }
    if check.frozen_batch_norms:
        lines["frozen"] = f"the statistics of {pluralize(check.frozen_batch_norms, 'batch normalization layer')}"
    if spec.browser_wait:
        lines["browsers"] = f"admitted; each step may wait {spec.browser_wait:g} s for them, beyond the times above"
    if spec.provenance.model and spec.codec == "fp32" and needs.slow_link_seconds > 10 * needs.lan_seconds:
        lines["hint"] = "for trainers on home links, --links home needs a fraction of this traffic and disk"
    return lines
