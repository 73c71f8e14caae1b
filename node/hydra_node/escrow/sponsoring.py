"""What a sponsor does with an open job or campaign: hand over its inputs, and get the refund."""

import asyncio
from contextlib import AbstractContextManager
from pathlib import Path

from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import display_name
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError
from hydra_node.escrow.committee import wait_for_committee
from hydra_node.events import Listener, Notice, TokensMoved, Topic
from hydra_node.protocol.terms import validator_stake
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import report_if_canceled
from hydra_node.session.session import Session
from hydra_node.system.terminal import quote


def hint_at_resuming(
    client: ChainClient, number: int, report: Listener, out: Path | None = None
) -> AbstractContextManager[None]:
    """Return a context manager that, if its block is interrupted, tells the user how to resume job `number`.

    If the model was to be saved in `out`, the user is also told how to save it.
    """
    text = f"resume with: {client.command(f'job wait {number}')}"
    if out is not None:
        text += f"\nthen save the model with: {client.command(f'job export {number} --out {quote(out)}')}"
    return report_if_canceled(report, Notice(text, Topic.INTERRUPTED, job=number))


async def serve_inputs(session: Session, number: int, report: Listener, *, wait: bool) -> None:
    """Keep the sponsor's node serving a new job's model and data, or a campaign's examples, until validators hold them.

    Unless the caller will `wait` for the job's end, a background node is started to take over. It takes over at once if
    the network has no validator yet.
    """
    client = session.signer
    if not wait:
        if await asyncio.to_thread(validator_stake, client):
            await wait_for_replication(client, number, report)
        await asyncio.to_thread(WalletNode(session).hand_over, report, number)
        return
    job = await asyncio.to_thread(client.escrow.job, number)
    if not job.started_at and not job.ended_at:
        text = f"keep this running until validators have accepted; for its state, run: hydra-node job show {number}"
        report(Notice(text, Topic.KEEP_RUNNING, job=number))
    await wait_for_replication(client, number, report)


async def wait_for_replication(client: ChainClient, job: int, report: Listener) -> None:
    """Wait until validators have accepted a job or campaign and copied its inputs, and say what comes next.

    Raises:
        JobEndedError: The job has ended without starting. The error has the validators' reasons.
    """
    await wait_for_committee(client, job, report)
    state = lifecycle.job_state(client.history, job)
    if state.ended_at:
        return
    if state.kind == Kind.CAMPAIGN and client.rpc.host_key is not None:
        # Here the sponsor's computer is usually the host, which must not go offline.
        if not (await asyncio.to_thread(client.escrow.job, job)).canceled_at:
            report(Notice(_describe_next_steps(client, job), Topic.REPLICATED, job=job))
        return
    if state.kind == Kind.CAMPAIGN:
        noun, result, command = "campaign", "accepted data", f"job wait {job}"
    else:
        noun, result, command = "job", "model", f"job export {job} --out FOLDER"
    # On a hosted network, the sponsor's computer is usually the host, which must stay on.
    offline = ", so you may go offline. The refund is automatic" if client.rpc.host_key is None else ""
    text = (
        f"validators hold the {noun}'s inputs{offline}. "
        f"They keep the {result} for {lifecycle.RETENTION_DAYS} days after the {noun} ends; to get it, run: "
        + client.command(command)
    )
    report(Notice(text, Topic.REPLICATED, job=job))


def _describe_next_steps(client: ChainClient, campaign: int) -> str:
    """Return what the sponsor of an open campaign on a hosted network does next."""
    return (
        f"people can now give to campaign {campaign} whenever the host runs, also once this command has ended\n"
        "  to show the code for phones, on the host: hydra-node host start\n"
        "  to confirm those who have joined, on the host: hydra-node people confirm\n"
        f"  to see what has come: {client.command(f'campaign review {campaign}')}\n"
        f"  to close it early: {client.command(f'job cancel {campaign}')}"
    )


def collect_refund(client: ChainClient, number: int) -> TokensMoved:
    """Transfer the unspent reward of an ended job or campaign to its sponsor, and return the event to report. Blocking.

    Raises:
        HydraError: The job has not ended.
    """
    lifecycle.advance(client, number)
    job = client.escrow.job(number)
    name = display_name(job.kind, number)
    if not job.ended_at:  # a reorganization has undone the end that the caller saw
        remedy = f"retry when it has, at the latest after {format_timestamp(job.expiry)}"
        raise HydraError(f"{name} has not ended yet", remedy=remedy)
    actions.collect(client, job.sponsor)
    amount = client.escrow.ledger(number).refunded
    outcome = f"{client.currency.format(amount)} refunded" if amount else "nothing is left to refund"
    return TokensMoved(client.about_money(f"{name}: {outcome}"), Topic.REFUNDED, amount, job=number)
