"""Job finalization and refunds of unspent escrow."""

from __future__ import annotations

import asyncio

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.enums import Kind, State
from hydra_node.chain.rewards.tree import wait_for_activation
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.errors import HydraError

ENDED = (State.SETTLED, State.REFUNDED)


class NotRefundableError(HydraError):
    """The job is still active, so its funds are locked in escrow."""


async def refund(client: ChainClient, job: int) -> int:
    """Refund unspent escrow after the challenge period and return the amount, in wei.

    Raises NotRefundableError or ChainTimeNotReachedError.
    """
    await finish(client, job)
    found = await asyncio.to_thread(client.escrow.job, job)
    if found.state not in ENDED and await asyncio.to_thread(chain_time, client.rpc) < found.exit_time:
        raise NotRefundableError(
            f"{display_name(found.kind, job)} has not ended yet",
            remedy=f"request the refund when it ends, or after {format_timestamp(found.exit_time)} at the latest",
        )
    if not await asyncio.to_thread(client.escrow.available, job):
        return 0
    receipt = await asyncio.to_thread(client.escrow.refund, job)
    return int(receipt.event("Refunded").args["amount"])


async def finish(client: ChainClient, job: int) -> None:
    """Wait out a job's challenge period, then finalize it. Do nothing for a job in any other state."""
    found = await asyncio.to_thread(client.escrow.job, job)
    if found.state != State.CHALLENGE:
        return
    _root, _total, active_at = await asyncio.to_thread(client.rewards.current, job)
    await wait_for_activation(client, job, active_at)
    source = client.quality if found.kind == Kind.CAMPAIGN else client.training
    try:
        await asyncio.to_thread(source.finish, job)
    except RevertedError:
        # `finish` is permissionless, so another account may have called it first.
        if (await asyncio.to_thread(client.escrow.job, job)).state not in ENDED:
            raise


def format_refund(kind: Kind, job: int, amount: int) -> str:
    return f"{display_name(kind, job)}: " + (
        f"{format_hydra(amount)} refunded" if amount else "nothing is left to refund"
    )
