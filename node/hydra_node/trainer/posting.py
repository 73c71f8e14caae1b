"""Background publication of the journal: each round's segment goes to the block store and its digest on chain."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import RecordPosted
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.packing import VectorFormat
from hydra_node.collective.tensor.vectors import vector_digest
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.settlements import SettlementDocument
from hydra_node.storage.blockstore import tags
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import TrainingSpec, vector_format
from hydra_node.training.journal.journal import MAX_UNCONFIRMED, Journal, Posted, UnconfirmedClaim
from hydra_node.training.journal.payroll import read_payroll
from hydra_node.training.journal.unconfirmed import SavedContribution

Reporter = Callable[[str, str, dict[str, Any]], None]

_INITIAL_BACKOFF = 0.5
_MAX_BACKOFF = 15.0
IDLE_SECONDS = 20.0  # without a new step, before checking whether the swarm has left this trainer behind
_FINAL_REVERTS = frozenset({"NotTrainer", "NotRunning"})


class PostRefusedError(HydraError):
    """The contract no longer accepts records from this trainer for this job."""


class JournalInfo(NamedTuple):
    """A journal's job and peer, the job's total and per-round steps, its vector format and a gateway's ledger."""

    job_id: int
    peer: str
    steps: int
    segment_steps: int
    vectors: VectorFormat
    ledger: Path | None = None

    @classmethod
    def of(cls, job_id: int, peer: str, spec: TrainingSpec, ledger: Path | None = None) -> Self:
        return cls(job_id, peer, spec.steps, spec.segment_steps, vector_format(spec), ledger)


class SegmentPoster:
    """Posts journal segments that are not yet on chain, starting with those left by a previous process.

    It never blocks training. Storage and RPC failures are retried with exponential backoff.
    """

    def __init__(
        self, ipfs: IpfsClient, client: ChainClient, journal: Journal, info: JournalInfo, report: Reporter
    ) -> None:
        self._ipfs = ipfs
        self._client = client
        self._journal = journal
        self._info = info
        self._report = report
        self._wakeup = asyncio.Event()
        self._trained = asyncio.Event()
        self._due = -1  # the last step of an incomplete round to post

    def wake(self) -> None:
        """Signal that a step was appended to the journal."""
        self._wakeup.set()
        if self.ended:
            self._trained.set()

    def flush(self, last: int) -> bool:
        """Post the steps up to `last` without waiting for the end of their round; return whether there are any."""
        rounds = self._journal.unposted(self._info.segment_steps, ended=True)
        if early := bool(rounds) and rounds[-1][0] <= last and (rounds[-1][1] + 1) % self._info.segment_steps > 0:
            self._due = min(last, rounds[-1][1])
            self._wakeup.set()
        return early

    def end(self) -> None:
        """Signal that training is complete, even if this trainer missed the last steps."""
        self._trained.set()
        self._wakeup.set()

    async def wait_trained(self) -> None:
        await self._trained.wait()

    @property
    def ended(self) -> bool:
        """Whether the journal holds the job's last step."""
        return self._journal.last + 1 == self._info.steps

    async def run(self, left_behind: Callable[[], bool]) -> None:
        """Post each completed round until training ends; `finish` posts the last one with the model's CID.

        A trainer that is `left_behind` cannot complete its round, so it posts the partial one. Raises PostRefusedError.
        """
        await self._post_rounds()
        trained = False
        while not trained:
            try:
                async with asyncio.timeout(IDLE_SECONDS):
                    await self._wakeup.wait()
            except TimeoutError:
                await self._post_rounds(partial=left_behind())
                continue
            self._wakeup.clear()
            trained = self._trained.is_set()
            await self._post_rounds()

    async def _post_rounds(self, *, partial: bool = False) -> None:
        """Post the completed rounds and what is due of the round in progress: with `partial`, all of it."""
        due, self._due, size = self._info.steps if partial else self._due, -1, self._info.segment_steps
        complete = self._journal.unposted(size)
        rest = [(first, min(last, due)) for first, last in self._journal.unposted(size, ended=True)[len(complete) :]]
        for first, last in (*complete, *rest):
            if first <= last < self._info.steps - 1:
                await self._post_with_retry(first, last)
        if partial:
            await self._post_unconfirmed()

    async def finish(self, checkpoint: str) -> None:
        """Post the remaining segments, with the CID `checkpoint` in the last one.

        Retries indefinitely, because unposted work is not paid. Raises PostRefusedError, e.g. after the job has ended.
        """
        remaining = self._journal.unposted(self._info.segment_steps, ended=True)
        for first, last in remaining:
            await self._post_with_retry(first, last, checkpoint if (first, last) == remaining[-1] else "")
        await self._post_unconfirmed(checkpoint)

    async def _post_unconfirmed(self, checkpoint: str = "") -> None:
        """Claim the unconfirmed contributions that no segment has carried."""
        while saved := self._journal.unconfirmed.up_to(self._info.steps):
            # A post needs a range, and peers take its last step as committed, which these steps may not be.
            await self._post_with_retry(0, 0, checkpoint, saved[-1].step)

    async def _post_with_retry(self, first: int, last: int, checkpoint: str = "", claim_up_to: int = 0) -> None:
        backoff = _INITIAL_BACKOFF
        while True:
            try:
                return await _run_to_completion(asyncio.to_thread(self._post, first, last, checkpoint, claim_up_to))
            except PostRefusedError:
                raise
            except (HydraError, OSError, MemoryError) as error:
                self._report("post_delayed", f"steps {first} to {last} not posted yet: {error}", {"first": first})
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, _MAX_BACKOFF)

    def _store(self, first: int, last: int, kind: Literal["result", "contribution"]) -> tuple[str, ...]:
        """Store a segment's vector files, unpinned, and return their CIDs."""
        cids = []
        for file in self._journal.files(first, last, kind):
            cids.append(str(self._ipfs.add(file, pin=False)))
            del file  # before the next one is read
        return tuple(cids)

    def _store_unconfirmed(self, saved: SavedContribution) -> UnconfirmedClaim:
        data = saved.path.read_bytes()
        cid = self._ipfs.add([memoryview(data)], pin=False)
        try:
            digest = vector_digest(self._info.vectors.unpack(data))
        except MalformedMessageError:  # damaged by a power failure, so the claim must match no record
            digest = b""
        return UnconfirmedClaim(saved.step, saved.pre_digest, digest, str(cid))

    def _post(self, first: int, last: int, checkpoint: str, claim_up_to: int) -> None:
        unconfirmed = self._journal.unconfirmed.up_to(max(last, claim_up_to))[:MAX_UNCONFIRMED]
        job_id, revision = self._info.job_id, self._journal.revision(first, last)
        # Store the files first, so that they are available as soon as the record appears on chain.
        results, contributions = self._store(first, last, "result"), self._store(first, last, "contribution")
        claims = tuple(map(self._store_unconfirmed, unconfirmed))
        segment = self._journal.segment(
            first,
            last,
            job=str(job_id),
            peer=self._info.peer,
            results=results,
            contributions=contributions,
            checkpoint=checkpoint,
            unconfirmed=claims,
            payroll=read_payroll(self._info.ledger) if self._info.ledger else None,
        )
        cid = str(self._ipfs.add(segment.document))
        for file in (*results, *contributions, *(claim.cid for claim in claims)):
            self._ipfs.put_node(tags.node(f"journal/{job_id}/{cid}/{file}", Cid.parse(file)))
        try:
            key = f"record-{job_id}-{first}-{segment.digest.hex()}"
            self._client.training.post_record(job_id, first, last, segment.digest, cid, key=key)
        except RevertedError as error:
            if error.error_name in _FINAL_REVERTS:
                raise PostRefusedError(f"the record of steps {first} to {last} was rejected: {error.what}") from error
            # A duplicate means that a previous process crashed between the transaction and `mark_posted`.
            if error.error_name != "DuplicateRecord":
                raise
        self._journal.mark_posted(Posted(first, last, segment.digest, cid), revision)
        for saved in unconfirmed:
            saved.path.unlink(missing_ok=True)
        fields = {"first": first, "last": last, "cid": cid, "digest": segment.digest.hex()}
        what = f"unconfirmed work up to step {claim_up_to}" if claim_up_to else f"steps {first} to {last}"
        self._report("record_posted", f"{what} posted", fields)


def discard_evidence(store: BlockStore, job_id: int) -> int:
    """Delete all posted vectors of a job that has ended, and return the bytes freed."""
    return tags.discard(store, lambda name: name.startswith(f"journal/{job_id}/"))


def discard_settled(host: Host, client: ChainClient, job_id: int, document: SettlementDocument) -> int:
    """Delete the posted vectors that no round after a final `document` needs; return the bytes freed. Blocking."""
    posts = client.history.find(RecordPosted, job_id=job_id, trainer=client.address)
    done = {f"journal/{job_id}/{post.cid}" for post in posts[: document.statement(client.address).posts]}
    retained = document.retained(host.ipfs)

    def obsolete(name: str) -> bool:
        segment, _, file = name.rpartition("/")
        return segment in done and file not in retained

    return tags.discard(host.store, obsolete)


async def _run_to_completion(work: Coroutine[Any, Any, None]) -> None:
    """Await `work`, deferring cancellation until it ends so that its thread never writes to a closed journal."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
