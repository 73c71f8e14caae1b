"""What `campaign` and `job` share: a job of either kind, as the escrow knows it."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.console import session
from hydra_node.console.output import Output, Worded
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.enums import Kind
    from hydra_node.host import Host

VISIT_SECONDS = 8.0
"""How long a document is looked for that a command shows if it is there."""
NOUN = {"CAMPAIGN": "campaign", "TRAINING": "job"}
MONEY = ("state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")


class NoSuchJobError(HydraError):
    """A number that names no job of that kind on this chain."""


def jobs_of(client: ChainClient, kind: Kind) -> dict[int, tuple[Any, ...]]:
    """What a list tells of every job of a kind, by its number and in the order of MONEY."""
    from hydra_node.chain.contracts.phases import phase_of
    from hydra_node.chain.contracts.projection import books
    from hydra_node.chain.rpc.clock import chain_time

    client.history.refresh()
    held, now = books(client.history.all()), chain_time(client.rpc)

    def row(number: int) -> tuple[Any, ...]:
        job, phase = held.jobs[number], phase_of(client.history, held, now, number)
        return (Worded(job.state.name.lower(), str(phase)), job.deposited, job.paid, job.refunded, job.sponsor)

    return {number: row(number) for number, job in held.jobs.items() if job.kind == kind}


def require_job(client: ChainClient, number: int, kind: Kind) -> dict[str, Any]:
    """The facts of one job. Raises NoSuchJobError."""
    from hydra_node.chain.contracts.phases import phase_now

    noun = NOUN[kind.name]
    job = client.escrow.job(number) if 1 <= number <= client.escrow.job_count() else None
    if job is None or job.kind != kind:
        raise NoSuchJobError(f"there is no {noun} {number} on this chain", remedy=f"see: hydra-node {noun} list")
    return {
        "number": number,
        "state": Worded(job.state.name.lower(), str(phase_now(client, number))),
        "sponsor": job.sponsor,
        "deposited_wei": job.deposited,
        "reserved_wei": job.reserved,
        "paid_wei": job.paid,
        "refunded_wei": job.refunded,
        "refundable_at": job.exit_time,
        "spec_hash": job.spec_hash.hex(),
    }


def refund_job(client: ChainClient, number: int, kind: Kind, as_json: bool) -> None:
    """Take back what a job did not spend. Raises NoSuchJobError, NotRefundableError."""
    from hydra_node.campaigns.refund import refund, refunded

    require_job(client, number, kind)

    async def main() -> None:
        amount = await refund(client, number)
        Output(as_json).event("refunded", refunded(kind, number, amount), job=number, amount_wei=amount)

    session.run(main())


@contextlib.asynccontextmanager
async def visiting_host(bootstrap: list[str], client: ChainClient | None = None) -> AsyncIterator[Host]:
    """A peer for the length of one command, that keeps nothing: to read a document from the others.

    With a `client` it finds them through the chain too.
    """
    from hydra_node.console.node_options import NodeOptions

    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        options = NodeOptions("", data_dir=Path(folder), bootstrap=tuple(bootstrap), visiting=True)
        async with options.host(client) as host:
            yield host
