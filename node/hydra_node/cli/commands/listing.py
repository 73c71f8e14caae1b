"""`hydra-node job list` and `campaign list`, which start a peer only for titles that are not cached."""

import asyncio
import time

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening
from hydra_node.chain.contracts.phases import phase_of
from hydra_node.chain.contracts.projection import project_events
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import ChainOptions
from hydra_node.cli.console.jobs import NOUN, UNAVAILABLE, title_file
from hydra_node.cli.console.node_options import SwarmOptions
from hydra_node.cli.console.output import Labeled, Output, waiting_for
from hydra_node.system.filesystem import write_private

RETRY_SECONDS = 3600
"""How long peers are not asked again for the title of an ended job that none of them had."""


def list_jobs(chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """List the training jobs on this chain.

    Example: hydra-node job list
    """
    _print_table(chain.reader(), swarm, output, Kind.TRAINING)


def list_campaigns(chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """List the campaigns on this chain.

    Example: hydra-node campaign list
    """
    _print_table(chain.reader(), swarm, output, Kind.CAMPAIGN)


def _print_table(client: ChainClient, swarm: SwarmOptions, output: Output, kind: Kind) -> None:
    client.history.refresh()
    projection = project_events(client.history.all())
    jobs = {number: job for number, job in projection.jobs.items() if job.kind == kind}
    titles = {number: _cached_title(client, number) for number in jobs}
    missing = [number for number in jobs if titles[number] is None]
    if missing:
        with waiting_for("the titles"):
            titles.update(session.run(_fetch_titles(client, swarm, missing)))

    now = chain_time(client.rpc)
    rows = []
    for number, job in jobs.items():
        state = Labeled(job.state.name.lower(), str(phase_of(projection, now, number)))
        ledger = client.escrow.ledger(number)
        paid = ledger.total + ledger.fee_spent
        rows.append((number, titles[number], state, job.reward, paid, ledger.refunded, job.sponsor))
    noun = NOUN[kind]
    columns = (noun, "title", "state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
    empty = f"no {noun}s yet; to create one, see: hydra-node {noun} create --help"
    output.table(f"{noun}s", columns, rows, empty, client.currency)


def _cached_title(client: ChainClient, number: int) -> str | None:
    path = title_file(opening(client.history, number).terms.spec_hash)
    if not path.exists():
        return None
    title = path.read_text(encoding="utf-8", errors="replace")
    if title == UNAVAILABLE and time.time() - path.stat().st_mtime > RETRY_SECONDS:
        return None
    return title


async def _fetch_titles(client: ChainClient, swarm: SwarmOptions, numbers: list[int]) -> dict[int, str]:
    from hydra_node.cli.console.following import fetch_title

    async with swarm.ephemeral_host(client) as host:
        fetched = await asyncio.gather(*(fetch_title(client, host, number) for number in numbers))
    titles = dict(zip(numbers, fetched, strict=True))
    for number, title in titles.items():
        # The sponsor of an open job may come online at any moment.
        if title != UNAVAILABLE or job_state(client.history, number).ended_at:
            write_private(title_file(opening(client.history, number).terms.spec_hash), title.encode())
    return titles
