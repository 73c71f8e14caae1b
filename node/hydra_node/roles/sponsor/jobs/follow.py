"""Open a training job on chain, follow it to its end, and collect its model and its refund."""

import asyncio
from collections.abc import Sequence

from hydra_node.chain.bindings.events import Certified
from hydra_node.chain.bindings.structs import Job, TrainingTerms
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import current_phase, display_name
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.events import JobCreated, JobSettled, Listener, ModelPinned, Notice, Progress, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.job import pin_model, publish_inputs
from hydra_node.protocol.terms import Offer, check_training
from hydra_node.roles.participant.documents import fetch_spec
from hydra_node.roles.sponsor.escrow import collect_refund, resumable, serve_inputs
from hydra_node.roles.sponsor.jobs.progress import JobProgress
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session


def open_job(
    client: ChainClient,
    ipfs: IpfsClient,
    spec: TrainingSpec,
    offer: Offer,
    terms: TrainingTerms,
    *,
    key: str,
    trainers: Sequence[str],
    report: Listener,
) -> int:
    """Escrow the reward of a job that only `trainers` may join, if any are named, and return its number. Blocking.

    The same idempotency `key` returns the same job, whatever the terms.

    Raises:
        InvalidTermsError: The terms are inconsistent or underfunded. No funds have moved.
    """
    check_training(client, offer, terms, terms.steps * spec.global_batch)
    spec_cid = ipfs.add(spec.canonical_bytes())
    number = actions.open_job(client, offer.job_terms(spec.digest(), str(spec_cid)), terms, key, trainers=trainers)
    report(JobCreated(f"job {number} is open", job=number, reward_wei=offer.reward))
    return number


async def resume(session: Session, report: Listener, number: int, *, wait: bool = True) -> Cid | None:
    """Start the sponsor's node and `follow` a job that is already open."""
    async with WalletNode(session).shared(session.signer) as host:
        return await follow(session, host, report, number, wait=wait)


async def follow(session: Session, host: Host, report: Listener, number: int, *, wait: bool) -> Cid | None:
    """Publish a job's inputs and serve them until it has ended. Then store its model, if any, and return its CID.

    Without `wait`, return None once validators hold the inputs, and leave the rest to a background node.
    """
    client = session.signer
    job = await asyncio.to_thread(client.escrow.job, number)
    if job.sponsor == client.address:
        await asyncio.to_thread(publish_inputs, client, host.ipfs, number)
    with resumable(client, number, report):
        await serve_inputs(session, number, report, wait=wait)
        if not wait:
            return None
        spec = await fetch_spec(client, host.ipfs, number)
        await _report_progress(client, number, spec, report)
        report(await asyncio.to_thread(collect_refund, client, number))
        try:
            cid = await pin_model(client, host.ipfs, number)
        except HydraError as error:
            report(Notice(str(error), Topic.MODEL_NOT_PINNED, job=number))
            return None
    export = client.command(f"job export {number} --out FOLDER")
    report(ModelPinned(f"this node has the model; run: {export}", str(cid), job=number))
    return cid


async def _report_progress(client: ChainClient, job: int, spec: TrainingSpec | None, report: Listener) -> None:
    """Report each change of a training job's phase and of its certified steps, until it has ended."""
    name = display_name(Kind.TRAINING, job, job_title(spec) if spec else "")
    terms = await asyncio.to_thread(client.training.terms, job)
    progress = JobProgress(terms.steps, spec.inner_steps if spec else 1)
    pay_at: int | None = None
    seen = 0
    shown = ""

    def news(state: Job) -> bool:
        return bool(state.ended_at) or client.history.count != seen

    while not lifecycle.job_state(client.history, job).ended_at:
        seen = client.history.count
        phase = await asyncio.to_thread(current_phase, client, job)
        steps = 0
        for certified in client.history.find(Certified, job_id=job):
            steps = certified.certificate.step
            progress.observe(steps, certified.timestamp)
        latest = await asyncio.to_thread(client.settlements.round, job)
        if latest.closing and latest.appeal_end:
            pay_at = latest.appeal_end
        text = progress.describe(phase, pay_at)
        if text != shown:
            report(Progress(f"{name}: {text}", job=job, steps=steps))
            shown = text
        await lifecycle.wait_for(client, job, news, "its end")

    phase = await asyncio.to_thread(current_phase, client, job)
    report(JobSettled(f"{name}: {phase}", job=job, state=lifecycle.job_state(client.history, job).state.name))
