"""The auditing agent: round by round, it judges what trainers posted and attests what it is worth.

Everything it attests is a function of the chain and the store, so a restarted agent simply computes it again.
"""

from __future__ import annotations

import asyncio
import contextlib

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.base import NoWalletError
from hydra_node.chain.enums import State
from hydra_node.chain.events.logs import Event
from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job, load
from hydra_node.logs import bind_context
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import parameter_count
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.rounds import Rounds
from hydra_validator.audit.settlement import Settlement
from hydra_validator.audit.spool import Spool
from hydra_validator.audit.windows import Window
from hydra_validator.watch import DeadlinePassedError, Report, Watch

RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 15.0
GRACE_SECONDS = 12  # chain time after a round's cutoff for missing segments to appear
REATTEST_SECONDS = 10  # chain time without a quorum after which everything is computed afresh
_ATTEST_GAS = 1_000_000  # a settlement with 64 validators takes less; what is not used is not paid
_BAN_GAS = 150_000


class AuditAgent:
    """Audits the training jobs of one deployment for one validator."""

    def __init__(self, watch: Watch, ipfs: IpfsClient, report: Report, audit_class: type[JobAudit]) -> None:
        self._watch = watch
        self._ipfs = ipfs
        self._report = report
        self._audit_class = audit_class

    async def run(self) -> None:
        """Audit every job until cancelled; a failure in one never stops another."""
        seen: set[int] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                job_id = await self._watch.until(lambda: self._unseen(seen), "a training job")
                seen.add(job_id)
                group.create_task(self._follow(job_id), name=f"training {job_id}")

    def _unseen(self, seen: set[int]) -> int | None:
        opened = (int(event.args["jobId"]) for event in self._watch.find("TrainingOpened", "TrainingRegistry"))
        return next((job_id for job_id in opened if job_id not in seen), None)

    async def _follow(self, job_id: int) -> None:
        bind_context(job=job_id)
        pause = RETRY_SECONDS
        while not self._is_over(job_id):
            try:
                await self._audit(job_id)
                continue
            except HydraError as error:
                self._report("audit_failed", str(error), {"job": job_id})
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def _audit(self, job_id: int) -> None:
        """Attest every round; a dispute may take even the last one back, which is then attested anew."""
        audit = self._audit_class(self._watch, self._ipfs, self._report, job_id)
        await audit.run()
        await self._watch.until(lambda: self._is_over(job_id) or not audit.ended() or None, "the job's end")

    def _is_over(self, job_id: int) -> bool:
        states = self._watch.find("StateChanged", "JobEscrow", jobId=job_id)
        return any(event.args["state"] in {State.SETTLED, State.REFUNDED} for event in states)


class JobAudit:
    """The audit of one job, round by round."""

    def __init__(self, watch: Watch, ipfs: IpfsClient, report: Report, job_id: int) -> None:
        self._watch = watch
        self._client = watch.client
        self._ipfs = ipfs
        self._report = report
        self._job_id = job_id
        self._rounds = Rounds(watch, ipfs, job_id)
        if watch.client.sender is None:
            raise NoWalletError("an auditor attests from a wallet", remedy="name one with --wallet")
        self._sender = watch.client.sender

    def ended(self) -> bool:
        """Whether the last round is settled, and stands."""
        return self._rounds.ended()

    async def run(self) -> None:
        """Attest every round until the job is settled."""
        terms = await asyncio.to_thread(self._client.training.terms, self._job_id)
        # Nothing is loaded before there is something to audit.
        await self._watch.until(lambda: self._rounds.windows(terms) or self.ended() or None, "a posted segment")
        if self.ended():
            return
        job = await self._load_job()
        with Spool(parameter_count(job.spec)) as spool:
            rounds = self._rounds
            evidence = Evidence(
                job, rounds.swarm, spool, self._ipfs, self._report, seed=rounds.seed, rule=rounds.ruling
            )
            prefetching = asyncio.create_task(self._prefetch(evidence), name="prefetch")
            try:
                complete = await self._was_complete(evidence)
                while (window := await self._next_round(terms, complete)) is not None:
                    complete = await self._settle_round(evidence, window)
            finally:
                prefetching.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await prefetching

    async def _prefetch(self, evidence: Evidence) -> None:
        """Fetch what is drawn of each segment as soon as there is a block after its post."""
        seen = 0

        def new() -> list[Event] | None:
            return [post for post in self._rounds.posts()[seen:] if post.timestamp < self._watch.now] or None

        while True:
            posts = await self._watch.until(new, "a posted segment")
            seen += len(posts)
            await evidence.prefetch(posts)

    async def _was_complete(self, evidence: Evidence) -> bool:
        """After a restart: whether the rounds settled so far held the records of all steps."""
        before = self._rounds.windows(evidence.job.terms)[: len(self._rounds.settled())]
        if not before:
            return False
        await evidence.fetch(before, self._rounds.peers())
        return (await evidence.judge()).replay.steps == evidence.job.spec.steps

    async def _next_round(self, terms: TrainingTerms, complete: bool) -> Window | None:
        """The next round to settle, once its posts are all in; None when the job is settled."""

        def seek() -> Window | bool | None:
            if self.ended():
                return False
            return self._rounds.due(terms, len(self._rounds.settled()), self._watch.now, complete=complete)

        found = await self._watch.until(seek, "the end of a round")
        return found if isinstance(found, Window) else None

    async def _settle_round(self, evidence: Evidence, window: Window) -> bool:
        """Attest one round, again with fresh data whenever no quorum forms, until it is settled.

        Whether the records of all steps were known.
        """
        bind_context(round=window.number)
        attested: tuple[bytes, int, tuple[str, ...], bool] | None = None
        complete = False
        while len(self._rounds.settled()) <= window.number:
            rounds = [*self._rounds.windows(evidence.job.terms)[: window.number], window]
            missing = await evidence.fetch(rounds, self._rounds.peers())
            if missing and self._watch.now <= window.cutoff + GRACE_SECONDS:
                await self._watch.until_time(self._watch.now + 1)
                continue
            findings = await evidence.judge()
            complete = findings.replay.steps == evidence.job.spec.steps
            self._tell(window, findings)
            settlement = await self._settlement(evidence.job, rounds, findings)
            told = (settlement.tree.root, settlement.tree.total, settlement.cheats, settlement.last)
            if told != attested and await self._attest(settlement):
                attested = told
            try:
                by = self._watch.now + REATTEST_SECONDS
                await self._watch.until(lambda: len(self._rounds.settled()) > window.number or None, "a quorum", by)
            except DeadlinePassedError:
                fields = {"job": self._job_id, "round": window.number}
                self._report("no_quorum_yet", f"job {self._job_id}: round {window.number} waits for others", fields)
        return complete

    async def _load_job(self) -> Job:
        return await asyncio.to_thread(load, self._client, self._ipfs, self._job_id)

    async def _settlement(self, job: Job, rounds: list[Window], findings: Findings) -> Settlement:
        return await self._rounds.settlement(job, rounds, findings)

    async def _attest(self, settlement: Settlement) -> bool:
        """Put the evidence in the store and attest; False when the round was settled meanwhile."""
        cid = await asyncio.to_thread(self._ipfs.put_node, settlement.document)
        tree, number = settlement.tree, settlement.round_number
        # An estimate is of no use: whether this attestation is the one that settles depends on what is mined before it.
        gas = _ATTEST_GAS + _BAN_GAS * len(settlement.cheats)
        call = self._client.training.call(
            "attest", self._job_id, number, tree.root, tree.total, settlement.cheats, settlement.last, str(cid), gas=gas
        )
        try:
            await asyncio.to_thread(self._sender.send, call)
        except RevertedError as error:
            if error.error_name not in {"WrongRound", "NotRunning", "RootDisputed"}:
                raise
            return False
        fields = {"job": self._job_id, "round": number, "root": tree.root.hex(), "total_wei": tree.total}
        text = f"job {self._job_id}: round {number} attested" + (", the last one" if settlement.last else "")
        self._report("attested", text, {**fields, "cheats": list(settlement.cheats), "last": settlement.last})
        return True

    def _tell(self, window: Window, findings: Findings) -> None:
        outcome = findings.replay
        counts = outcome.counts()
        fields = {"job": self._job_id, "round": window.number, "steps": outcome.steps, "verdicts": counts}
        text = f"job {self._job_id}: {pluralize(outcome.steps, 'step')} replayed: " + ", ".join(
            f"{n} {v}" for v, n in counts.items()
        )
        self._report("audited", text, {**fields, "offences": dict(findings.offences)})
        if outcome.stopped:
            self._report("replay_stopped", f"step {outcome.steps}: {outcome.stopped}", fields)
