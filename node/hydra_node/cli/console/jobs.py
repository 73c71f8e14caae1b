"""What commands do on chain with campaigns and training jobs alike."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, opening, retained_until
from hydra_node.chain.contracts.phases import current_phase, display_name
from hydra_node.chain.enums import Kind, Role
from hydra_node.cli.console.options import positive_amount, require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Labeled
from hydra_node.cli.console.settings import home
from hydra_node.errors import HydraError
from hydra_node.system.filesystem import private_directory

FETCH_TIMEOUT = 8.0
"""Timeout for fetching a document that a command can do without."""
UNAVAILABLE = "unavailable (no provider)"
NOUN: Mapping[int, str] = {Kind.CAMPAIGN: "campaign", Kind.TRAINING: "job"}
NumberArgument = Annotated[int, typer.Argument(min=1, help="ID of the job or campaign.")]


class NoSuchJobError(HydraError):
    """No job of the requested kind has this ID."""


def job_name(client: ChainClient, number: int) -> str:
    """Return what users call a job, such as "campaign 1" or "job 2"."""
    return display_name(client.escrow.job(number).kind, number)


def title_file(spec_hash: bytes) -> Path:
    """Return where the title in a spec or policy is cached. Only peers have titles, and asking them is slow."""
    return private_directory(home() / "titles") / spec_hash.hex()


def require_job(client: ChainClient, number: int, kind: Kind) -> None:
    """Raise NoSuchJobError unless `number` is the ID of a job of this kind."""
    if not 1 <= number <= client.escrow.job_count() or client.escrow.job(number).kind != kind:
        noun = NOUN[kind]
        raise NoSuchJobError(f"{noun} {number} not found on this chain", remedy=f"see: hydra-node {noun} list")
    client.history.refresh()


def escrow_fields(client: ChainClient, number: int, kind: Kind) -> dict[str, Any]:
    """Return what `show` prints about any job. Raises NoSuchJobError."""
    require_job(client, number, kind)
    job = client.escrow.job(number)
    phase = current_phase(client, number)
    ledger = client.escrow.ledger(number)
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


def appeal_round(client: ChainClient, number: int, round_number: int, output: InteractiveOutput) -> None:
    """Appeal the result of a job's round, once the wallet has the fee and the user has agreed."""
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
