"""Helpers for commands that handle escrowed jobs: data campaigns and training jobs."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.cli.console import background
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.options import positive_amount, require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Labeled, Output
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.compute.spec import TrainingSpec
    from hydra_node.ipfs.kubo.client import IpfsClient
    from hydra_node.roles.sponsor.funding import Sponsor

FETCH_TIMEOUT = 8.0
"""Timeout for fetching a document that a command can do without."""
UNAVAILABLE = "unavailable (no provider)"
NOUN = {"CAMPAIGN": "campaign", "TRAINING": "job"}
ESCROW_COLUMNS = ("state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
SettledTimeout = Annotated[
    float | None, typer.Option("--timeout", min=1, help="Seconds to wait for settlement. Default: no limit.")
]


class NoSuchJobError(HydraError):
    """No job of the requested kind has this ID."""


def job_name(client: ChainClient, number: int) -> str:
    """Return what users call a job, such as "campaign 1" or "job 2"."""
    from hydra_node.chain.contracts.phases import display_name

    return display_name(client.escrow.job(number).kind, number)


def list_jobs(client: ChainClient, kind: Kind) -> dict[int, tuple[Any, ...]]:
    """Return a row of ESCROW_COLUMNS for each job of `kind`, keyed by job ID."""
    from hydra_node.chain.contracts.phases import phase_of
    from hydra_node.chain.contracts.projection import project_events

    client.history.refresh()
    projection, now = project_events(client.history.all()), chain_time(client.rpc)

    def row(number: int) -> tuple[Any, ...]:
        job, phase = projection.jobs[number], phase_of(projection, now, number)
        ledger, state = client.escrow.ledger(number), Labeled(job.state.name.lower(), str(phase))
        return state, job.reward, ledger.total + ledger.fee_spent, ledger.refunded, job.sponsor

    return {number: row(number) for number, job in projection.jobs.items() if job.kind == kind}


def require_job(client: ChainClient, number: int, kind: Kind) -> dict[str, Any]:
    """Return a job's escrow fields for display. Raises NoSuchJobError."""
    from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, opening, retained_until
    from hydra_node.chain.contracts.phases import current_phase

    noun = NOUN[kind.name]
    job = client.escrow.job(number) if 1 <= number <= client.escrow.job_count() else None
    if job is None or job.kind != kind:
        raise NoSuchJobError(f"{noun} {number} not found on this chain", remedy=f"see: hydra-node {noun} list")
    phase, ledger = current_phase(client, number), client.escrow.ledger(number)
    return {
        "number": number,
        "state": Labeled(job.state.name.lower(), str(phase)),
        "sponsor": job.sponsor,
        "deposited_wei": job.reward,
        "validator_fee_wei": job.validator_fee,
        "paid_wei": ledger.total + ledger.fee_spent,
        "refunded_wei": ledger.refunded,
        "window_seconds": job.window,
        "refundable_at": None if job.ended_at else job.expiry,
        "canceled_at": job.cancelled_at or None,
        "ended_at": job.ended_at or None,
        "retention_days": RETENTION_DAYS,
        "retained_until_at": retained_until(client.history, number),
        "committee": list(client.committees.members(number)),
        "declined": sorted({repr(e.reason) for e in client.history.find(Declined, job_id=number)}) or None,
        "spec_hash": opening(client.history, number).terms.spec_hash.hex(),
    }


async def fetch_spec(client: ChainClient, ipfs: IpfsClient, number: int) -> TrainingSpec | None:
    """Return a job's spec for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    from hydra_node.protocol.jobs.job import load_spec

    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            spec, _terms = await asyncio.to_thread(load_spec, client, ipfs, number)
    except (HydraError, TimeoutError):
        return None
    return spec


async def serve_until_settled(sponsor: Sponsor, output: Output, number: int, timeout: float | None) -> None:
    """Wait for a training job's committee and settlement, report the refund, and pin the model."""
    from hydra_node.compute.spec import job_title
    from hydra_node.protocol.jobs.final_checkpoint import pin_model

    text = f"keep this running until validators have accepted the job; for its state, run: hydra-node job show {number}"
    output.event("keep_running", text, job=number)
    with output.if_interrupted(f"resume with: {sponsor.client.command(f'job wait {number}')}", job=number):
        spec = await fetch_spec(sponsor.client, sponsor.host.ipfs, number)
        if spec is None:
            await sponsor.wait_for_settlement(number, timeout)
        else:
            await sponsor.wait_for_settlement(number, timeout, title=job_title(spec), inner_steps=spec.inner_steps)
        await sponsor.refund(number)
        try:
            cid = await pin_model(sponsor.client, sponsor.host.ipfs, number)
        except HydraError as error:
            output.event("model_not_pinned", str(error), job=number, reason=str(error))
        else:
            export = sponsor.client.command(f"job export {number} --out FOLDER")
            output.event("model_pinned", f"this node has the model; run: {export}", job=number, cid=str(cid))


async def serve_until_accepted(sponsor: Sponsor, output: Output, number: int, options: NodeOptions) -> None:
    """Wait until validators hold a job's inputs, if the chain has any, and leave the job to a background node."""
    from hydra_node.protocol.campaigns.terms import validator_stake

    noun = NOUN[(await asyncio.to_thread(sponsor.client.escrow.job, number)).kind.name]
    command = sponsor.client.command(f"{noun} wait {number}")
    text = f"validators can accept the {noun} only while this node serves its inputs; to serve them, run: {command}"
    if await asyncio.to_thread(validator_stake, sponsor.client):
        with output.if_interrupted(text, **{noun: number}):
            await sponsor.wait_for_committee(number)
    await asyncio.to_thread(background.hand_over, options, output, **{noun: number})


def resume_opening(client: ChainClient, key: str, output: Output) -> int | None:
    """Report and return the job that an earlier run of the same command opened, if any."""
    from hydra_node.chain.contracts import actions
    from hydra_node.chain.contracts.phases import current_phase

    if (number := actions.resume_opening(client, key)) is not None:
        job = client.escrow.job(number)
        noun, phase = NOUN[job.kind.name], current_phase(client, number)
        text = (
            f"this command has already opened {noun} {number} ({phase}), so nothing more is escrowed; "
            "to open another, add --request-id with a new name"
        )
        output.event(f"{noun}_created", text, **{noun: number}, reward_wei=job.reward, resumed=True)
    return number


def cancel_job(client: ChainClient, number: int, kind: Kind, output: InteractiveOutput) -> None:
    """End a job that is overdue, or else cancel it as its sponsor. Raises NoSuchJobError, RevertedError."""
    from hydra_node.chain.contracts.actions import collect
    from hydra_node.chain.contracts.lifecycle import advance
    from hydra_node.roles.sponsor.funding import format_refund

    require_job(client, number, kind)
    output.confirm(f"Cancel {NOUN[kind.name]} {number}? Work that has begun is still paid.")
    advance(client, number)
    job = client.escrow.job(number)
    if not job.ended_at and not job.cancelled_at:
        client.settlements.cancel(number)
        job = client.escrow.job(number)
    if job.ended_at:
        collect(client, job.sponsor)
        amount = client.escrow.ledger(number).refunded
        output.event("refunded", format_refund(kind, number, amount, client.currency), job=number, amount_wei=amount)
    else:
        text = f"canceled; work shown by {format_timestamp(job.work_end)} is paid, and then the rest is refunded"
        output.event("canceled", text, job=number, work_end_at=job.work_end)


def appeal_round(client: ChainClient, number: int, round_number: int, output: InteractiveOutput) -> None:
    """Appeal the result of a job's round, once the wallet has the fee and the user has agreed."""
    from hydra_node.chain.contracts import actions

    fee = client.settlements.appeal_fee(number)
    require_tokens(client, fee)
    output.confirm(f"Appeal for {client.currency.format(fee, 'up')}, which you lose if the result stands?")
    actions.appeal(client, number, round_number)
    text = f"appealed round {round_number} of {job_name(client, number)}"
    output.event("appealed", text, job=number, round=round_number, fee_wei=fee)


def confirm_stake(client: ChainClient, role: Role, stake: str, output: InteractiveOutput) -> int:
    """Return `--stake` in wei, or 0, once the wallet has the tokens and the user has agreed."""
    if not stake:
        return 0
    wei = positive_amount(stake, client.currency)
    require_tokens(client, wei - client.stakes.stake_of(role, client.address))
    output.confirm(f"Stake up to {client.currency.format(wei, 'exact')} from {client.address}?")
    return wei
