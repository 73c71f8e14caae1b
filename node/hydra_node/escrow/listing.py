"""List the jobs and campaigns on a chain, and check the IDs that users give.

Only peers know a job's title, and starting a peer takes seconds. Titles are therefore cached on disk.
"""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, no_such_job, opening_event, phase_of, wrong_kind
from hydra_node.chain.contracts.projection import projection_of
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.events import Busy
from hydra_node.protocol.jobs.registration import seconds_left
from hydra_node.protocol.jobs.seats import occupancy_of
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.options import require_type

UNAVAILABLE = "unavailable (no provider)"
"""The text that is shown in place of a title or document that no peer provides."""
RETRY_SECONDS = 3600
"""How long peers are not asked again for the title of an ended job that none of them had."""


@dataclass(frozen=True)
class JobListing:
    """One row in the list of a network's training jobs and data campaigns.

    Attributes:
        number: The ID on chain. Jobs and campaigns share one sequence.
        kind: "training" or "campaign".
        title: What the sponsor has called it.
        state: A word for programs, such as "active".
        phase: What is happening, as a text for people.
        deposited_wei: The reward that the sponsor has put into escrow.
        paid_wei: What workers and validators have been awarded so far.
        refunded_wei: The part of the reward that has gone back to the sponsor.
        sponsor: The sponsor's address.
    """

    number: int
    kind: str
    title: str
    state: str
    phase: str
    deposited_wei: int
    paid_wei: int
    refunded_wei: int
    sponsor: str


def kind_of(client: ChainClient, number: int) -> Kind:
    """Return whether a number belongs to a training job or to a campaign. Raises NoSuchJobError."""
    require_type("number", number, int)
    if not 1 <= number <= client.escrow.job_count():
        raise no_such_job(number)
    try:
        return client.escrow.job(number).kind
    except RevertedError:  # a host's new chain goes on with the numbers of the one that it has replaced
        raise no_such_job(number) from None


def require_job(client: ChainClient, number: int, kind: Kind) -> None:
    """Check that `number` is the ID of a training job or campaign of this `kind`, and fetch the chain's latest events.

    Raises:
        NoSuchJobError: There is no such ID, or it is of the other kind.
    """
    actual = kind_of(client, number)
    if actual != kind:
        raise wrong_kind(number, actual)
    client.history.refresh()


def list_jobs(session: Session, *kinds: Kind) -> list[JobListing]:
    """Return a row for each training job or campaign of these `kinds` on the session's chain, oldest first."""
    client = session.reader
    client.history.refresh()
    projection = projection_of(client.history)
    jobs = {number: job for number, job in projection.jobs.items() if job.kind in kinds}
    titles = {number: _cached_title(session, number) for number in jobs}
    missing = [number for number in jobs if titles[number] is None]
    if missing:
        session.report(Busy("waiting for the titles"))
        titles.update(session.run(lambda _: _fetch_titles(session, missing)))

    now = chain_time(client.rpc)
    found = []
    for number, job in jobs.items():
        kind = job.kind.name.lower()
        state = job.state.name.lower()
        phase = str(phase_of(projection, now, number))
        if job.kind == Kind.TRAINING and job.started_at and seconds_left(job, now):
            phase += f"; {occupancy_of(client, number)}"
        ledger = client.escrow.ledger(number)
        paid = ledger.total + ledger.fee_spent
        found.append(
            JobListing(number, kind, titles[number] or "", state, phase, job.reward, paid, ledger.refunded, job.sponsor)
        )
    return found


def title_file(session: Session, spec_hash: bytes) -> Path:
    """Return the file that caches the title of the job or campaign whose defining document has the hash `spec_hash`."""
    return private_directory(session.config.home / "titles") / spec_hash.hex()


def _cached_title(session: Session, number: int) -> str | None:
    path = title_file(session, opening_event(session.reader.history, number).terms.spec_hash)
    if not path.exists():
        return None
    title = path.read_text(encoding="utf-8", errors="replace")
    if title == UNAVAILABLE and time.time() - path.stat().st_mtime > RETRY_SECONDS:
        return None
    return title


async def _fetch_titles(session: Session, numbers: list[int]) -> dict[int, str]:
    from hydra_node.escrow.documents import fetch_title

    client = session.reader
    async with WalletNode(session).ephemeral(client) as host:
        fetched = await asyncio.gather(*(fetch_title(client, host, number) for number in numbers))
    titles = {number: UNAVAILABLE if title is None else title for number, title in zip(numbers, fetched, strict=True)}
    for number, title in titles.items():
        # The sponsor of an open job may come online at any moment.
        if title != UNAVAILABLE or job_state(client.history, number).ended_at:
            write_private(title_file(session, opening_event(client.history, number).terms.spec_hash), title.encode())
    return titles
