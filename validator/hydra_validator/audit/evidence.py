"""Collect and judge a job's evidence: segment documents, aggregated gradients and drawn contributions."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from hydra_node.chain.events.logs import Event
from hydra_node.collective.protocol.ruling import RulingProvider, no_chain
from hydra_node.jobs.job import Job
from hydra_node.training.config.deterrence import period_steps
from hydra_node.training.journal.journal import (
    MAX_SEGMENT,
    InvalidJournalError,
    UnconfirmedClaim,
    read_segment,
    vectors_per_file,
)
from hydra_validator.audit.certified_log import CertifiedLog, Promise, assign_periods
from hydra_validator.audit.downloads import Downloads, File
from hydra_validator.audit.findings import Findings, find
from hydra_validator.audit.replay import Auditor
from hydra_validator.watch import Report

FAULTS_SHOWN = 5
MAX_REPOSTS = 3  # posts beyond this multiple of the job's steps are fetched without waiting for them
SPARE_DOCUMENTS = 4  # of the maximum size, that a trainer may post beyond what the certified log accounts for
_ENTRY_BYTES = 64 * 1024  # one step's record and certificate
_VIEWS_BYTES = 16 * 1024 * 1024  # every document lists all view changes of the job


class Evidence:
    """The evidence in a growing sequence of posts. Every method may be called again after an error.

    `swarm` is the job's swarm ID, `seed` returns a post's audit seed, and `rule` the takeovers recorded on chain.
    """

    def __init__(
        self,
        job: Job,
        swarm: bytes,
        downloads: Downloads,
        report: Report,
        *,
        seed: Callable[[Event], bytes],
        rule: RulingProvider = no_chain,
        device: str = "cpu",
    ) -> None:
        self.job = job
        self.downloads = downloads
        self._report = report
        self._spool = downloads.spool
        self._seed = seed
        self._device = device
        self._log = CertifiedLog(swarm, (), job.spec.steps, self._spool, rule)
        self._auditor: Auditor | None = None
        self._promises: Sequence[Promise] = ()
        self._unread: tuple[bytes, ...] = ()
        self._records: dict[tuple[bytes, int], Mapping[int, bytes]] = {}  # `Promise.records` by post
        self._states: dict[tuple[bytes, int], Mapping[int, bytes]] = {}  # `Promise.states` by post
        self._unconfirmed: dict[tuple[bytes, int], Sequence[UnconfirmedClaim]] = {}
        self._sources: dict[bytes, list[File]] = {}  # by vector digest
        self._unreliable: set[str] = set()  # trainers that provided a wrong file

    async def fetch(self, posts: Sequence[Event], peers: Mapping[str, str]) -> None:
        """Fetch everything that the audit of `posts` needs and that trainers provide.

        Args:
            posts: A prefix of the job's `RecordPosted` events, each followed by at least one block.
            peers: The wallet of every peer that ever joined the job.
        """
        self._log.trainers = peers
        await self._fetch_documents(posts, peers)
        self._unread = tuple(bytes(post.args["digest"]) for post in posts if _key(post) not in self._records)
        self._promises = await asyncio.to_thread(self._to_promises, posts, peers)
        await _complete(self._fetch_vectors(digests) for digests in await asyncio.to_thread(self._needed))

    async def judge(self) -> Findings:
        """Replay the fetched evidence in a thread."""
        findings = await asyncio.to_thread(lambda: find(self._get_auditor(), self._log, self._promises))
        return replace(findings, missing=self._unread + findings.missing)

    def model(self) -> bytes:
        """Return the checkpoint at which the replay of a complete job arrives. Blocking."""
        from hydra_node.training.engine.evaluate import checkpoint

        steps = self._log.chain()
        return checkpoint(self.job.task, self._get_auditor().parameters_after(steps), len(steps))

    def _get_auditor(self) -> Auditor:
        if self._auditor is None:
            job = self.job
            self._auditor = Auditor(job.task, job.samples, self._spool.get, self._device, progress=self._progress)
        return self._auditor

    def _progress(self, step: int, steps: int) -> None:
        job_id = self.job.job_id
        self._report("replaying", f"job {job_id}: replaying step {step} of {steps}", {"job": job_id, "step": step})

    def _to_promises(self, posts: Sequence[Event], peers: Mapping[str, str]) -> list[Promise]:
        peer_of = {wallet.lower(): peer for peer, wallet in peers.items()}
        promises = [
            Promise(
                peer_of.get(_trainer(post), ""),
                _steps(post),
                self._seed(post),
                self._records.get(_key(post)),
                states=self._states.get(_key(post), {}),
                unconfirmed=self._unconfirmed.get(_key(post), ()),
            )
            for post in posts
        ]
        return assign_periods(promises, period_steps(self.job.spec.audit_rate))

    async def _fetch_documents(self, posts: Sequence[Event], peers: Mapping[str, str]) -> None:
        """Read each trainer's documents up to a budget that grows with the certified log (decision 0075)."""
        by_trainer: dict[str, list[Event]] = {}
        for post in posts:
            by_trainer.setdefault(_trainer(post), []).append(post)
        earned = -1
        while earned < (earned := await asyncio.to_thread(self._log.document_bytes, self.job.spec.round_steps)):
            wanted: set[tuple[bytes, int]] = set()
            budget = SPARE_DOCUMENTS * _VIEWS_BYTES + earned
            await _complete(self._download_within(budget, own, wanted) for own in by_trainer.values())
            await self._read_documents([post for post in posts if _key(post) in wanted], peers)

    async def _download_within(self, budget: int, posts: Sequence[Event], wanted: set[tuple[bytes, int]]) -> None:
        """Download one trainer's unread documents until `budget` bytes are spent, and add their keys to `wanted`."""
        posted = 0
        for post in posts:
            file, posted = _document(post), posted + len(_steps(post))
            if _key(post) not in self._records and bytes(post.args["digest"]) not in self._spool.ignored:
                await self.downloads.fetch(file, wait=posted <= MAX_REPOSTS * self.job.spec.steps)
                wanted.add(_key(post))
            # A missing document counts at its limit, so that the order of arrival does not change which are read.
            budget -= self.downloads.sizes.get(file, file.limit)
            if budget <= 0:
                return

    async def _read_documents(self, posts: Sequence[Event], peers: Mapping[str, str]) -> None:
        for post in posts:
            file = _document(post)
            if (valid := self.downloads.finished.get(file)) is not None:
                records, faults = await asyncio.to_thread(self._add, post, file, peers) if valid else ({}, ())
                self._records[_key(post)] = records
                for fault in faults[:FAULTS_SHOWN]:
                    fields = {"job": self.job.job_id, "trainer": file.trainer, "cid": file.cid}
                    self._report("segment_refused", f"segment of {file.trainer}: {fault}", fields)

    def _add(self, post: Event, file: File, peers: Mapping[str, str]) -> tuple[dict[int, bytes], Sequence[str]]:
        """Add a stored document to the log. Return the records that its author contributed to, and its faults."""
        try:
            document = read_segment(self.downloads.read(file), bytes(post.args["digest"]))
        except InvalidJournalError as error:
            return {}, [str(error)]
        if peers.get(document.peer, "").lower() != file.trainer or document.job != str(self.job.job_id):
            return {}, ["it belongs to another trainer or job"]
        contents, count = self._log.add(document), vectors_per_file(self._spool.width)
        for digests, cids in ((contents.results, document.results), (contents.contributions, document.contributions)):
            for index, digest in enumerate(digests[: count * len(cids)]):
                source = File(file.trainer, cids[index // count], count * self._spool.width)
                self._sources.setdefault(digest, []).append(source)
        for claim in document.unconfirmed:
            self._sources.setdefault(claim.digest, []).append(File(file.trainer, claim.cid, self._spool.width))
        self._unconfirmed[_key(post)] = document.unconfirmed
        self._states[_key(post)] = {entry.step: entry.pre_digest[:32] for entry in document.entries}
        return {e.step: hashlib.sha256(e.record).digest() for e in document.entries if e.sent}, contents.faults

    def _needed(self) -> list[list[bytes]]:
        """Return the digests of all results, and of each trainer's drawn contributions."""
        steps = self._log.certified()
        needed = {"": [step.result for step in steps]}
        for (step, peer), shown in self._log.shown(steps, self._promises).items():
            if shown.needed(step, peer, self.job.spec.audit_rate):
                needed.setdefault(peer, []).append(steps[step].digests[peer])
        return list(needed.values())

    async def _fetch_vectors(self, digests: Iterable[bytes]) -> None:
        for digest in digests:
            for file in sorted(self._sources.get(digest, ()), key=lambda file: file.trainer in self._unreliable):
                if digest in self._spool or digest in self._spool.ignored:
                    break
                if await self.downloads.fetch(file) is not None and digest not in self._spool:
                    self._sources[digest].remove(file)
                    self._unreliable.add(file.trainer)
                    fields = {"job": self.job.job_id, "trainer": file.trainer, "cid": file.cid}
                    self._report("file_refused", f"a vector of {file.trainer} does not match its record", fields)


async def _complete(work: Iterable[Awaitable[object]]) -> None:
    """Run everything concurrently to completion, then raise the first error."""
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


def _document(post: Event) -> File:
    limit = min(MAX_SEGMENT, len(_steps(post)) * _ENTRY_BYTES + _VIEWS_BYTES)
    return File(_trainer(post), str(post.args["cid"]), limit, vectors=False)


def _key(post: Event) -> tuple[bytes, int]:
    return post.block_hash, post.log_index


def _trainer(post: Event) -> str:
    return str(post.args["trainer"]).lower()


def _steps(post: Event) -> range:
    return range(int(post.args["firstStep"]), int(post.args["lastStep"]) + 1)
