"""What jobs and campaigns have in common once their reward is in escrow: they are found again, followed or canceled."""

import asyncio
import dataclasses
import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Generic, TypeVar

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, advance, current_phase, opening, retained_until
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.client import background
from hydra_node.client.account import job_name, require_tokens
from hydra_node.client.listing import NOUN, UNAVAILABLE
from hydra_node.client.node import Node
from hydra_node.client.operation import if_interrupted
from hydra_node.client.session import Session
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.events import (
    Appealed,
    CampaignCreated,
    Canceled,
    Event,
    JobCreated,
    Listener,
    ModelPinned,
    Notice,
    Refunded,
    Topic,
)
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.terms import validator_stake
from hydra_node.protocol.jobs.job import load_spec, pin_model, publish_inputs
from hydra_node.roles.contributor.submit import fetch_policy
from hydra_node.roles.sponsor.funding import Sponsor, format_refund

FETCH_TIMEOUT = 8.0
"""Timeout for fetching a document that the caller can do without."""

_AMOUNTS = ("reward", "rate", "validator_fee", "min_stake", "bond")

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


def request_key(request: Any, currency: Currency, *inputs: str, **replaced: object) -> str:
    """Return the idempotency key of a request that escrows a reward, so that repeating it escrows nothing more.

    The transaction cannot serve as its own key, because the machine's measured speed enters the terms. The key is
    therefore a digest of what the user asked for.

    Args:
        request: A dataclass. Fields at their default are omitted, so that new options change no key.
        currency: That of its amounts, which count by their value.
        *inputs: The fields that may name files or folders, which then count by their contents.
        **replaced: What stands in for fields that JSON cannot hold.
    """
    chosen = _chosen(request, currency, replaced)
    for name in chosen.keys() & inputs:
        sources = chosen[name] if isinstance(chosen[name], tuple) else [chosen[name]]
        chosen[name] = [_contents(Path(str(each)).expanduser()) or each for each in sources]
    return hashlib.sha256(json.dumps(chosen, sort_keys=True, default=str).encode()).hexdigest()


def _chosen(options: Any, currency: Currency, replaced: Mapping[str, object]) -> dict[str, Any]:
    chosen = {}
    for each in dataclasses.fields(options):
        value = replaced.get(each.name, getattr(options, each.name))
        if dataclasses.is_dataclass(value):
            value = _chosen(value, currency, {})
        elif each.name in _AMOUNTS and value != "":
            value = currency.parse(str(value))
        value = _canonical(value)
        if value not in (each.default, {}):
            chosen[each.name] = value
    return chosen


def _canonical(value: Any) -> Any:
    """Give equal values one form: an edit from 2 to 2.0 must not escrow a second reward."""
    match value:
        case float() if value.is_integer():
            return int(value)
        case list() | tuple():
            return tuple(map(_canonical, value))
        case Mapping():
            return {name: _canonical(part) for name, part in value.items()}
    return value


def _contents(path: Path) -> dict[str, str]:
    """Return the digests of the regular files at or below `path`, by relative name. Hidden files do not count."""
    names = (each.relative_to(path) for each in (path, *path.rglob("*")) if each.is_file())
    digests = {}
    for name in names:
        if not any(part.startswith(".") for part in name.parts):
            with (path / name).open("rb") as file:
                digests[name.as_posix()] = hashlib.file_digest(file, "sha256").hexdigest()
    return digests


def resume_opening(session: Session, key: str) -> int | None:
    """Report and return the job that an equal request has opened, if any."""
    client = session.signer
    number = actions.resume_opening(client, key)
    if number is None:
        return None
    job = client.escrow.job(number)
    text = (
        f"this request has already opened {NOUN[job.kind]} {number} ({current_phase(client, number)}), so nothing "
        "more is escrowed; to open another, add --request-id with a new name"
    )
    if job.kind == Kind.CAMPAIGN:
        session.report(CampaignCreated(text, number, job.reward, resumed=True, job=number))
    else:
        session.report(JobCreated(text, job.reward, resumed=True, job=number))
    return number


# Following a job


async def resume(session: Session, report: Listener, number: int, *, wait: bool = True) -> Cid | None:
    """Start the sponsor's node and `follow` a job or campaign that is already open."""
    node = Node(session)
    async with node.shared(session.signer) as host:
        return await follow(Sponsor(host, session.signer, report), node, report, number, wait=wait)


async def follow(sponsor: Sponsor, node: Node, report: Listener, number: int, *, wait: bool) -> Cid | None:
    """Publish a job's inputs and serve them until it has ended. Then store its model or dataset, and return its CID.

    Without `wait`, return once validators hold the inputs, and leave the rest to a background node.
    """
    client = sponsor.client
    job = await asyncio.to_thread(client.escrow.job, number)
    noun = NOUN[job.kind]
    if job.kind == Kind.TRAINING and job.sponsor == client.address:
        await asyncio.to_thread(publish_inputs, client, sponsor.host.ipfs, number)
    hint = Notice(f"resume with: {client.command(f'{noun} wait {number}')}", Topic.INTERRUPTED, job=number)
    with if_interrupted(report, hint):
        if not wait:
            if await asyncio.to_thread(validator_stake, client):
                await sponsor.wait_for_committee(number)
            await asyncio.to_thread(background.hand_over, node, report, number)
            return None
        text = f"keep this running until validators have accepted; for its state, run: hydra-node {noun} show {number}"
        if not job.ended_at:
            report(Notice(text, Topic.KEEP_RUNNING, job=number))
        if job.kind == Kind.TRAINING:
            return await _follow_training(sponsor, report, number)
        await sponsor.wait_for_committee(number)
        dataset = await sponsor.build_dataset(number, node.session.config)
        await sponsor.refund(number)
        return dataset


async def _follow_training(sponsor: Sponsor, report: Listener, number: int) -> Cid | None:
    spec = await fetch_spec(sponsor.client, sponsor.host.ipfs, number)
    if spec is None:
        await sponsor.wait_for_settlement(number)
    else:
        await sponsor.wait_for_settlement(number, title=job_title(spec), inner_steps=spec.inner_steps)
    await sponsor.refund(number)
    try:
        cid = await pin_model(sponsor.client, sponsor.host.ipfs, number)
    except HydraError as error:
        report(Notice(str(error), Topic.MODEL_NOT_PINNED, job=number))
        return None
    export = sponsor.client.command(f"job export {number} --out FOLDER")
    report(ModelPinned(f"this node has the model; run: {export}", str(cid), job=number))
    return cid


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
