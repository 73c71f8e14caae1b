"""What anybody can do with a job or campaign: read its escrow, wait for its committee, and appeal its result."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, current_phase, opening, retained_until
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.events import Busy, Listener, Notice, TokensMoved, Topic
from hydra_node.roles.participant.account import job_name, require_tokens
from hydra_node.session.recovery import Recovery
from hydra_node.session.session import Session

if TYPE_CHECKING:
    from hydra_node.p2p.host import Host


@dataclass(frozen=True, kw_only=True)
class EscrowStatus:
    """The state of a job's or campaign's reward.

    Attributes:
        state: "forming", "active", "settled" or "refunded".
        phase: What is happening, as a text for people.
        paid_wei: What workers and validators have been awarded so far.
        refundable_at: The time by which the job ends at the latest, or None once it has ended.
        retained_until_at: Until when validators keep the job's result.
        declined: The reasons of the validators that have declined the job, if any have.
    """

    number: int
    state: str
    phase: str
    sponsor: str
    deposited_wei: int
    validator_fee_wei: int
    paid_wei: int
    refunded_wei: int
    window_seconds: int
    refundable_at: int | None
    canceled_at: int | None
    ended_at: int | None
    retention_days: int
    retained_until_at: int | None
    committee: list[str]
    declined: list[str] | None
    spec_hash: str


def escrow_fields(client: ChainClient, number: int) -> dict[str, Any]:
    """Return the fields of an `EscrowStatus`."""
    client.history.refresh()
    job = client.escrow.job(number)
    ledger = client.escrow.ledger(number)
    return {
        "number": number,
        "state": job.state.name.lower(),
        "phase": str(current_phase(client, number)),
        "sponsor": job.sponsor,
        "deposited_wei": job.reward,
        "validator_fee_wei": job.validator_fee,
        "paid_wei": ledger.total + ledger.fee_spent,
        "refunded_wei": ledger.refunded,
        "window_seconds": job.window,
        "refundable_at": None if job.ended_at else job.expiry,
        "canceled_at": job.canceled_at or None,
        "ended_at": job.ended_at or None,
        "retention_days": RETENTION_DAYS,
        "retained_until_at": retained_until(client.history, number),
        "committee": list(client.committees.members(number)),
        "declined": sorted({repr(e.reason) for e in client.history.find(Declined, job_id=number)}) or None,
        "spec_hash": opening(client.history, number).terms.spec_hash.hex(),
    }


def appeal_round(session: Session, number: int, round_number: int) -> None:
    """Appeal the result of a job's round, once the wallet has the fee and the user has agreed."""
    client = session.signer
    fee = client.settlements.appeal_fee(number)
    require_tokens(client, fee)
    session.confirm(f"Appeal for {client.currency.format(fee, 'up')}, which you lose if the result stands?")
    actions.appeal(client, number, round_number)
    text = f"appealed round {round_number} of {job_name(client, number)}"
    session.report(TokensMoved(text, Topic.APPEALED, fee, job=number, round=round_number))


async def recovery_for(client: ChainClient, host: "Host", job_id: int, report: Listener) -> Recovery:
    """Return the `Recovery` of a command that waits for a job. If that has ended already, a person waits instead."""
    job = await Recovery(host.directory, report).run(lambda: asyncio.to_thread(client.escrow.job, job_id))
    rollbacks = client.history.rollbacks

    def require_same_chain() -> None:
        # After a restore, the job's number may be that of another job, to which the user has agreed to nothing.
        client.history.refresh()
        if client.history.rollbacks != rollbacks:
            raise HostRestoredError

    return Recovery(host.directory, report, waits_for_peers=not job.ended_at, before_retry=require_same_chain)


async def wait_for_committee(client: ChainClient, job_id: int, report: Listener) -> None:
    """Wait until validators have accepted a job. Raises JobEndedError with their reasons."""
    job = await asyncio.to_thread(client.escrow.job, job_id)
    if not job.started_at and not job.ended_at:
        text = f"waiting for validators to accept, until {format_timestamp(job.form_by)} at the latest"
        report(Notice(text, Topic.WAITING_FOR_COMMITTEE, job=job_id))
        report(Busy("waiting for the network to fetch and check it"))
    await lifecycle.wait_for(client, job_id, lambda job: job.started_at, "it started")
