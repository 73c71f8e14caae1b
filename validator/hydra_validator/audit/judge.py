"""The judge of a training job: it fetches evidence, audits ahead of each vote, and deletes what is settled."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError, ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from hydra_node import settlements
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot, Result
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.base import E, Event, JobEvent
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.jobs.attestations import Attestation, Attestations
from hydra_node.jobs.planning.estimate import estimate
from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.config.spec import TrainingSpec, vector_format
from hydra_validator.audit import suitability
from hydra_validator.audit.downloads import Downloads
from hydra_validator.audit.evidence import Fetch, File, add_vetoes, decode_report, decode_vetoes, encode_report
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.rounds import Post, facts_at
from hydra_validator.audit.settlement import Round, Settlement
from hydra_validator.committee.judge import LOST_INPUT_DIVISOR, Check, Inputs, Judge, Proposal, Services, reimburse
from hydra_validator.committee.retention import keep
from hydra_validator.committee.votes import inputs_of
from hydra_validator.watch import DeadlinePassedError

if TYPE_CHECKING:
    from hydra_validator.audit.replay import Auditor, Replay

RECHECK_SECONDS = 5  # minimum chain time between attempts to fetch missing evidence
PROGRESS_SECONDS = 15.0
STATE_VECTORS = 3  # the parameters and at most two optimizer slots
T = TypeVar("T")
AsyncFetch = Callable[[Mapping[File, int]], Coroutine[Any, Any, Collection[File]]]


class _InputsLostError(Exception):
    """A contested result rests on a file that its jury has excluded."""


class TrainingJudge(Judge):
    """Audits a training job round by round, each time from the previous final result."""

    def __init__(self, services: Services, job_id: int) -> None:
        super().__init__(services, job_id)
        self._watch, self._ipfs, self._tag = services.watch, services.host.ipfs, f"audit/{job_id}"
        self._loaded: tuple[TrainingSpec, Downloads] | None = None
        self._auditor: Auditor | None = None
        self._compute = ThreadPoolExecutor(1, "audit")  # the only thread that uses the auditor
        self._drawing = ThreadPoolExecutor(2, "draws")
        self._preview: Settlement | None = None
        self._requested: tuple[object, int] = None, 0  # the latest preview that was worth a round, and that round
        self._attestable: list[Post] = []  # by the latest preview, until they are handed to the agent
        self._votes = 0  # calls in progress that take precedence over the preview
        self._reported: dict[str, str] = {}

    async def run(self) -> None:
        def latest() -> Event | None:
            finals = (self._find(name, final=True) for name in (events.JobEnded, events.RoundSettled))
            return next((found[-1] for found in finals if found), None)

        pruned = None
        try:
            while not isinstance(pruned, events.JobEnded):
                pruned = await self._watch.until(partial(_other_than, latest, pruned), "a final result")
                await self._prune(ended=isinstance(pruned, events.JobEnded))
            self._auditor = self._preview = None
        finally:
            if self._loaded:
                downloads = self._loaded[1]
                await downloads.forget(lambda file: file not in downloads.finished)

    async def assess(self) -> float:
        spec, downloads = await self._load()
        self._auditor, seconds = await suitability.assess(self.services, self.job_id, downloads, self._compute)
        # The stored blocks count, since a manifest can understate its size.
        inputs = [Cid.parse(cid) for cid in (spec.dataset, spec.program)]
        sizes = await asyncio.to_thread(self.services.host.store.present_sizes, inputs)
        self.pending_bytes = estimate(spec, math.inf, 0, 0).disk_bytes
        self.retained_bytes = sum(sizes) + 4 * spec.parameters
        return seconds

    def release(self) -> None:
        self._auditor = None

    async def prefetch(self) -> None:
        _, downloads = await self._load()

        async def fetch() -> None:  # on its own, because a trainer may leave while an audit is computing
            await self._in_thread(self._drawing, (await self._round(self._watch.now)).prepare, downloads.fetch)

        async def preview() -> None:
            round_ = await self._round(self._watch.now)
            self._preview = await self._audit(round_, downloads.fetch)
            choose = partial(round_.attestable, found=self._preview.ahead)
            self._attestable = await self._in_thread(self._drawing, choose, downloads.fetch)

        def inputs() -> object:
            seeded = sum(post.timestamp < self._watch.now for post in self._find(events.RecordPosted))
            counts = (len(self._find(name)) for name in (events.Attested, events.TrainerLeft, events.RoundSettled))
            return seeded, len(downloads.finished), *counts

        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(fetch, inputs, lambda: False))
            group.create_task(self._repeat(preview, inputs, lambda: self._votes > 0))

    async def wants_round(self) -> bool:
        now, preview, opened = self._watch.now, self._preview, self._find(events.RoundOpened)
        if preview is None or self._preview_is_stale():
            return False
        facts, since = preview.found.facts, opened[-1].timestamp if opened else 0
        retry = bool(self._find(events.RoundFailed, round=len(opened))) and now > since + facts.job.window
        for left in self._find(events.TrainerLeft):
            staked = left.trainer.lower() in map(facts.wallets.get, facts.left - facts.released - facts.banned)
            if staked and (0 if retry else since) < left.timestamp + facts.job.window <= now:
                return True
        if preview.awaited and preview.found.steps == facts.terms.steps:
            text = f"waiting for posts or evidence until {format_timestamp(preview.deadline)} at the latest"
            self._report("awaiting_evidence", text, deadline=preview.deadline, peers=sorted(preview.awaited))
        summary = preview.previous, preview.statements, preview.last, preview.found.cause
        in_vain = summary == self._requested[0] and self._requested[1] <= len(opened)
        if not preview.changes_anything or (in_vain and now <= since + facts.job.window):
            return False
        self._requested = summary, len(opened) + 1
        oldest = min((post.time for post in facts.posts if post.time >= since), default=0)
        complete = preview.found.new and not any(step.owed for step in preview.found.new)
        return preview.last or bool(complete) or facts.time >= oldest + facts.terms.stall_seconds

    def attestations(self) -> list[Attestation]:
        posts, self._attestable, client = self._attestable, [], self._watch.client
        if not posts or self._preview_is_stale():
            return []
        of_jobs = [event for event in client.history.all() if isinstance(event, JobEvent)]
        known = Attestations([event for event in of_jobs if event.job_id == self.job_id])
        posts = [post for post in posts if post.number < len(known.posts)]
        same = [post.number for post in posts if known.posts[post.number].cid == post.cid]  # despite reorgs
        return list(known.missing(client.address, same))

    def _preview_is_stale(self) -> bool:
        latest = next(reversed(self._find(events.RoundSettled)), None)
        return self._preview is None or self._preview.found.facts.previous != latest

    async def holdings(self, opened: events.RoundOpened, deadline: int) -> bytes:
        # Without the previous result's files this raises, so every report implies that they are held.
        round_, (_, downloads), history = await self._round(opened), await self._load(), self._watch.client.history
        wanted: dict[File, int] = {}
        last_resort = any(inputs_of(history, each.vote_id).last_resort for each in self._find(events.VoteOpened)[-1:])

        async def fetch(files: Mapping[File, int]) -> Collection[File]:
            wanted.update(files)
            return await downloads.fetch(files)

        async def stored(files: Mapping[File, int]) -> Collection[File]:
            wanted.update(files)
            return [file for file in files if downloads.finished.get(file)]

        def prepare(fetch: Fetch) -> Findings:
            found = round_.prepare(fetch)
            if last_resort:
                round_.prepare(fetch, limit=found.attested)  # the draws change with the cut
            return found

        async def collect() -> None:
            found = await self._in_thread(self._drawing, prepare, fetch)
            facts, spec, since = round_.facts, round_.spec, found.carry.progress_at
            overdue = found.steps == spec.steps and facts.time > facts.final_deadline(spec, since)
            if facts.closing or overdue or found.was_halted:
                # What is missing now is forfeited, so ask again. An invalid step would also change the draws.
                downloads.retry_offline()
                try:
                    await self._audit(round_, fetch)
                except Exception as error:
                    if not last_resort:
                        raise
                    self._report("audit_failed", f"could not recompute all drawn contributions: {error}")

        with self._voting():
            await self._unless(collect, lambda: self._watch.now >= deadline)
            # A slow file may have kept `collect` from reaching others that are already stored.
            await self._in_thread(self._drawing, prepare, stored)
            report = encode_report(bit for file, bit in wanted.items() if downloads.finished.get(file))
            if not last_resort or self._auditor is None:
                return report
            rejected = await self._in_thread(self._drawing, partial(round_.rejected, auditor=self._auditor), stored)
            return add_vetoes(report, round_.facts.wallets, rejected)

    async def ballot(self, inputs: Inputs, contested: Proposal | None) -> Ballot:
        with self._voting():
            round_, fault = await self._round_of(inputs), False
            settlement = await self._audit(round_, self._included(inputs))
            if contested is not None:
                fee = round_.facts.job.validator_fee
                try:
                    theirs = await self._audit(round_, self._included(contested.inputs, within=inputs))
                except _InputsLostError:
                    before, fee = round_.previous.rewards(), fee // LOST_INPUT_DIVISOR
                else:
                    before, fault = theirs.rewards, await self._publish(theirs) != contested.result
                settlement.rewards = reimburse(settlement.rewards, before, contested.challenger, fee)
            result = await self._publish(settlement)
        self._report_audit(settlement)
        return Ballot(result, _witness(settlement.found.replays, inputs.vote_id), fault)

    async def check(self, proposal: Proposal, deadline: int) -> Check:
        async def work() -> Check:
            round_ = await self._round_of(proposal.inputs)
            _, downloads = await self._load()
            try:
                theirs = await self._audit(round_, self._included(proposal.inputs))
            except ContentNotFoundError:
                return Check.WITHHELD
            self._report_audit(theirs)
            check = Check.HOLDS if await self._publish(theirs) == proposal.result else Check.FALSE
            by_jury = proposal.challenger and not self._find(events.ResultProposed, vote_id=proposal.inputs.vote_id)
            if check is Check.FALSE and by_jury and proposal.result.total == sum(theirs.rewards.values()):
                return Check.UNKNOWN  # it may reimburse the challenger, which depends on the committee's inputs
            if check is Check.HOLDS and (theirs.last or theirs.found.rollback):  # otherwise a later round pays
                omitted = Counter((await self._audit(round_, downloads.fetch)).rewards) - Counter(theirs.rewards)
                if omitted.total() > 2 * round_.facts.job.validator_fee:
                    return Check.CENSORED
            return check

        with self._voting():
            return await self._unless(work, lambda: self._watch.now > deadline) or Check.UNKNOWN

    def _included(self, inputs: Inputs, within: Inputs | None = None) -> AsyncFetch:
        """Return a fetcher of exactly the files that a vote included, all of which `within` must also include."""
        excluded, lost = inputs.exclusion(decode_report), (within or inputs).exclusion(decode_report)

        async def fetch(files: Mapping[File, int]) -> Collection[File]:
            _, downloads = await self._load()
            included = [file for file, bit in files.items() if not excluded(partial(_lacks, bit))]
            if any(lost(partial(_lacks, files[file])) for file in included):
                raise _InputsLostError
            return [file for file in included if await downloads.require(file)]

        return fetch

    async def _load(self) -> tuple[TrainingSpec, Downloads]:
        if self._loaded is None:
            load = partial(suitability.checked_spec, self.services, self.job_id)  # blocks if the sponsor withholds it
            spec = await asyncio.get_running_loop().run_in_executor(self._drawing, load)
            settings = vector_format(spec), spec.min_link_speed, self.services.report
            self._loaded = self._loaded or (spec, Downloads(self._ipfs, self._tag, *settings))
        return self._loaded

    async def _round(self, moment: events.RoundOpened | int) -> Round:
        """Return a round with the files of the previous result. Raises ContentNotFoundError."""
        spec, downloads = await self._load()
        facts = await asyncio.to_thread(facts_at, self._watch.client, self.job_id, moment)
        previous, downloads.speed = settlements.SettlementDocument([]), facts.speed(spec)
        if facts.previous is not None:
            previous = await asyncio.to_thread(settlements.read, self._ipfs, facts.previous)
            limit = 4 * STATE_VECTORS * spec.parameters + settlements.MAX_CARRYOVER_BYTES
            for cid in filter(None, (previous.carryover, previous.checkpoint)):
                if not await downloads.require(File("", facts.previous.round, cid, limit)):
                    raise settlements.InvalidSettlementError(f"the previous result names the invalid file {cid}")
        return Round(spec, facts, previous, downloads)

    async def _round_of(self, inputs: Inputs) -> Round:
        """Return the round of a vote, with its vetoes if the vote is a last resort."""
        round_ = await self._round(inputs.opened)
        if not inputs.last_resort:
            return round_
        by_quorum, peers = inputs.exclusion(decode_vetoes), enumerate(sorted(round_.facts.wallets))
        return replace(round_, vetoed=frozenset(peer for bit, peer in peers if by_quorum(partial(_has, bit))))

    async def _audit(self, round_: Round, fetch: AsyncFetch) -> Settlement:
        reported = time.monotonic()

        def progress(fetch: Fetch, step: int) -> None:
            nonlocal reported
            fetch({})  # raises once the audit is canceled
            if time.monotonic() > reported + PROGRESS_SECONDS:
                self._report("replaying", f"replaying step {step} of {round_.spec.steps}", step=step)
                reported = time.monotonic()

        def work(fetch: Fetch) -> Settlement:
            if self._auditor is None:
                job = suitability.fetch_job(self.services, self.job_id)
                self._auditor = suitability.build_auditor(self.services, job, round_.store)
            from hydra_node.training.engine.compute import cancellation_check  # loads the kernels

            # One step of very long samples must not keep this thread from the next vote.
            token = cancellation_check.set(partial(fetch, {}))
            try:
                return round_.settle(fetch, self._auditor, partial(progress, fetch))
            finally:
                cancellation_check.reset(token)

        return await self._in_thread(self._compute, work, fetch)

    async def _publish(self, settlement: Settlement) -> Result:
        _, downloads = await self._load()

        def add(buffers: Iterable[memoryview]) -> str:
            cid = str(self._ipfs.add(buffers, pin=False))
            downloads.pin(File("", settlement.found.facts.number, cid, 0))
            return cid

        def work() -> Result:
            assert self._auditor is not None
            result, block = settlement.publish(self._auditor, add)
            keep(self.services.host, self.job_id, self._ipfs.put_block(Cid.parse(result.evidence_cid), block))
            return result

        return await asyncio.get_running_loop().run_in_executor(self._compute, work)

    async def _prune(self, *, ended: bool) -> None:
        """Delete the files that the latest final result makes obsolete. Only the model outlasts the job."""
        store, prefix = self.services.host.store, f"{self._tag}/"
        if not await asyncio.to_thread(lambda: any(tags.read(store, p)[0].startswith(prefix) for p in store.pins())):
            return
        processed, needed = dict[str, int](), set[str]()
        for settled in self._find(events.RoundSettled, final=True)[-1:]:
            document = await asyncio.to_thread(settlements.read, self._ipfs, settled)
            processed = {each.peer: each.posts for each in document.trainers} | {"": settled.round + 1}
            needed = {document.model}
            if not ended:
                retained = await asyncio.to_thread(document.retained, self._ipfs)
                needed |= {document.checkpoint, document.carryover, *retained}

        def obsolete(peer: str, post: int | str, cid: str) -> bool:
            return cid not in needed and (ended or int(post) < processed.get(peer, 0))

        def matches(name: str) -> bool:
            return name.startswith(prefix) and obsolete(*name.removeprefix(prefix).split("/"))

        if self._loaded:
            await self._loaded[1].forget(lambda file: obsolete(*file[:3]))
        if freed := await asyncio.to_thread(tags.discard, store, matches):
            fields = {"job": self.job_id, "bytes": freed, "ended": ended}
            # Not `_report`, which would drop a second deletion of the same size.
            self.services.report("evidence_deleted", f"job {self.job_id}: freed {freed / 1e6:,.1f} MB", fields)

    async def _repeat(
        self, work: Callable[[], Awaitable[None]], inputs: Callable[[], object], paused: Callable[[], bool]
    ) -> None:
        """Run `work` whenever its inputs change, and periodically. A pause or a new final result interrupts it."""

        def state() -> int:
            job = job_state(self._watch.client.history, self.job_id)
            return len(self._find(events.RoundSettled)) + 1 if job.has_work and not (job.ended_at or paused()) else 0

        while True:
            began = await self._watch.until(lambda: state() or None, "work")
            before, started = (inputs(), began), time.process_time()
            await self._unless(work, partial(lambda began: state() != began, began))
            recheck = self._watch.now + min(60, max(RECHECK_SECONDS, int(10 * (time.process_time() - started))))
            with contextlib.suppress(DeadlinePassedError):
                await self._watch.until(partial(_other_than, lambda: (inputs(), state()), before), "news", recheck)

    async def _unless(self, work: Callable[[], Awaitable[T]], stop: Callable[[], bool]) -> T | None:
        """Return the result of `work`, or cancel it and return None once `stop` holds."""
        working = asyncio.ensure_future(work())
        tasks: list[asyncio.Future[Any]] = [working, asyncio.create_task(self._watch.until(lambda: stop() or None, ""))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return None if working.cancelled() else working.result()

    @staticmethod
    async def _in_thread(pool: ThreadPoolExecutor, work: Callable[[Fetch], T], fetch: AsyncFetch) -> T:
        """Run `work` with a blocking form of `fetch`, which raises once this call is canceled."""
        loop, stop = asyncio.get_running_loop(), threading.Event()

        def blocking(files: Mapping[File, int]) -> Collection[File]:
            if stop.is_set():
                raise CancelledError
            if not files:
                return ()
            future = asyncio.run_coroutine_threadsafe(fetch(files), loop)
            while not (stop.is_set() or future.done()):
                wait([future], 0.1)
            future.cancel()
            return future.result()

        try:
            return await loop.run_in_executor(pool, work, blocking)
        finally:
            stop.set()

    @contextlib.contextmanager
    def _voting(self) -> Iterator[None]:
        self._votes += 1
        try:
            yield
        finally:
            self._votes -= 1

    def _find(self, kind: type[E], /, **values: Any) -> list[E]:
        return self._watch.find(kind, job_id=self.job_id, **values)

    def _report_audit(self, settlement: Settlement) -> None:
        found, missing = settlement.found, len(settlement.found.evidence.missing)
        verdicts = dict(sorted(sum((Counter(each.verdicts) for each in settlement.statements), Counter()).items()))
        parts = [f"{pluralize(found.steps, 'step')} replayed", *(f"{n} {verdict}" for verdict, n in verdicts.items())]
        verb = "rollback" if found.rollback else "halted before a rollback"
        notes = [missing and f"files missing: {missing}", found.cause and f"{verb}: {found.cause}"]
        text = "; ".join([f"round {found.facts.number}: {', '.join(parts)}", *map(str, filter(None, notes))])
        offences = {each.peer: each.offence for each in settlement.statements if each.offence}
        fields = {"round": found.facts.number, "steps": found.steps, "verdicts": verdicts, "missing": missing}
        self._report("audited", text, **fields, offences=offences, rollback=found.rollback)

    def _report(self, kind: str, text: str, /, **fields: object) -> None:
        if self._reported.get(kind) != text:
            self._reported[kind] = text
            self.services.report(kind, f"job {self.job_id}: {text}", {"job": self.job_id, **fields})


def _witness(replays: Iterable[Replay], vote_id: int) -> int:
    """Return a signed 64-bit number that only a voter who made these replays can compute for this vote."""
    hasher = hashlib.sha256(b"hydra-audit-witness %d " % vote_id)
    for replay in replays:
        hasher.update(replay.fingerprint)
    return int.from_bytes(hasher.digest()[:8], signed=True)


def _has(bit: int, bitmap: int) -> bool:
    return bool(bitmap >> bit & 1)


def _lacks(bit: int, bitmap: int) -> bool:
    return not _has(bit, bitmap)


def _other_than(probe: Callable[[], T], old: object) -> T | None:
    return new if (new := probe()) != old else None
