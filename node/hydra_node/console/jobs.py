"""Helpers for commands that handle escrowed jobs: data campaigns and training jobs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.console import session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.output import Labeled, Output
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.enums import Kind
    from hydra_node.host import Host

FETCH_TIMEOUT = 8.0
"""Timeout for fetching a document that a command can do without."""
UNAVAILABLE = "unavailable (no provider)"
NOUN = {"CAMPAIGN": "campaign", "TRAINING": "job"}
ESCROW_COLUMNS = ("state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
SettledTimeout = Annotated[
    float | None, typer.Option("--timeout", min=1, help="Seconds to wait for settlement. Default: no limit.")
]


class NoSuchJobError(HydraError):
    """No job of the requested kind has this ID."""


def list_jobs(client: ChainClient, kind: Kind) -> dict[int, tuple[Any, ...]]:
    """Return a row of ESCROW_COLUMNS for each job of `kind`, keyed by job ID."""
    from hydra_node.chain.contracts.phases import phase_of
    from hydra_node.chain.contracts.projection import project_events
    from hydra_node.chain.rpc.clock import chain_time

    client.history.refresh()
    projection, now = project_events(client.history.all()), chain_time(client.rpc)

    def row(number: int) -> tuple[Any, ...]:
        job, phase = projection.jobs[number], phase_of(client.history, projection, now, number)
        return (Labeled(job.state.name.lower(), str(phase)), job.deposited, job.paid, job.refunded, job.sponsor)

    return {number: row(number) for number, job in projection.jobs.items() if job.kind == kind}


def require_job(client: ChainClient, number: int, kind: Kind) -> dict[str, Any]:
    """Return a job's escrow fields for display. Raises NoSuchJobError."""
    from hydra_node.chain.contracts.phases import current_phase

    noun = NOUN[kind.name]
    job = client.escrow.job(number) if 1 <= number <= client.escrow.job_count() else None
    if job is None or job.kind != kind:
        raise NoSuchJobError(f"{noun} {number} not found on this chain", remedy=f"see: hydra-node {noun} list")
    return {
        "number": number,
        "state": Labeled(job.state.name.lower(), str(current_phase(client, number))),
        "sponsor": job.sponsor,
        "deposited_wei": job.deposited,
        "reserved_wei": job.reserved,
        "paid_wei": job.paid,
        "refunded_wei": job.refunded,
        "refundable_at": job.exit_time,
        "spec_hash": job.spec_hash.hex(),
    }


async def serve_until_settled(
    sponsor: Sponsor, output: Output, number: int, wallet: str, timeout: float | None
) -> None:
    """Wait for a training job's settlement, then refund its unspent escrow."""
    text = f"keep this running until the job is settled; for progress, run: hydra-node job show {number}"
    output.event("keep_running", text, job=number)
    with output.if_interrupted(f"resume with: hydra-node job wait {number} --wallet {wallet}", job=number):
        await sponsor.wait_for_settlement(number, timeout)
        await sponsor.refund(number)


def refund_job(client: ChainClient, number: int, kind: Kind, as_json: bool) -> None:
    """Refund a job's unspent escrow. Raises NoSuchJobError, NotRefundableError."""
    from hydra_node.campaigns.refund import format_refund, refund

    require_job(client, number, kind)

    async def main() -> None:
        amount = await refund(client, number)
        Output(as_json).event("refunded", format_refund(kind, number, amount), job=number, amount_wei=amount)

    session.run(main())


@contextlib.asynccontextmanager
async def ephemeral_host(bootstrap: list[str], client: ChainClient | None = None) -> AsyncIterator[Host]:
    """Run an ephemeral peer with temporary storage to fetch documents. With `client`, also discover peers on chain."""
    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        options = NodeOptions("", data_dir=Path(folder), bootstrap=tuple(bootstrap), ephemeral=True)
        async with options.host(client) as host:
            yield host
