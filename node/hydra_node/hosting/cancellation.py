"""Cancel the jobs and campaigns of a hosted network's members, above all those of a member who has been removed.

The host's treasury account is the contracts' *operator*, which may cancel any job or campaign.

A removal changes the member list, and a cancellation is a transaction, so the two cannot happen in one step. The host
may be killed between them, and a job that the member has opened just before may be mined just after. The host therefore
keeps no list of what it has yet to cancel. Whenever the member list or the chain changes, it looks again for running
jobs of removed members.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.tx.sender import Sender
from hydra_node.errors import HydraError
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.treasury import NOTICE_SECONDS

if TYPE_CHECKING:
    from hydra_node.chain.embedded.evm import EvmChain

log = logging.getLogger(__name__)

CHECK_SECONDS = 2.0
RETRY_SECONDS = 5.0
_GAS = 1_000_000  # an estimate would be too low if the validator accepted the job in the same block


def unended_jobs(history: EventStore, sponsor: str) -> list[JobOpened]:
    """Return the `JobOpened` events of those jobs and campaigns of the account `sponsor` that have not ended.

    The result is as of the last refresh of `history`.
    """
    return [each for each in history.find(JobOpened, sponsor=sponsor) if not job_state(history, each.job_id).ended_at]


def has_long_notice(job: Job, now: int) -> bool:
    """Return whether a job is canceled, and would end sooner if the operator gave notice at the chain time `now`."""
    return bool(job.canceled_at) and not job.ended_at and job.work_end > now + NOTICE_SECONDS


def cancel_jobs(client: ChainClient, operator: Sender, numbers: Collection[int]) -> None:
    """As a hosted network's operator, cancel anybody's jobs and campaigns, and wait until the transactions are mined.

    They end after a short notice period. It is safe to repeat.

    Raises:
        RevertedError: One of them does not exist, or has ended just now.
    """
    escrow = client.escrow
    due = [number for number in numbers if not escrow.job(number).ended_at and not escrow.operator_deadline(number)]
    operator.send_all([client.settlements.call("cancelAsOperator", number, gas=_GAS) for number in due])


async def enforce_removals(
    chain: EvmChain, book: Callable[[], MemberBook], client: ChainClient, operator: Sender
) -> None:
    """Keep canceling the jobs and campaigns of members that the host has removed, until this task is canceled.

    Args:
        chain: The host's chain, which is read only to notice a new block.
        book: Returns the current member list.
        client: A connection to that chain.
        operator: Sends transactions from the treasury's account.
    """

    def cancel_jobs_of(accounts: list[str]) -> None:
        client.history.refresh()
        openings = [each for account in accounts for each in unended_jobs(client.history, account)]
        cancel_jobs(client, operator, [each.job_id for each in openings])

    compared = None
    while True:
        removed = [member.account for member in book().members if member.is_removed]
        current = (removed, chain.head.block_number)
        if removed and current != compared:
            try:
                await asyncio.to_thread(cancel_jobs_of, removed)
                compared = current
            except (HydraError, OSError) as error:
                log.warning("cannot cancel a removed member's jobs yet, and will try again: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
        await asyncio.sleep(CHECK_SECONDS)
