"""The evidence of one job: its segments, fetched, checked, kept and served, and what they amount to."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hydra_node.chain.events.logs import Event
from hydra_node.collective.protocol.ruling import RulingProvider, no_chain
from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job
from hydra_node.storage.errors import StorageError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.journal.journal import MAX_SEGMENT, InvalidJournalError, SegmentDocument, read_segment
from hydra_validator.audit.certified_log import CertifiedLog, Part, Promise
from hydra_validator.audit.findings import Findings, find
from hydra_validator.audit.replay import Auditor, Shown
from hydra_validator.audit.spool import Spool
from hydra_validator.audit.windows import Window
from hydra_validator.watch import Report

FETCH_SECONDS = 8.0  # without progress
FAULTS_SHOWN = 5
_ENTRY_BYTES = 64 * 1024  # of one step's record and certificate in a segment's document
_VIEWS_BYTES = 1024 * 1024  # of everything else in it
_MODEL_OVERHEAD = 1024 * 1024


@dataclass(frozen=True, slots=True)
class _Results:
    """A file of results that a segment names, its `parts` in order."""

    cid: str
    parts: tuple[Part, ...]
    trainer: str


@dataclass(frozen=True, slots=True)
class _Place:
    """Where a contribution is to be found: number `at` in a file of its sender's."""

    cid: str
    at: int
    trainer: str


class Evidence:
    """What trainers posted for `job`; `swarm` names its swarm in the records, `rule` says who took over it.

    `seed` gives what draws the contributions that are audited of a post. Vectors are kept in `spool`.
    """

    def __init__(
        self,
        job: Job,
        swarm: bytes,
        spool: Spool,
        ipfs: IpfsClient,
        report: Report,
        *,
        seed: Callable[[Event], bytes],
        rule: RulingProvider = no_chain,
    ) -> None:
        self.job = job
        self._ipfs = ipfs
        self._report = report
        self._spool = spool
        self._seed = seed
        self._certified_log = CertifiedLog(swarm, (), job.spec.steps, spool, rule)
        self._auditor: Auditor | None = None
        self._promises: tuple[Promise, ...] = ()
        # By post: the records of the steps to which its document says it contributed; None if the document is none.
        self._read: dict[tuple[bytes, int], Mapping[int, bytes] | None] = {}
        self._owed_results: dict[tuple[str, tuple[Part, ...]], _Results] = {}
        self._places: dict[bytes, list[_Place]] = {}  # by the contribution's digest
        self._files: dict[str, tuple[bytes, ...]] = {}  # the digests of what is in a file of results
        # What `prefetch` has seen: documents by post, and by a record's digest the seed that draws its sums.
        self._documents: dict[tuple[bytes, int], SegmentDocument] = {}
        self._sums: dict[bytes, bytes] = {}

    async def fetch(self, rounds: Sequence[Window], peers: Mapping[str, str]) -> int:
        """Take in the segments of these rounds, the first ones in order; how many things could not be had.

        `peers` are all who ever joined the job, with their wallets.
        """
        self._certified_log.trainers = peers
        posts = [post for window in rounds for post in window.posts]
        for post in posts:
            if _key(post) not in self._read:
                await self._take(post, peers)
        wallets = {wallet.lower(): peer for peer, wallet in peers.items()}
        # Drawn anew each time: a reorganised chain has other blocks.
        seeds = await asyncio.to_thread(lambda: [self._seed(post) for post in posts])
        self._promises = tuple(self._promise(post, wallets, seed) for post, seed in zip(posts, seeds, strict=True))
        missing = sum(_key(post) not in self._read for post in posts)
        await self._take_results()
        return missing + len(self._owed_results) + await self._take_drawn()

    async def prefetch(self, posts: Sequence[Event]) -> None:
        """Bring what an audit needs of fresh posts into the store: their trainers may be gone before the round closes.

        They come in chain order, each with a block after it.
        """
        # One at a time: each waits in a thread for this process's own node, which needs some, too.
        for post in posts:
            with contextlib.suppress(HydraError):  # `fetch` seeks it again, and says what is wrong
                await self._bring(post)

    async def _bring(self, post: Event) -> None:
        if _key(post) in self._read:
            return
        document = await self._document(post)
        if _key(post) not in self._read:
            self._documents[_key(post)] = document
        seed = await asyncio.to_thread(self._seed, post)
        for at, entry in enumerate(entry for entry in document.entries if entry.sent):
            sums = self._sums.setdefault(hashlib.sha256(entry.record).digest(), seed)
            if Shown((seed,), (sums,)).needed(entry.step, document.peer, self.job.spec.audit_rate):
                await self._contribution(_Place(document.contributions, at, document.peer))
        await self._vectors(document.results, len(document.entries))

    async def judge(self) -> Findings:
        """Replay everything at hand; in a thread."""
        return await asyncio.to_thread(self._judge)

    def _judge(self) -> Findings:
        if self._auditor is None:
            self._auditor = Auditor(self.job.task, self.job.samples, self._spool.get)
        return find(self._auditor, self._certified_log, self._promises)

    def _promise(self, post: Event, wallets: Mapping[str, str], seed: bytes) -> Promise:
        """What a post obliges its trainer to show: all of its steps, unless its document says that it has less."""
        steps = range(int(post.args["firstStep"]), int(post.args["lastStep"]) + 1)
        return Promise(wallets.get(str(post.args["trainer"]).lower(), ""), steps, seed, self._read.get(_key(post)))

    async def _take(self, post: Event, peers: Mapping[str, str]) -> None:
        """Take in one segment's document, if it is to be had (yet)."""
        trainer, first, last = str(post.args["trainer"]), int(post.args["firstStep"]), int(post.args["lastStep"])
        fields = {"job": self.job.job_id, "trainer": trainer, "first": first, "last": last}
        try:
            document = self._documents.pop(_key(post), None) or await self._document(post)
        except StorageError as error:
            self._report("segment_missing", f"steps {first} to {last} of {trainer}: {error}", fields)
            return
        except InvalidJournalError as error:
            self._report("segment_refused", f"steps {first} to {last} of {trainer}: {error}", fields)
            self._read[_key(post)] = None
            return
        if peers.get(document.peer, "").lower() != trainer.lower() or document.job != str(self.job.job_id):
            self._report("segment_refused", f"{trainer} posted a segment of {document.peer}", fields)
            self._read[_key(post)] = None
            return
        contents = await asyncio.to_thread(self._certified_log.add, document)
        for fault in contents.faults[:FAULTS_SHOWN]:
            self._report("entry_refused", fault, fields)
        results = _Results(document.results, contents.results, trainer)
        self._owed_results.setdefault((results.cid, results.parts), results)
        for at, part in enumerate(contents.contributions):
            if part.digest:
                self._places.setdefault(part.digest, []).append(_Place(document.contributions, at, trainer))
        if document.checkpoint:
            await self._keep_model(document.checkpoint)
        self._read[_key(post)] = {e.step: hashlib.sha256(e.record).digest() for e in document.entries if e.sent}

    async def _document(self, post: Event) -> SegmentDocument:
        """One segment's document, checked against its digest on chain. Raises StorageError, InvalidJournalError."""
        cid, steps = str(post.args["cid"]), int(post.args["lastStep"]) - int(post.args["firstStep"]) + 1
        data = await self._fetch(cid, min(MAX_SEGMENT, steps * _ENTRY_BYTES + _VIEWS_BYTES))
        document = await asyncio.to_thread(read_segment, data, bytes(post.args["digest"]))
        await self._keep(cid)
        return document

    async def _take_results(self) -> None:
        """Fetch results until those of all steps are known: a file that nobody needs any more is not fetched."""
        for key, file in list(self._owed_results.items()):
            if self._certified_log.lacks(file.parts) and not await self._took_results(file):
                continue
            del self._owed_results[key]
        # What was not to be had may have come with another trainer's.
        self._owed_results = {key: f for key, f in self._owed_results.items() if self._certified_log.lacks(f.parts)}

    async def _took_results(self, file: _Results) -> bool:
        """Take in one file, and keep it if it is of use; False when it is not to be had (yet)."""
        fields = {"job": self.job.job_id, "trainer": file.trainer, "cid": file.cid}
        try:
            digests = await self._vectors(file.cid, len(file.parts))
        except TooLargeError as error:
            self._report("file_refused", f"results of {file.trainer}: {error}", fields)
            return True
        except StorageError as error:
            self._report("file_missing", f"results of {file.trainer}: {error}", fields)
            return False
        if wrong := self._certified_log.add_results(file.parts, digests):
            text = f"results of {file.trainer} in {len(wrong)} steps are not those in the records"
            self._report("file_refused", text, {**fields, "steps": list(wrong[:FAULTS_SHOWN])})
        if len(wrong) < len(file.parts):
            await self._keep(file.cid)
        return True

    async def _take_drawn(self) -> int:
        """Fetch the contributions that are drawn, and no others; how many are not to be had (yet)."""
        away: set[str] = set()
        digests = await asyncio.to_thread(self._lacking)
        return [await self._took_contribution(digest, away) for digest in digests].count(False)

    def _lacking(self) -> list[bytes]:
        """The digests of drawn contributions that are not here."""
        steps, rate = self._certified_log.chain(), self.job.spec.audit_rate
        shown = self._certified_log.shown(steps, self._promises)
        return [
            steps[step].digests[peer]
            for (step, peer), each in shown.items()
            if each.named and not each.here and each.needed(step, peer, rate)
        ]

    async def _took_contribution(self, digest: bytes, away: set[str]) -> bool:
        """Take in one contribution; False when it is not to be had (yet). `away` are files that nobody gave."""
        places = self._places.get(digest, [])
        for place in list(places):
            fields = {"job": self.job.job_id, "trainer": place.trainer, "cid": place.cid}
            if place.cid in away:
                continue
            try:
                await self._contribution(place)
            except StorageError as error:
                self._report("file_missing", f"contributions of {place.trainer}: {error}", fields)
                away.add(place.cid)
                continue
            if digest in self._spool:
                return True
            places.remove(place)
            self._report("file_refused", f"a contribution of {place.trainer} is not the one in the record", fields)
        return not places

    async def _vectors(self, cid: str, steps: int) -> tuple[bytes, ...]:
        """Take in a file of results of so many steps, once; the digests of its vectors. Raises StorageError."""
        if cid not in self._files:
            data = await self._fetch(cid, steps * self._spool.width)
            self._files[cid] = await asyncio.to_thread(self._spool.add, data)
        return self._files[cid]

    async def _contribution(self, place: _Place) -> None:
        """Take in what is at a place, from now on kept and served. Raises StorageError."""
        part = range(place.at * self._spool.width, (place.at + 1) * self._spool.width)
        self._spool.add(
            await asyncio.to_thread(self._ipfs.pin_range, Cid.parse(place.cid), part, timeout=FETCH_SECONDS)
        )

    async def _fetch(self, cid: str, limit: int) -> bytes:
        """Content of at most `limit` bytes. Raises StorageError."""
        return await asyncio.to_thread(self._ipfs.cat, Cid.parse(cid), limit, timeout=FETCH_SECONDS)

    async def _keep(self, cid: str) -> None:
        """Keep and serve content: whoever disputes the settlement needs it, and the trainer may be gone by then."""
        await asyncio.to_thread(self._ipfs.pin, Cid.parse(cid))

    async def _keep_model(self, checkpoint: str) -> None:
        """Keep and serve the trained model, which outlives its trainers."""
        try:
            await self._fetch(checkpoint, 4 * parameter_count(self.job.spec) + _MODEL_OVERHEAD)
            await self._keep(checkpoint)
        except StorageError as error:
            self._report("model_missing", f"job {self.job.job_id}: {error}", {"cid": checkpoint})


def _key(post: Event) -> tuple[bytes, int]:
    return post.block_hash, post.log_index
