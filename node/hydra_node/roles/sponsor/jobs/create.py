"""The sponsor's path from a request to a paid job: plan it, confirm it, escrow its reward and publish its inputs."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from rich.filesize import decimal

from hydra_node.allreduce.tensor.vectors import MIN_COMPARED
from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.client.jobs import check_destination, export_model
from hydra_node.compute.spec import MAX_TITLE_LENGTH, TrainingSpec, describe_model, job_title, vector_format
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Listener, Notice, Plan, Planning, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models import phones
from hydra_node.models.hyperparameters import AUDIT_RATE
from hydra_node.models.options import check_overrides
from hydra_node.models.recipe import SmallModel
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.deterrence import describe_guarantee
from hydra_node.protocol.jobs.estimate import (
    RELAYED_SHARE,
    catch_up_seconds,
    check_ceilings,
    relay_seconds,
    replay_window,
    shortest_window,
)
from hydra_node.protocol.jobs.pace import clock_of
from hydra_node.protocol.jobs.pricing import MAX_FEE_PERCENT
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_node.roles.participant.account import require_tokens, warn_if_unfunded
from hydra_node.roles.participant.listing import title_file
from hydra_node.roles.sponsor.campaigns import names
from hydra_node.roles.sponsor.campaigns.reference import warn_of_pixel_scale
from hydra_node.roles.sponsor.idempotency import request_key, resume_opening
from hydra_node.roles.sponsor.jobs import evaluation, training_data
from hydra_node.roles.sponsor.jobs.assurance import PLAN_WORDING, Assurance
from hydra_node.roles.sponsor.jobs.evaluate import records
from hydra_node.roles.sponsor.jobs.follow import follow, open_job, resume
from hydra_node.roles.sponsor.jobs.links import Links
from hydra_node.roles.sponsor.jobs.price import Quote, count_auditors, highest_accepted_stake, parse_reward, quote
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.session.arguments import require_type
from hydra_node.session.node import Node
from hydra_node.session.session import Session
from hydra_node.system import extras
from hydra_node.system.allocator import collecting_rarely, release_freed_memory
from hydra_node.system.filesystem import write_private
from hydra_node.system.terminal import pluralize

if TYPE_CHECKING:  # these import torch, which a repeated or mistaken request should not wait for
    from hydra_node.models.draft import Draft
    from hydra_node.models.gradient_check import GradientCheck
    from hydra_node.roles.sponsor.jobs.planner import JobPlan

MAX_NAMED_TRAINERS = 256  # as in TrainingRegistry


@dataclass(frozen=True)
class JobCreation:
    """One run of a request.

    Attributes:
        provisional: CIDs that were stored for the job, and that nobody needs unless it is opened.
        parts: CIDs of files that were imported only to be combined, which nobody needs even then.
    """

    session: Session
    request: JobRequest
    provisional: set[str] = field(default_factory=set)
    parts: set[str] = field(default_factory=set)

    def dry_run(self) -> Plan:
        """Return the plan, and keep nothing of it."""
        self._check_request()
        _ = self.session.signer  # a password prompt belongs in the caller's thread
        with self._discarding_unused():
            return self._make_plan()[0]

    def open(self, *, wait: bool, out: Path | None = None) -> int:
        """Open the job unless an equal request has, `follow` it, export its model to any `out`, and return its number.

        Nothing is spent or published before the sponsor has confirmed.
        """
        self._check_request()
        if out:
            self._check_destination(out)
        session = self.session
        currency = session.signer.currency
        # Naming the same trainers in another order or spelling must not escrow a second reward.
        request = replace(self.request, trainers=self._trainers)
        # Planning takes long, so what needs no plan is settled first. Only the plan tells one module from another.
        key = "" if self._has_module else job_key(request, currency, list(self._sources.values()))
        number = resume_opening(session, key) if key else None
        if number is None:
            if key:
                self._require_funds()
            with self._discarding_unused():
                _, price = self._make_plan()
                if not key:
                    key = request_key(request, currency, model=price.spec.program, data=price.spec.dataset, loss=None)
                    number = resume_opening(session, key)
                if number is None:
                    self._require_funds()
                    self._confirm(price)
                self.provisional.clear()
        planned = None
        if number is None:
            planned = price.spec.digest()
            number = session.run(partial(self._escrow, price, key, wait))
        else:
            if self._holdout:
                evaluation.remember(session, number, self._holdout)
            session.run(partial(resume, session, number=number, wait=wait))
        if out:
            export_model(session, number, out, planned)
        if wait and self._holdout:
            session.run(partial(evaluation.evaluate_as_requested, session, number))
        return number

    @cached_property
    def _sources(self) -> dict[str, str]:
        """What each name in the request's data stands for."""
        return {name: names.resolve(self.session, name) for name in names.names_in(self.request.data)}

    @cached_property
    def _trainers(self) -> list[str]:
        """The distinct addresses of the named trainers, sorted."""
        named = self.request.trainers
        if isinstance(named, str):
            named = [named]
        return sorted({self.session.address_of(str(each)) for each in named})

    @cached_property
    def _holdout(self) -> records.Holdout | None:
        request = self.request
        if request.test is None:
            return None
        # The other options choose the training data's columns. One that is dropped there may define the groups here.
        options = ReadOptions(encoding=request.columns.encoding, skip_unlabeled=request.columns.skip_unlabeled)
        return evaluation.locate(self.session, request.test, request.group_by, options)

    def _make_plan(self) -> tuple[Plan, Quote]:
        _ = self._sources, self._holdout  # a campaign is awaited in the caller's thread, where Ctrl-C arrives
        with collecting_rarely():
            planned = self.session.run(self._plan)
        for trainer in self._trainers:  # the list cannot be corrected once the job is open
            warn_if_unfunded(self.session, trainer)
        return planned

    @property
    def _has_module(self) -> bool:
        return not isinstance(self.request.model, str | Path)

    def _check_request(self) -> None:
        """Raise a HydraError for options that are invalid or would have no effect."""
        request = self.request
        require_type("request", request, JobRequest)
        training = request.training
        check_overrides(request.spec)
        training.reject_overridden(request.spec)
        if len(request.title) > MAX_TITLE_LENGTH or not request.title.isprintable():
            raise InvalidOptionError("invalid title", expected=f"one line of at most {MAX_TITLE_LENGTH} characters")
        if request.links not in (None, "home", "lan"):
            raise InvalidOptionError(f"invalid links {request.links!r}", expected='"home" or "lan"')
        self._check_trainers()
        self._check_test_options()
        is_named = bool(names.names_in(request.data))
        if not self._has_module:
            if request.loss or request.padding or not is_named:
                raise InvalidOptionError(
                    "a loss, padding and data in memory need your own module as the model",
                    remedy="pass an nn.Module, or save the data to a file and leave out the loss",
                )
        elif request.loss is None or is_named:
            raise InvalidOptionError("a module needs a loss, and its data as arrays or a torch dataset")
        else:
            for name in ("task", "lora", "head_only", "max_length", "image_size"):
                if getattr(training, name):
                    raise InvalidOptionError(f"{name} has no effect on your own module", remedy="remove it")
            self._reject_reading_options("your own module", may_name_license=True)
        extras.require(extras.Extra.SPONSOR)

    def _check_trainers(self) -> None:
        count = len(self._trainers)
        needed = self.request.training.min_trainers
        if 0 < count < needed:
            raise InvalidOptionError(
                f"the job names {pluralize(count, 'trainer')}, so it could never start",
                expected=f"at least {needed}",
                remedy="add a --trainer, or lower --min-trainers",
            )
        if count > MAX_NAMED_TRAINERS:
            raise InvalidOptionError(f"the job names {count:,} trainers", expected=f"at most {MAX_NAMED_TRAINERS}")

    def _check_test_options(self) -> None:
        if self.request.group_by and self.request.test is None:
            raise InvalidOptionError("--group-by has no effect without --test", remedy="remove it, or add --test")
        if self.request.test is not None and self._has_module:
            raise InvalidOptionError(
                "only your own code can run your module on a test set", remedy="remove test, and use Job.load_into"
            )

    def _check_destination(self, out: Path) -> None:
        if out.exists():
            raise InvalidOptionError(
                f"{out} exists", remedy="choose another --out; if this request has a job already, it is not paid again"
            )
        check_destination(out)
        # Inputs enter the request's key by their contents. If the export changed them, a repeated run would pay again.
        inputs = list(names.names_in(self.request.data))
        if not self._has_module and not _is_built_in(self.request):
            inputs.append(str(self.request.model))
        if self.request.test is not None:
            inputs.append(str(self.request.test))  # no part of the key, but it is read after the export
        for name in inputs:
            if out.resolve().is_relative_to(Path(name).expanduser().resolve()):
                raise InvalidOptionError(
                    f"saving the model as {out} would change the job's input {name!r}", remedy="choose another --out"
                )

    def _reject_reading_options(self, reason: str, *, may_name_license: bool = False) -> None:
        given = [name for name, value in vars(self.request.columns).items() if value != getattr(ReadOptions, name)]
        if self.request.license_name != "none" and not may_name_license:
            given.append("license")
        if given:
            option = "--" + given[0].replace("_", "-")
            raise InvalidOptionError(f"{option} cannot be used with {reason}", remedy=f"remove {option}")

    def _require_funds(self) -> None:
        client = self.session.signer
        reward = parse_reward(client, self.request.reward)
        require_tokens(client, reward + client.escrow.opening_fee(reward))

    def _confirm(self, price: Quote) -> None:
        length = pluralize(price.spec.steps * price.spec.inner_steps, "step")
        reward = self.session.signer.currency.format(price.offer.reward, "exact")
        published = "your module and its data"
        if not self._has_module:  # somebody else's job file can name any path on this machine
            data = ", ".join(map(repr, self._sources))
            published = f"the data {data} and the model {str(self.request.model)!r}"
        self.session.confirm(f"Publish {published}, and escrow {reward} for {length}?")

    async def _escrow(self, price: Quote, key: str, wait: bool, report: Listener) -> int:
        spec = price.spec
        node = Node(self.session)
        write_private(title_file(self.session, spec.digest()), job_title(spec).encode())
        if self._holdout:
            records.save_holdout(self.session.config.home, spec.digest(), self._holdout)
        async with node.shared(self.session.signer) as host:
            number = await asyncio.to_thread(
                open_job,
                self.session.signer,
                host.ipfs,
                spec,
                price.offer,
                price.terms,
                key=key,
                trainers=self._trainers,
                report=report,
            )
            await follow(self.session, host, report, number, wait=wait)
        return number

    @contextlib.contextmanager
    def _discarding_unused(self) -> Iterator[None]:
        """On exit, delete the `parts` and what is still `provisional`, unless the node already held it on entry."""
        store = Node(self.session).block_store()
        before = store.pins()
        try:
            yield
        finally:
            unused = [cid for cid in store.pins() - before if str(cid) in self.provisional | self.parts]
            if unused:
                store.discard(*unused)

    async def _plan(self, report: Listener) -> tuple[Plan, Quote]:
        """Trace the model, store the job's inputs on the sponsor's node and price the job. Moves no funds."""
        from hydra_node.roles.sponsor.jobs import planner

        request = self.request
        async with Node(self.session).guest(self.session.signer) as host:
            draft = await self._draft(host, report)
            draft = replace(draft, provenance={**draft.provenance, "title": request.title})
            self.provisional.add(str(draft.dataset))
            checks: list[GradientCheck] = []
            report(Busy("waiting for the trace of the model and its comparison with PyTorch"))
            limits = await asyncio.to_thread(self.session.signer.escrow.limits)
            store = partial(
                planner.store, note=partial(_note, report), ceiling_bytes=limits.max_memory_bytes or math.inf
            )
            spec = await asyncio.to_thread(store, host.ipfs, draft, request.training, checks.append)
            self.provisional.add(spec.program)
            links = self._links()._replace(max_lr=draft.max_lr)
            del draft  # its weights are about to be loaded again, as a trainer would load them
            release_freed_memory()
            await asyncio.to_thread(self._quote, spec, math.inf, 0)  # fail before the slow part
            report(Busy("waiting for the first gradient"))
            plan = await asyncio.to_thread(planner.finalize, host.ipfs, spec, links, request.spec)
        release_freed_memory()
        price = await asyncio.to_thread(
            self._quote, plan.spec, plan.samples_per_s, plan.input_bytes, plan.worst_step_seconds
        )
        return self._review(plan._replace(spec=price.spec), price, checks[0], report), price

    async def _draft(self, host: Host, report: Listener) -> Draft:
        from hydra_node.models import custom
        from hydra_node.roles.sponsor.jobs import planner

        request = self.request
        note = partial(_note, report)
        if isinstance(request.model, str | Path):
            dataset = await asyncio.to_thread(self._dataset, host, report)
            return await asyncio.to_thread(
                planner.draft, host.ipfs, str(request.model), dataset, request.training, note
            )
        assert request.loss is not None
        data = cast("custom.Data", request.data)
        draft = partial(custom.draft, host.ipfs, request.model, request.loss, data, request.training)
        return await asyncio.to_thread(draft, padding=request.padding, license_name=request.license_name, note=note)

    def _dataset(self, host: Host, report: Listener) -> Cid:
        """Return the one dataset that the request's data make up, and check any test set against it. Blocking."""
        request = self.request
        sources = self._sources.values()
        if all(map(importing.dataset_cid, sources)):
            self._reject_reading_options("a campaign's data or a dataset CID")
        cid = training_data.gather(
            host.ipfs,
            self._sources,
            request.training.for_reading(replace(request.columns, keep_unused=False)),
            license_name=request.license_name,
            report=partial(_note, report),
            on_stored=lambda stored: self.parts.add(str(stored)),
        )
        if str(cid) in self.parts:
            self.parts.remove(str(cid))
            self.provisional.add(str(cid))
        if self._holdout:
            evaluation.check(self.session, host.ipfs, self._holdout, dataset=cid, sources=sources, report=report)
        return cid

    def _links(self) -> Links:
        """Return the trainers' network, which by default is a LAN on a devnet and home links elsewhere."""
        request = self.request
        is_local = self.session.signer.deployment.chain_id in LOCAL_CHAINS
        local_steps = request.local_steps or (1 if request.training.browsers else None)
        return Links(request.links or ("lan" if is_local else "home"), local_steps, is_closed=bool(self._trainers))

    def _quote(
        self, spec: TrainingSpec, samples_per_s: float, input_bytes: int, worst_step_seconds: float = 0.0
    ) -> Quote:
        client = self.session.signer
        reward = parse_reward(client, self.request.reward)
        return quote(
            client,
            reward,
            self.request.payment,
            spec,
            samples_per_s,
            input_bytes=input_bytes,
            worst_step_seconds=worst_step_seconds,
        )

    def _describe_alternative(self, plan: JobPlan) -> str:
        """Say how long the job would take with or without local steps, and how to ask. Empty if there is no choice."""
        other = plan.alternative
        if other is None:
            return ""
        mode = f"{other.inner_steps} local steps" if other.local else "synchronous steps"
        option = f"--local-steps {other.inner_steps}"
        try:
            price = self._quote(other, plan.samples_per_s, plan.input_bytes)
        except HydraError as error:
            return f"{mode} ({option}) would need other terms: {error.what}"
        text = f"about {_describe_duration(price, self._links())} with {mode}: pass {option}"
        if other.local and _assurance(price.spec, self._trainers) is Assurance.NONE:
            text += " if you accept that a single false update can then plant a backdoor, or name each --trainer"
        return text

    def _review(self, plan: JobPlan, price: Quote, check: GradientCheck, report: Listener) -> Plan:
        """Report a plan. Refuse a job that validators would decline, and warn if they may: opening burns a fee.

        Raises:
            JobTooLargeError: The job exceeds the chain's ceilings.
        """
        client = self.session.signer
        alternative = self._describe_alternative(plan)
        lines = _describe(plan, price, check, self._links(), client.currency, alternative=alternative)
        lines |= describe_trust(plan.spec, self._trainers)
        event = Plan(
            "\n".join(f"{name + ':':<10}{line}" for name, line in lines.items() if line),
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
        report(event)
        for warning in check.warnings():
            report(warning)
        if plan.has_rounded_weights:
            text = (
                "warning: to fit the memory, the frozen weights are rounded to 8 bits, in the exported model too. That "
                "costs a little precision; a larger --memory or a smaller --max-length may avoid it"
            )
            report(Notice(text, Topic.ROUNDED_WEIGHTS))
        if not plan.spec.provenance.model and "input" in plan.examples.tensors:
            warn_of_pixel_scale(report, plan.examples.tensors["input"])
        if not count_auditors(client):
            hint = "training starts once they accept the job; see: hydra-validator run --help"
            report(Notice(f"this chain has no validators yet: {hint}", Topic.NO_VALIDATORS))
        elif price.terms.stake > highest_accepted_stake(client):
            text = "validators may decline so high a stake, and the opening fee is then lost: lower --min-stake"
            report(Notice(text, Topic.STAKE_TOO_HIGH))
        check_ceilings(client.ceilings, plan.spec, plan.input_bytes, plan.working_bytes)
        clock = clock_of(client.deployment.chain_id)
        catch_up = catch_up_seconds(plan.spec, price.terms, plan.samples_per_s, clock)
        worst_replay = replay_window(plan.worst_step_seconds)
        needed = max(shortest_window(plan.spec, plan.samples_per_s, plan.input_bytes, clock), catch_up, worst_replay)
        if price.offer.window < needed or price.offer.duration < 2 * catch_up:
            text = (
                f"validators as fast as this machine will decline a window below {needed:,} s or a duration below "
                f"{2 * catch_up:,} s, and the opening fee is then lost: raise --window or --duration"
            )
            report(Notice(text, Topic.SHORT_WINDOW))
        allowed = price.offer.duration - closing_seconds(price.offer.duration, price.offer.window)
        if allowed < price.needs.lan_seconds:
            text = f"trainers must stop after {timedelta(seconds=allowed)}, before the last step: raise --duration"
            report(Notice(text, Topic.SHORT_DURATION))
        return event


def _note(report: Listener, text: str) -> None:
    report(Planning(text))


def _is_built_in(request: JobRequest) -> bool:
    return str(request.model) in tuple(SmallModel)


def job_key(request: JobRequest, currency: Currency, sources: list[str]) -> str:
    """Return the key by which a request that names its model finds its job again.

    The `sources` are its data after `names.resolve`, so that a changed review counts like an edited file.
    """
    # "mlp" is no path. If a folder of that name counted, exporting to it would make the next run pay again.
    inputs = ("data",) if _is_built_in(request) else ("model", "data")
    # The test set is no part of the job, so a corrected one must not escrow a second reward.
    return request_key(request, currency, *inputs, data=sources, test=None, group_by=())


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


def _assurance(spec: TrainingSpec, trainers: Sequence[str]) -> Assurance:
    return Assurance.of(is_fully_replayed=spec.audit_rate == 1, is_closed=bool(trainers))


def describe_trust(spec: TrainingSpec, trainers: Sequence[str]) -> dict[str, str]:
    """Return the lines of a plan that say what protects the model, given the addresses of any named `trainers`."""
    assurance = _assurance(spec, trainers)
    lines = {"trust": PLAN_WORDING[assurance]}
    if trainers:
        lines["trainers"] = "only " + ", ".join(trainers)
    if assurance is Assurance.REPLAYED:
        return lines
    if spec.local:
        lines["risk"] = "with local steps, a single false update can plant a backdoor, however many trainers there are"
    elif not spec.clip or not spec.max_grad_norm:
        lines["risk"] = "with clip or max_grad_norm set to 0, a single false update can outweigh all others in its step"
    elif spec.min_trainers < MIN_COMPARED:
        lines["risk"] = (
            f"the job can start with {pluralize(spec.min_trainers, 'trainer')}, too few to bound a false update by "
            f"comparing it with the others; that takes --min-trainers {MIN_COMPARED}, and machines of similar speed"
        )
    return lines


def _describe_duration(price: Quote, links: Links) -> str:
    if links.kind == "lan":
        return f"{timedelta(seconds=price.needs.lan_seconds)} on a LAN"
    return f"{timedelta(seconds=price.needs.slow_link_seconds)} at {price.spec.min_link_speed * 8 / 1e6:g} Mbit/s"


def _describe(
    plan: JobPlan, price: Quote, check: GradientCheck, links: Links, currency: Currency, *, alternative: str
) -> dict[str, str]:
    """Return the lines of a plan by their labels."""
    from hydra_node.compute.engine import profiler  # imports the kernels

    spec = plan.spec
    needs = price.needs
    offer = price.offer
    epochs = spec.steps * spec.global_batch / plan.train
    memory = profiler.TRAINER_RUNTIME_BYTES + profiler.state_bytes(spec, profiler.TRAINER_VECTORS) + plan.working_bytes
    exchange = "synchronous"
    if spec.local:
        exchange = f"every {spec.inner_steps} steps (DiLoCo)"
    duration = _describe_duration(price, links)
    lines = {
        "title": job_title(spec),
        "model": describe_model(spec),
        "data": f"{plan.train:,} training and {plan.validation:,} validation samples; all rows become public",
        "training": f"{spec.steps * spec.inner_steps:,} steps of {spec.global_batch // spec.inner_steps:,} samples "
        f"({epochs:.3g} epochs) in micro-batches of up to {plan.micro_batch}, learning rate {spec.optimizer.lr:g}",
        "gradient": f"the first one has the digest {spec.first_gradient[:16]} on every machine",
        "rounding": f"moves the gradient {check.distance:.2%} from PyTorch's in float32 "
        f"({check.samples} samples in {check.micro_batches} micro-batches)",
        "exchange": f"{exchange}, {spec.codec} vectors of {decimal(vector_format(spec).width)}",
        "audits": describe_guarantee(spec, price.terms.stake, currency),
        "checking": _describe_checking(price),
        "time": f"about {duration}, with {pluralize(spec.min_trainers, 'trainer')} as fast as one "
        f"core here ({plan.samples_per_s:,.1f} samples/s)",
        "or": alternative,
        "traffic": f"{decimal(needs.download_bytes)} to download, then {decimal(needs.upload_bytes)} sent per trainer",
        "disk": f"about {decimal(needs.disk_bytes)} per trainer; only the base model is kept after the settlement",
        "memory": f"about {decimal(memory)} per trainer",
        "cost": f"{currency.format(price.trainer_pay, 'up')} for trainers "
        f"({currency.format(price.terms.rate_per_sample, 'exact')} per sample) and "
        f"{currency.format(offer.validator_fee, 'up')} for audits; the rest is refunded. "
        f"Opening burns another {currency.format(price.opening_fee, 'up')}",
        "stake": f"only trainers that stake {currency.format(price.terms.stake, 'up')} can join",
        "limits": f"training {timedelta(seconds=offer.duration)}; voting phase {timedelta(seconds=offer.window)}",
        "result": f"validators keep the model for {RETENTION_DAYS} days after the job ends",
    }
    if links.kind == "home" and spec.min_trainers > 1:
        all_relayed = timedelta(seconds=round(spec.steps * relay_seconds(spec, relayed_share=1.0)))
        lines["relay"] = (
            f"the time allows for relaying {RELAYED_SHARE:.0%} of the exchanges; "
            f"if no trainers can connect directly, one relay needs {all_relayed} for them"
        )
    if check.frozen_batch_norms:
        lines["frozen"] = f"the statistics of {pluralize(check.frozen_batch_norms, 'batch normalization layer')}"
    if spec.browsers:
        sample_bytes = sum(tensor.nbytes for tensor in plan.examples.tensors.values()) / len(plan.examples)
        lines["browsers"] = phones.describe(spec, plan.micro_batch, plan.samples_per_s, sample_bytes)
    if spec.provenance.model and spec.codec == "fp32" and needs.slow_link_seconds > 10 * needs.lan_seconds:
        lines["hint"] = "for trainers on home links, --links home needs a fraction of this traffic and disk"
    return lines
