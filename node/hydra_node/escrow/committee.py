"""What anybody can do with an open job or campaign: wait for validators to accept it, and appeal its result."""

import asyncio
from typing import TYPE_CHECKING

from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.events import Busy, Listener, Notice, TokensMoved, Topic
from hydra_node.funds.account import job_name, require_tokens
from hydra_node.session.recovery import Recovery
from hydra_node.session.session import Session

if TYPE_CHECKING:
    from hydra_node.p2p.host import Host


def appeal_round(session: Session, number: int, round_number: int) -> None:
    """Pay the fee for having all validators repeat a vote on a job's or campaign's result, once the user has agreed.

    `round_number` names the vote. The fee is lost if the result stands.
    """
    client = session.signer
    fee = client.settlements.appeal_fee(number)
    require_tokens(client, fee)
    session.confirm(f"Appeal for {client.currency.format(fee, 'up')}, which you lose if the result stands?")
    actions.appeal(client, number, round_number)
    text = f"appealed round {round_number} of {job_name(client, number)}"
    session.report(TokensMoved(text, Topic.APPEALED, fee, job=number, round=round_number))


async def recovery_for(client: ChainClient, host: Host, job_id: int, report: Listener) -> Recovery:
    """Return the retry policy with which a long-running command follows job `job_id` through outages.

    If the job is still running, a download that no peer can serve is retried indefinitely. If the job has already
    ended, such a download fails, because a person is waiting for the result.

    The policy raises `HostRestoredError` instead of retrying if a hosted network's chain has been reset to a backup
    meanwhile, since `job_id` may then belong to another job.
    """
    job = await Recovery(host.directory, report).run(lambda: asyncio.to_thread(client.escrow.job, job_id))
    rollbacks = client.history.rollbacks

    def require_same_chain() -> None:
        # After a restore, the job's number may be that of another job, to which the user has agreed to nothing.
        client.history.refresh()
        if client.history.rollbacks != rollbacks:
            raise HostRestoredError

    return Recovery(host.directory, report, waits_for_peers=not job.ended_at, before_retry=require_same_chain)


async def wait_for_committee(client: ChainClient, job_id: int, report: Listener) -> None:
    """Wait until the validators of a new job or campaign have accepted it, and tell the user about the wait.

    Raises:
        JobEndedError: The job has ended without starting. The error has the reasons of validators that declined.
    """
    job = await asyncio.to_thread(client.escrow.job, job_id)
    if not job.started_at and not job.ended_at:
        text = f"waiting for validators to accept, until {format_timestamp(job.form_by)} at the latest"
        report(Notice(text, Topic.WAITING_FOR_COMMITTEE, job=job_id))
        report(Busy("waiting for the network to fetch and check it"))
    await lifecycle.wait_for(client, job_id, lambda job: job.started_at, "it started")
