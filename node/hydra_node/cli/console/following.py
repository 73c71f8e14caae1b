"""A job or campaign after its escrow: find it again, read its documents, follow it to its end, or cancel it."""

import asyncio
import dataclasses
import hashlib
import json
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import advance, opening
from hydra_node.chain.contracts.phases import current_phase
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.cli.console import background
from hydra_node.cli.console.jobs import FETCH_TIMEOUT, NOUN, UNAVAILABLE, require_job
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.terms import validator_stake
from hydra_node.protocol.jobs.final_checkpoint import pin_model
from hydra_node.protocol.jobs.job import load_spec, publish_inputs
from hydra_node.roles.contributor.submit import fetch_policy
from hydra_node.roles.sponsor.funding import Sponsor, format_refund

RequestIdOption = Annotated[str, typer.Option(help="Repeating a command resumes it. To escrow again, pass a new name.")]
_IGNORED = {"wait", "yes", "as_json", "file", *(field.name for field in dataclasses.fields(NodeOptions))}


def request_key(context: typer.Context, *inputs: str, **more: object) -> str:
    """Return the idempotency key of a command that escrows a reward, so that repeating it escrows nothing more.

    The transaction cannot serve as its own key, because the machine's measured speed enters the terms. The key is
    therefore a digest of what the user asked for, without how the node runs.

    Args:
        context: The command's parameters. Those at their default are omitted, so that new options change no key.
        *inputs: The parameters that may name a file or folder, which then counts by its contents.
        **more: Parts of the request that are not parameters. Empty ones are omitted.
    """
    request = {name: part for name, part in more.items() if part}
    for parameter in (each for each in context.command.params if each.expose_value):
        name = str(parameter.name)
        value, default = (json.dumps(each, default=str) for each in (context.params[name], parameter.default))
        if name not in _IGNORED and value != default:
            files = _contents(Path(context.params[name]).expanduser()) if name in inputs else {}
            request[name] = files or value
    return hashlib.sha256(json.dumps(request, sort_keys=True, default=str).encode()).hexdigest()


def _contents(path: Path) -> dict[str, str]:
    """Return the digests of the regular files at or below `path`, by relative name. Hidden files do not count."""
    names = (each.relative_to(path) for each in (path, *path.rglob("*")) if each.is_file())
    digests = {}
    for name in names:
        if not any(part.startswith(".") for part in name.parts):
            with (path / name).open("rb") as file:
                digests[name.as_posix()] = hashlib.file_digest(file, "sha256").hexdigest()
    return digests


def resume_opening(client: ChainClient, key: str, output: Output) -> int | None:
    """Report and return the job that an earlier run of the same command opened, if any."""
    number = actions.resume_opening(client, key)
    if number is not None:
        job = client.escrow.job(number)
        noun = NOUN[job.kind]
        text = (
            f"this command has already opened {noun} {number} ({current_phase(client, number)}), so nothing more is "
            "escrowed; to open another, add --request-id with a new name"
        )
        output.event(f"{noun}_created", text, **{noun: number}, reward_wei=job.reward, resumed=True)
    return number


async def resume(node: NodeOptions, client: ChainClient, output: Output, number: int, *, wait: bool = True) -> None:
    """Start the sponsor's node and `follow` a job or campaign that is already open."""
    async with node.shared(client) as host:
        await follow(Sponsor(host, client, output.reporter()), node, output, number, wait=wait)


async def follow(sponsor: Sponsor, node: NodeOptions, output: Output, number: int, *, wait: bool) -> None:
    """Publish a job's inputs and serve them until it has ended, and then store its model or dataset.

    Without `wait`, return once validators hold the inputs, and leave the rest to a background node.
    """
    client = sponsor.client
    job = await asyncio.to_thread(client.escrow.job, number)
    noun = NOUN[job.kind]
    if job.kind == Kind.TRAINING and job.sponsor == client.address:
        await asyncio.to_thread(publish_inputs, client, sponsor.host.ipfs, number)
    with output.if_interrupted(f"resume with: {client.command(f'{noun} wait {number}')}", **{noun: number}):
        if not wait:
            if await asyncio.to_thread(validator_stake, client):
                await sponsor.wait_for_committee(number)
            await asyncio.to_thread(background.hand_over, node, output, **{noun: number})
            return
        text = f"keep this running until validators have accepted; for its state, run: hydra-node {noun} show {number}"
        output.event("keep_running", text, **{noun: number})
        if job.kind == Kind.TRAINING:
            await _follow_training(sponsor, output, number)
        else:
            await sponsor.wait_for_committee(number)
            await sponsor.build_dataset(number)
            await sponsor.refund(number)


async def _follow_training(sponsor: Sponsor, output: Output, number: int) -> None:
    spec = await fetch_spec(sponsor.client, sponsor.host.ipfs, number)
    if spec is None:
        await sponsor.wait_for_settlement(number)
    else:
        await sponsor.wait_for_settlement(number, title=job_title(spec), inner_steps=spec.inner_steps)
    await sponsor.refund(number)
    try:
        cid = await pin_model(sponsor.client, sponsor.host.ipfs, number)
    except HydraError as error:
        output.event("model_not_pinned", str(error), job=number, reason=str(error))
    else:
        export = sponsor.client.command(f"job export {number} --out FOLDER")
        output.event("model_pinned", f"this node has the model; run: {export}", job=number, cid=str(cid))


def cancel_job(client: ChainClient, number: int, kind: Kind, output: InteractiveOutput) -> None:
    """End a job that is overdue, or else cancel it as its sponsor. Raises NoSuchJobError, RevertedError."""
    require_job(client, number, kind)
    output.confirm(f"Cancel {NOUN[kind]} {number}? Work that has begun is still paid.")
    advance(client, number)
    job = client.escrow.job(number)
    if not job.ended_at and not job.cancelled_at:
        client.settlements.cancel(number)
        job = client.escrow.job(number)
    if job.ended_at:
        actions.collect(client, job.sponsor)
        amount = client.escrow.ledger(number).refunded
        text = f"{format_refund(kind, number, amount, client.currency)}; it has ended"
        output.event("refunded", text, job=number, amount_wei=amount)
    else:
        text = f"canceled; work shown by {format_timestamp(job.work_end)} is paid, and then the rest is refunded"
        output.event("canceled", text, job=number, work_end_at=job.work_end)


async def fetch_spec(client: ChainClient, ipfs: IpfsClient, number: int) -> TrainingSpec | None:
    """Return a job's spec for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            spec, _terms = await asyncio.to_thread(load_spec, client, ipfs, number)
    except (HydraError, TimeoutError):
        return None
    return spec


async def find_policy(client: ChainClient, host: Host, number: int) -> CampaignPolicy | None:
    """Return a campaign's policy for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            return await fetch_policy(client, host, number)
    except (HydraError, TimeoutError):
        return None


async def fetch_title(client: ChainClient, host: Host, number: int) -> str:
    """Return the title of a job or campaign, or UNAVAILABLE."""
    if opening(client.history, number).kind == Kind.TRAINING:
        spec = await fetch_spec(client, host.ipfs, number)
        return job_title(spec) if spec else UNAVAILABLE
    policy = await find_policy(client, host, number)
    return policy.title if policy else UNAVAILABLE
