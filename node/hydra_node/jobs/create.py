"""Open a paid training job: plan it, price it, ask the sponsor, and escrow the reward. `create_job` tells the story."""

import asyncio
import math
from dataclasses import replace
from functools import partial
from pathlib import Path

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.finality import HOSTED_CHAIN, LOCAL_CHAINS
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.escrow.availability import TrainerDemand, warn_if_unserved
from hydra_node.escrow.idempotency import request_key, resume_opening
from hydra_node.escrow.listing import title_file
from hydra_node.events import Busy, Listener, Plan
from hydra_node.funds.account import require_tokens, warn_if_unfunded
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.jobs import records
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.follow import ModelExporter, follow, open_job, resume
from hydra_node.jobs.inputs import (
    JobInputs,
    check_out,
    confirm_data,
    copy_inputs,
    open_store,
    resolve_inputs,
    temporary_store,
    warn_of_later_withdrawals,
)
from hydra_node.jobs.planning import plan_report
from hydra_node.jobs.planning.plan import JobPlan, plan
from hydra_node.jobs.planning.price import Quote, parse_reward, quote, warn_of_terms
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.saved_request import save_request
from hydra_node.models.recipe import AUTO_MODEL, MODEL_KEYWORDS, SmallModel
from hydra_node.networks.computers import fetch_computers
from hydra_node.protocol.jobs.estimate import check_ceilings
from hydra_node.session.node import WalletNode
from hydra_node.session.own_host import is_hosted_in
from hydra_node.session.session import Session
from hydra_node.storage.datasets import reachable_chain
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.filesystem import write_private
from hydra_node.system.options import require_type
from hydra_node.system.terminal import pluralize

_NO_PART_OF_THE_JOB = {"test": None, "group_by": (), "early_stopping": True, "details": False, "full_ngrams": False}
"""The fields of a request that must not escrow a second reward when they change, with their defaults."""


def create_job(session: Session, request: JobRequest, *, wait: bool, out: Path | None = None) -> int:
    """Open a paid job unless an equal request has, and return its number. Nothing is spent or published unconfirmed.

    Args:
        session: The sponsor's wallet, chain connection and event callbacks.
        request: The model, the data and the reward.
        wait: Whether to follow the job to its end, instead of leaving that to the background process.
        out: Where to save the trained model. It requires `wait`.
    """
    require_type("request", request, JobRequest)
    if out:
        check_out(request, out, "choose another --out; if this request has a job already, it is not paid again")
    inputs = resolve_inputs(session, request)
    # Naming the same trainers in another order or spelling must not escrow a second reward.
    request = replace(request, trainers=inputs.trainers)
    chain = session.signer
    session.report(Busy("looking for an equal job"))  # which reads all of the data
    exporter = ModelExporter(session, out, request.full_ngrams) if wait else None

    with temporary_store() as store:
        # 1. Look for the job of an equal request. Planning takes long, but only a plan tells modules apart.
        planned = None
        if isinstance(request.model, str | Path):
            key = job_key(request, chain.currency, inputs.identities())
        else:
            planned = _plan(session, request, inputs, store, chain)
            traced = {"model": planned.spec.program, "data": planned.spec.dataset, "loss": None}
            key = request_key(request, chain.currency, **_NO_PART_OF_THE_JOB, **traced)
        number = resume_opening(session, key)

        if number is None:
            # 2. Plan and price the job, and ask the sponsor.
            reward = parse_reward(chain, request.reward)
            require_tokens(chain, reward + chain.escrow.opening_fee(reward))
            confirm_data(session, inputs)
            planned = planned or _plan(session, request, inputs, store, chain)
            price = quote(chain, request, planned)
            _report_and_check_plan(session, request, planned, price)
            _confirm(session, request, inputs, planned.spec, reward)

            # 3. Give the program and the samples to the wallet's node, which serves them.
            session.report(Busy("waiting for the job to be opened"))
            copy_inputs(planned.spec, store, WalletNode(session).block_store())
            earlier = records.load_own_job(session.config.home, planned.spec.digest())
            if not (earlier and earlier.may_export_baseline):  # the job that has left the model open still needs that
                records.save_own_job(session.config.home, planned.spec.digest(), planned.validation)
            escrow = partial(_escrow_and_follow, session, planned, price, key, request=request, exporter=exporter)

    # 4. Escrow the reward. Stay until validators hold the inputs or, with `wait`, until the job has ended.
    if number is None:
        number = session.run(escrow)
    else:
        if not is_hosted_in(session.config.home, session.host_key):  # whose host replaces such a job by itself
            warn_of_later_withdrawals(session, inputs, number)
        _save_choices(session, number, request)
        session.run(partial(resume, session, number=number, exporter=exporter))
    return number


def dry_run(session: Session, request: JobRequest) -> Plan:
    """Plan and price a paid training job, report the plan and return it, without opening the job or keeping anything.

    This needs no wallet. Without a network, the plan has no cost.
    """
    inputs = resolve_inputs(session, request)
    chain = reachable_chain(session)
    with temporary_store() as store:
        planned = _plan(session, request, inputs, store, chain, is_estimate=True)
    if chain is None:
        return plan_report.report_unpriced_plan(
            request, planned, session.report, "join a network for a price, or use --local for free"
        )
    if request.reward == "" and chain.deployment.chain_id not in LOCAL_CHAINS:
        return plan_report.report_unpriced_plan(request, planned, session.report, "pass --reward")
    return _report_and_check_plan(session, request, planned, quote(chain, request, planned))


def job_key(request: JobRequest, currency: Currency, sources: list[str]) -> str:
    """Hash a job's request into the key by which a repeated request finds the same job, instead of paying for another.

    The request's model must be a name or a path, and not an `nn.Module`. `sources`, from `JobInputs.identities`, is
    hashed in place of the request's `data`. The key thus changes if the sponsor edits a file or keeps other items of a
    campaign, but not if a contributor withdraws rows.
    """
    # "mlp" is no path. If a folder of that name counted, exporting to it would make the next run pay again.
    inputs = ("data",) if str(request.model) in MODEL_KEYWORDS else ("model", "data")
    return request_key(request, currency, *inputs, data=sources, **_NO_PART_OF_THE_JOB)


def _plan(
    session: Session,
    request: JobRequest,
    inputs: JobInputs,
    store: BlockStore,
    chain: ChainClient | None,
    *,
    is_estimate: bool = False,
) -> JobPlan:
    """Call `plan` with a network's limit on memory. Trainers are assumed to be in homes, but on a LAN for a devnet."""
    make_plan = partial(plan, default_links="home", is_estimate=is_estimate)
    if chain is not None:
        make_plan = partial(make_plan, ceiling_bytes=chain.escrow.limits().max_memory_bytes or math.inf)
        if chain.deployment.chain_id == HOSTED_CHAIN:
            # A module's program identifies its job, so it must not depend on who is online.
            is_for_all = isinstance(request.model, str | Path) and not inputs.trainers
            make_plan = partial(make_plan, is_hosted=True, computers=fetch_computers(chain.rpc) if is_for_all else ())
        elif chain.deployment.chain_id in LOCAL_CHAINS:
            make_plan = partial(make_plan, default_links="lan")

    async def work(report: Listener) -> JobPlan:
        async with open_store(session, inputs.all_sources(), store) as ipfs:
            return await asyncio.to_thread(make_plan, request, inputs, ipfs, report)

    planned = session.run(work)
    release_freed_memory()
    return planned


def _report_and_check_plan(session: Session, request: JobRequest, planned: JobPlan, price: Quote) -> Plan:
    """Show a plan, and warn of what could waste its opening fee. Raises JobTooLargeError above the chain's ceilings."""
    chain = session.reader
    shown = plan_report.report_priced_plan(chain, request, planned, price, session.report)
    check_ceilings(chain.ceilings, planned.spec, planned.input_bytes, planned.working_bytes)
    warn_of_terms(chain, planned, price, session.report)
    for trainer in planned.trainers:  # the list cannot be corrected once the job is open
        warn_if_unfunded(session, trainer)
    demand = TrainerDemand(planned.spec.min_trainers, price.terms.stake, planned.trainers, planned.spec.browsers)
    warn_if_unserved(session, price.offer, demand)
    return shown


def _confirm(session: Session, request: JobRequest, inputs: JobInputs, spec: TrainingSpec, reward: int) -> None:
    length = pluralize(spec.steps, "step")
    amount = session.signer.currency.format(reward, "exact")
    published = "your module and its data"
    if inputs.sources:  # somebody else's job file can name any path on this machine
        shown = [f"the data {name!r}" for name in inputs.sources]
        default = spec.provenance.model or SmallModel.MLP.value
        model = default if request.model == AUTO_MODEL else str(request.model)
        published = f"{', '.join(shown)} and the model {model!r}"
    if session.host_key is None:
        session.confirm(f"Publish {published}, and escrow {amount} for {length}?")
    else:
        session.confirm(f"Give {published} to the trainers, for {length}?")


async def _escrow_and_follow(
    session: Session,
    planned: JobPlan,
    price: Quote,
    key: str,
    report: Listener,
    *,
    request: JobRequest,
    exporter: ModelExporter | None,
) -> int:
    spec = planned.spec
    write_private(title_file(session, spec.digest()), job_title(spec).encode())

    def open_on_chain(ipfs: Blocks) -> int:
        opening = partial(open_job, session.signer, ipfs, spec, price.offer, price.terms)
        number = opening(key=key, trainers=planned.trainers, report=report)
        _save_choices(session, number, request)  # in this thread, which Ctrl+C does not stop
        return number

    # The node starts first, since validators ask for the inputs as soon as the job is on chain.
    async with WalletNode(session).shared(session.signer) as host:
        number = await asyncio.to_thread(open_on_chain, host.ipfs)
        await follow(session, host, report, number, exporter)
    return number


def _save_choices(session: Session, number: int, request: JobRequest) -> None:
    """Keep what a request asks for beyond its spec. A repeated request can change early stopping while the job runs."""
    folder = RunFolder.of_job(session.config.home, session.reader, number)
    if is_hosted_in(session.config.home, session.host_key):
        save_request(folder, request)
    if request.model != AUTO_MODEL:
        folder.set_named_model()
    if request.early_stopping != folder.stops_early():
        folder.set_early_stopping(request.early_stopping)
        session.note(f"early stopping is {'on' if request.early_stopping else 'off'} for job {number}")
