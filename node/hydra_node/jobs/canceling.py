"""Cancel a job or a campaign: `hydra-node job cancel`."""

from hydra_node.campaigns.closing import close_collection
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.escrow.sponsoring import collect_refund
from hydra_node.events import Notice, TokensMoved, Topic
from hydra_node.funds.account import job_name
from hydra_node.session.session import Session


def cancel(session: Session, number: int) -> None:
    """Cancel a job or campaign once the user has agreed, or end it if it is overdue.

    The owner of a hosted network can also cancel a member's. The host refuses that to anybody else.
    """
    client = session.signer
    is_own = client.escrow.job(number).sponsor == client.address
    name = job_name(client, number) if is_own else f"somebody else's {job_name(client, number)}"
    session.confirm(f"Cancel {name}? Work that has begun is still paid.")
    if not client.escrow.job(number).ended_at:
        close_collection(session, number)
    client.history.refresh()
    lifecycle.advance(client, number)
    job = client.escrow.job(number)
    if not job.ended_at and not is_own and session.host_key is not None:
        client.rpc.request(greeting.CANCEL, number)
    elif not job.ended_at and not job.canceled_at:
        client.settlements.cancel(number)
    job = client.escrow.job(number)
    if job.ended_at:
        refund = collect_refund(client, number)
        text = f"{refund.message}; it has ended" if refund.message else f"{name} has ended"
        session.report(TokensMoved(text, Topic.REFUNDED, refund.amount_wei, job=number))
    elif job.kind == Kind.CAMPAIGN:
        command = client.command(f"job wait {number}")
        text = (
            f"campaign {number} is closed; what was submitted is now scored and paid. For the dataset, run: {command}"
        )
        session.report(Notice(text, Topic.CANCELED, job=number, details={"until_at": job.work_end}))
    else:
        session.report(describe_cancellation(client, job, number, "canceled"))


def describe_cancellation(client: ChainClient, job: Job, number: int, what_happened: str) -> Notice:
    """Return the event that says until when a canceled job still pays for work, and when the rest is refunded.

    The message begins with `what_happened`, such as "canceled".
    """
    if client.rpc.host_key is None:
        earliest = format_timestamp(job.work_end + job.appeal_seconds)
        text = (
            f"{what_happened}; work shown by {format_timestamp(job.work_end)} is paid, and then the rest is refunded: "
            f"soon after {earliest} unless somebody appeals, and at the latest after {format_timestamp(job.expiry)}"
        )
    else:
        text = f"{what_happened}; the job ends once the host has checked its last steps"
    return Notice(text, Topic.CANCELED, job=number, details={"until_at": job.work_end})
