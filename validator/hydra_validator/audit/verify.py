"""Rebuild the newest settlement of a job from chain and store: anybody may, without a stake or a wallet."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.jobs.job import load
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import parameter_count
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.rounds import Rounds
from hydra_validator.audit.spool import Spool
from hydra_validator.watch import Report, Watch


class NothingSettledError(HydraError):
    """A job has no settlement that could be verified."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """A settlement as it was attested and as it follows from chain and store; amounts in wei.

    `missing` counts what could not be fetched now: then a difference proves nothing. `document` is what should stand
    behind the root.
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


async def verify(client: ChainClient, ipfs: IpfsClient, job_id: int, report: Report) -> Comparison:
    """Judge all that was posted until the newest settled round, and settle it again. Raises NothingSettledError."""
    watch = Watch(client, report)
    await asyncio.to_thread(client.history.refresh)
    watch.now = await asyncio.to_thread(chain_time, client.rpc)
    rounds = Rounds(watch, ipfs, job_id)
    if not (settled := rounds.settled()):
        raise NothingSettledError(f"no round of job {job_id} is settled", remedy="see: hydra-node job show")
    event, job = settled[-1], await asyncio.to_thread(load, client, ipfs, job_id)
    with Spool(parameter_count(job.spec)) as spool:
        evidence = Evidence(job, rounds.swarm, spool, ipfs, report, rule=rounds.ruling, seed=rounds.seed)
        before = rounds.windows(job.terms)[: len(settled) - 1]
        await evidence.fetch(before, rounds.peers())
        complete = (await evidence.judge()).replay.steps == job.spec.steps
        window = rounds.due(job.terms, len(settled) - 1, event.timestamp, complete=complete)
        if window is None:
            raise NothingSettledError(f"round {len(settled) - 1} of job {job_id} was settled before its time")
        every = [*before, window]
        missing = await evidence.fetch(every, rounds.peers())
        findings = await evidence.judge()
        again = await rounds.settlement(job, every, findings, before=event)
    return Comparison(
        round_number=window.number,
        attested_root=bytes(event.args["root"]),
        attested_total=int(event.args["total"]),
        rebuilt_root=again.tree.root,
        rebuilt_total=again.tree.total,
        verdicts=findings.replay.counts(),
        offences=findings.offences,
        missing=missing,
        document=again.document,
    )
