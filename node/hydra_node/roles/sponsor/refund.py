"""Refunds of unspent escrow, which a sponsor collects when its job has ended."""

from __future__ import annotations

import asyncio

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError


class NotRefundableError(HydraError):
    """The job is still active, so its funds are locked in escrow."""


async def refund(client: ChainClient, job: int) -> int:
    """End a job if that is due, and return the wei that its sponsor received. Raises NotRefundableError."""
    await asyncio.to_thread(lifecycle.advance, client, job)
    found = await asyncio.to_thread(client.escrow.job, job)
    if not found.ended_at:
        raise NotRefundableError(
            f"{display_name(found.kind, job)} has not ended yet",
            remedy=f"retry when it has, at the latest after {format_timestamp(found.expiry)}",
        )
    if client.sender is not None:
        await asyncio.to_thread(actions.collect, client, found.sponsor)
    return (await asyncio.to_thread(client.escrow.ledger, job)).refunded


def format_refund(kind: Kind, job: int, amount: int, currency: Currency) -> str:
    return f"{display_name(kind, job)}: " + (
        f"{currency.format(amount)} refunded" if amount else "nothing is left to refund"
    )
