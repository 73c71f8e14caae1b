"""What jobs and campaigns have in common once their reward is in escrow: they are found again, followed or canceled."""

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, TypeVar

from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, advance, current_phase, opening, retained_until
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.events import (
    Appealed,
    Canceled,
    Event,
    Listener,
    Refunded,
)
from hydra_node.roles.participant.account import job_name, require_tokens
from hydra_node.roles.participant.listing import NOUN
from hydra_node.roles.sponsor.funding import format_refund
from hydra_node.session.session import Session

T = TypeVar("T")


@dataclass(frozen=True)
class Handle(ABC, Generic[T]):
    """Something on chain that can be followed to its end. It holds no state, so any process can look it up again.

    Attributes:
        number: Its ID.
    """

    _session: Session = field(repr=False)
    number: int

    def wait(self, timeout: float | None = None) -> T:
        """Serve its data until it has ended, collect what the wallet is owed, and return the result.

        `await handle` does the same. Interrupting either one cancels nothing on chain, and another call resumes.

        Raises:
            TimeoutError: It has not ended within `timeout` seconds.
            HydraError: It ended without a result. The message says why, and what was refunded.
        """
        _ = self._session.signer  # a password prompt belongs in the caller's thread
        with self._session.start(self._follow) as following:
            return following.wait(timeout)

    def watch(self) -> Iterator[Event]:
        """Like `wait`, but yield the events on the way."""
        _ = self._session.signer
        with self._session.start(self._follow) as following:
            yield from following.watch()

    def __await__(self) -> Generator[Any, None, T]:
        _ = self._session.signer
        return self._session.start(self._follow).__await__()

    @abstractmethod
    async def _follow(self, report: Listener) -> T: ...


@dataclass(frozen=True, kw_only=True)
class EscrowStatus:
    """The state of a job's or campaign's reward.

    Attributes:
        state: "forming", "active", "settled" or "refunded".
        phase: What is happening, as a text for people.
        paid_wei: What workers and validators have been awarded so far.
        refundable_at: The time by which it ends at the latest, while it has not.
        retained_until_at: Until when validators keep its result.
        declined: The reasons of the validators that have declined it, if any have.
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


class Escrowed(Handle[T]):
    """A job or a campaign."""

    KIND: ClassVar[Kind]

    def cancel(self) -> None:
        """Cancel it as its sponsor, or end it if it is overdue. Work that has begun is still paid."""
        session, number = self._session, self.number
        client = session.signer
        session.confirm(f"Cancel {NOUN[self.KIND]} {number}? Work that has begun is still paid.")
        client.history.refresh()
        advance(client, number)
        job = client.escrow.job(number)
        if not job.ended_at and not job.cancelled_at:
            client.settlements.cancel(number)
            job = client.escrow.job(number)
        if job.ended_at:
            actions.collect(client, job.sponsor)
            amount = client.escrow.ledger(number).refunded
            text = f"{format_refund(self.KIND, number, amount, client.currency)}; it has ended"
            session.report(Refunded(text, amount, job=number))
        else:
            text = f"canceled; work shown by {format_timestamp(job.work_end)} is paid, and then the rest is refunded"
            session.report(Canceled(text, job.work_end, job=number))

    def appeal(self) -> None:
        """Pay twice the validator fee for all validators to repeat the latest round, whose result is not final yet."""
        appeal_round(self._session, self.number, self._session.signer.settlements.round(self.number).number)

    def _escrow_fields(self) -> dict[str, Any]:
        """Return the fields of an `EscrowStatus`."""
        client, number = self._session.reader, self.number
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
            "canceled_at": job.cancelled_at or None,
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
    session.report(Appealed(text, fee, job=number, round=round_number))


# Opening a job only once


# Following a job
