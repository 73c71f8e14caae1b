"""The audit agent, which judges each round of posts and attests its rewards.

Attestations depend only on the chain and the block store, so a restarted agent recomputes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.contracts.base import NoWalletError
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.host import Host
from hydra_node.jobs.job import Job, end_events, input_bytes, load, load_spec
from hydra_node.jobs.planning.estimate import require_space
from hydra_node.logs import bind_context
from hydra_node.settlements import is_final
from hydra_node.storage.blockstore import tags
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.rounds import Rounds, evidence_tag
from hydra_validator.audit.settlement import Settlement
from hydra_validator.audit.windows import Window
from hydra_validator.watch import DeadlinePassedError, Report, Watch

RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 15.0
RECHECK_SECONDS = 10  # chain time between attempts to fetch missing evidence
_ATTEST_GAS = 1_000_000  # enough to settle with 64 validators; unused gas is refunded
_BAN_GAS = 150_000

T = TypeVar("T")
_log = logging.getLogger(__name__)


async def retry(work: Callable[[], Awaitable[T]], report: Report, job_id: int) -> T:
    """Repeat `work` until it succeeds. A local error of any kind must neither become a verdict nor stop an audit."""
    pause = RETRY_SECONDS
    while True:
        try:
            return await work()
        except Exception as error:  # noqa: BLE001  reported and retried
            _log.debug("the audit of job %d failed", job_id, exc_info=True)
            report("audit_failed", f"job {job_id}: retrying after {type(error).__name__}: {error}", {"job": job_id})
        await asyncio.sleep(pause)
        pause = min(2 * pause, MAX_RETRY_SECONDS)


class AuditAgent:
    """Audits the training jobs of one deployment, recomputing gradients on `device`."""

    def __init__(self, watch: Watch, host: Host, report: Report, audit_class: type[JobAudit], device: str) -> None:
        self._watch = watch
        self._host = host
        self._report = report
        self._audit_class = audit_class
        self._device = device

    async def run(self) -> None:
        """Audit every job until canceled. A failure in one does not affect the others."""
        seen: set[int] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                job_id = await self._watch.until(lambda: self._unseen(seen), "a training job")
                seen.add(job_id)
                group.create_task(retry(partial(self._follow, job_id), self._report, job_id), name=f"job {job_id}")

    def _unseen(self, seen: set[int]) -> int | None:
        opened = (int(event.args["jobId"]) for event in self._watch.find("TrainingOpened", "TrainingRegistry"))
        return next((job_id for job_id in opened if job_id not in seen), None)

    async def _follow(self, job_id: int) -> None:
        """Audit a job until appeals end, then delete its vectors."""
        bind_context(job=job_id)
        watch = self._watch
        audit = self._audit_class(watch, self._host.ipfs, self._report, job_id, self._device)
        async with asyncio.TaskGroup() as group:
            auditing = group.create_task(retry(partial(audit.run, self._host.directory), self._report, job_id))
            await watch.until(lambda: end_events(watch.client.history, job_id) or None, "the end of the job")
            while not await asyncio.to_thread(is_final, watch.client, job_id):
                await watch.until_time(watch.now + 1)
            auditing.cancel()
        if freed := await asyncio.to_thread(tags.discard, self._host.store, evidence_tag(job_id).__eq__):
            self._report("evidence_deleted", f"job {job_id}: freed {freed:,} bytes", {"job": job_id, "bytes": freed})


class JobAudit:
    """The audit of one job."""

    def __init__(self, watch: Watch, ipfs: IpfsClient, report: Report, job_id: int, device: str = "cpu") -> None:
        self._watch = watch
        self._client = watch.client
        self._ipfs = ipfs
        self._report = report
        self._job_id = job_id
        self._device = device
        self._rounds = Rounds(watch, ipfs, job_id)
        self._attested: object = None
        self._attested_at = 0
        self._reported: dict[str, str] = {}
        if watch.client.sender is None:
            raise NoWalletError("attesting requires a wallet", remedy="pass --wallet")
        self._sender = watch.client.sender

    async def run(self, folder: Path) -> None:
        """Attest every round until canceled, including reopened ones. `folder` is the node's data directory."""
        while True:
            await self._watch.until(lambda: (self._rounds.posts() and not self._rounds.ended()) or None, "a post")
            await asyncio.to_thread(self._check_disk, folder)
            await self._audit(await self._load_job(), self._rounds.reopened())

    async def _audit(self, job: Job, reopened: int) -> None:
        rounds = self._rounds
        async with rounds.downloads(job, self._report) as downloads, asyncio.TaskGroup() as group:
            # A settlement must not depend on later posts, so the prefetcher shares only the downloads.
            ahead = rounds.evidence(job, downloads, lambda *_: None)
            evidence = rounds.evidence(job, downloads, self._report, self._device)
            prefetching = group.create_task(self._prefetch(ahead))
            while not rounds.ended() and rounds.reopened() == reopened:
                await self._run_and_wait(
                    partial(self._attest_round, evidence, reopened), partial(self._inputs, evidence)
                )
            prefetching.cancel()

    async def _run_and_wait(self, work: Callable[[], Awaitable[None]], inputs: Callable[[], object]) -> None:
        """Run `work`, then wait until its inputs have changed or it is time to look for missing evidence again."""
        before = inputs()
        await retry(work, self._report, self._job_id)
        with contextlib.suppress(DeadlinePassedError):
            await self._watch.until(lambda: inputs() != before or None, "a change", self._watch.now + RECHECK_SECONDS)

    def _inputs(self, evidence: Evidence) -> object:
        rounds = self._rounds.due(evidence.job, len(self._rounds.settled()), self._watch.now)
        return rounds and (rounds[-1], len(evidence.downloads.finished))

    async def _prefetch(self, evidence: Evidence) -> None:
        """Fetch evidence as soon as it is drawn, because its trainer may leave before the round is audited."""
        rounds = self._rounds
        while True:
            await self._run_and_wait(lambda: evidence.fetch(rounds.drawn_posts(), rounds.peers()), rounds.drawn_posts)

    async def _attest_round(self, evidence: Evidence, reopened: int) -> None:
        """Attest the next round if it is due, replacing this validator's attestation if more evidence has arrived."""
        job, now = evidence.job, self._watch.now
        rounds = self._rounds.due(job, len(self._rounds.settled()), now)
        if not rounds or self._rounds.reopened() != reopened:
            return
        window, posts = rounds[-1], [post for each in rounds for post in each.posts]
        bind_context(round=window.number)
        await evidence.fetch(posts, self._rounds.peers())
        findings = await evidence.judge()
        deadline = self._rounds.deadline(job, findings)
        if findings.missing and deadline and deadline < (window.cutoff if window.posts else now):
            # Chain time can jump, so let transfers that still progress finish before any pay is forfeited.
            evidence.downloads.retry_offline()
            await evidence.fetch(posts, self._rounds.peers())
            findings = await evidence.judge()
            deadline = self._rounds.deadline(job, findings)
        if window.posts or now > deadline:
            self._report_findings(window, findings)
            await self._attest(await self._settlement(job, rounds, findings), evidence, reopened)
        elif findings.missing or findings.replay.steps == job.spec.steps:
            text = f"waiting for posts or evidence until {format_timestamp(deadline)} at the latest"
            self._report_change("awaiting_evidence", text, deadline=deadline, peers=sorted(findings.awaited))

    def _check_disk(self, folder: Path) -> None:
        """Keep one job's inputs from filling the disk that all audits share."""
        spec, _ = load_spec(self._client, self._ipfs, self._job_id)
        if {spec.dataset, spec.weights} - {"", *map(str, self._ipfs.pins())}:
            require_space(folder, 2 * input_bytes(self._ipfs, spec))

    async def _load_job(self) -> Job:
        return await asyncio.to_thread(load, self._client, self._ipfs, self._job_id)

    async def _settlement(self, job: Job, rounds: list[Window], findings: Findings) -> Settlement:
        return await self._rounds.settlement(job, rounds, findings)

    async def _attest(self, settlement: Settlement, evidence: Evidence, reopened: int) -> None:
        """Publish the settlement's document, with the replayed model if it is the last one, and attest it."""
        tree, number, document = settlement.tree, settlement.round_number, settlement.document
        outcome = (number, reopened, tree.root, settlement.cheats, settlement.last)
        if outcome == self._attested:
            if self._watch.now > self._attested_at + RECHECK_SECONDS:
                self._report_change("no_quorum_yet", f"round {number} is waiting for other validators", round=number)
            return
        if settlement.last and document["steps"] == evidence.job.spec.steps:
            document = {**document, "model": str(await asyncio.to_thread(lambda: self._ipfs.add(evidence.model())))}
        cid = await asyncio.to_thread(self._ipfs.put_node, document)
        if number != len(self._rounds.settled()):
            return
        # Gas cannot be estimated: whether this attestation settles the round depends on transaction order.
        gas = _ATTEST_GAS + _BAN_GAS * len(settlement.cheats)
        call = self._client.training.call(
            "attest", self._job_id, number, tree.root, tree.total, settlement.cheats, settlement.last, str(cid), gas=gas
        )
        try:
            await asyncio.to_thread(self._sender.send, call)
        except RevertedError as error:
            if error.error_name not in {"WrongRound", "NotRunning", "RootDisputed"}:
                raise
            return
        self._attested, self._attested_at = outcome, self._watch.now
        fields = {"job": self._job_id, "round": number, "root": tree.root.hex(), "total_wei": tree.total}
        text = f"job {self._job_id}: round {number} attested" + (", the last one" if settlement.last else "")
        self._report("attested", text, {**fields, "cheats": list(settlement.cheats), "last": settlement.last})

    def _report_findings(self, window: Window, findings: Findings) -> None:
        replay, missing = findings.replay, len(findings.missing)
        fields = {"round": window.number, "steps": replay.steps, "verdicts": replay.counts(), "missing": missing}
        parts = [f"{pluralize(replay.steps, 'step')} replayed", *(f"{n} {v}" for v, n in replay.counts().items())]
        text = f"round {window.number}: {', '.join(parts)}" + (f"; evidence missing: {missing}" if missing else "")
        self._report_change("audited", text, **fields, offences=dict(findings.offences))
        if replay.stopped:
            self._report_change("replay_stopped", f"step {replay.steps}: {replay.stopped}", **fields)

    def _report_change(self, kind: str, text: str, /, **fields: object) -> None:
        if self._reported.get(kind) != text:
            self._reported[kind] = text
            self._report(kind, f"job {self._job_id}: {text}", {"job": self._job_id, **fields})
