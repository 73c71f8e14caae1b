"""Recompute a job's latest settlement from public data, without a stake or a wallet."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from hydra_node import settlements
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.jobs.job import load
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.rounds import Rounds
from hydra_validator.audit.windows import due, windows
from hydra_validator.watch import Report, Watch

DOCUMENT_SECONDS = 5.0


class NothingSettledError(HydraError):
    """A job has no settlement that could be verified."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """An attested settlement and its recomputation, with amounts in wei.

    `missing` counts evidence that has become unavailable since; if nonzero, a mismatch proves nothing.
    """

    round_number: int
    attested_root: bytes
    attested_total: int
    rebuilt_root: bytes
    rebuilt_total: int
    verdicts: Mapping[str, int]
    offences: Mapping[str, str]
    missing: int
    document: Mapping[str, Any]

    @property
    def holds(self) -> bool:
        return (self.attested_root, self.attested_total) == (self.rebuilt_root, self.rebuilt_total)


async def verify(client: ChainClient, ipfs: IpfsClient, job_id: int, report: Report, device: str = "cpu") -> Comparison:
    """Audit all settled rounds again and compare the outcome. Raises NothingSettledError."""
    watch = Watch(client, report)
    await asyncio.to_thread(client.history.refresh)
    watch.now = await asyncio.to_thread(chain_time, client.rpc)
    rounds = Rounds(watch, ipfs, job_id)
    if not (settled := rounds.settled()):
        raise NothingSettledError(f"no round of job {job_id} is settled", remedy="see: hydra-node job show")
    event, job = settled[-1], await asyncio.to_thread(load, client, ipfs, job_id)
    # Judge by the evidence that the validators had, or a trainer could discredit them by providing it afterward.
    backed = settlements.documents(client.history, ipfs, event, DOCUMENT_SECONDS)
    declared, found = await asyncio.to_thread(lambda: [document.missing for document, _ in backed]), []
    for ignored in dict.fromkeys([*declared, ()]):
        async with rounds.downloads(job, report, ignored) as downloads:
            found.append(await _rebuild(rounds, rounds.evidence(job, downloads, report, device), event))
        if found[-1].holds:
            break
    # Any backer can make a declaration, so one may justify the result but never disprove it.
    return max(found, key=lambda each: (each.holds, each.missing))


async def _rebuild(rounds: Rounds, evidence: Evidence, event: Event) -> Comparison:
    job, number = evidence.job, int(event.args["round"])
    # A post in a window that was still open raced with the closing round.
    closed = [each for each in windows(rounds.posts(), job.terms.post_seconds) if each.cutoff < event.timestamp]
    every = due(closed, number, event.timestamp)
    await evidence.fetch([post for each in every for post in each.posts], rounds.peers())
    findings = await evidence.judge()
    missing = len(set(findings.missing) - evidence.downloads.spool.ignored)
    if not every or not (every[-1].posts or missing or event.timestamp > rounds.deadline(job, findings, event)):
        raise NothingSettledError(f"round {number} of job {job.job_id} was settled before it was due")
    again = await rounds.settlement(job, every, findings, before=event)
    return Comparison(
        round_number=number,
        attested_root=bytes(event.args["root"]),
        attested_total=int(event.args["total"]),
        rebuilt_root=again.tree.root,
        rebuilt_total=again.tree.total,
        verdicts=findings.replay.counts(),
        offences=findings.offences,
        missing=missing,
        document=again.document,
    )
