"""Posting the journal: each round's segment into the store, its digest onto the chain, beside the training."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.journal.journal import Journal, Posted

Reporter = Callable[[str, str, dict[str, Any]], None]

_FIRST_PAUSE = 0.5
_LONGEST_PAUSE = 15.0
ALONE_SECONDS = 20.0
"""How long a trainer that comes back looks for the others before it takes them for gone."""
_FINAL_REVERTS = frozenset({"NotTrainer", "NotRunning"})


class PostRefusedError(HydraError):
    """The chain takes no more records of this trainer in this job."""


class Account(NamedTuple):
    """In whose name segments are posted: the job and the peer that wrote the journal. `steps` are the job's."""

    job_id: int
    peer: str
    steps: int
    round_steps: int


class SegmentPoster:
    """Posts what the journal holds and the chain does not. Leftovers of an earlier process are posted first.

    Training never waits for it: `wake` says that there may be something new. A store or a chain that does not answer
    is tried again, with growing pauses.
    """

    def __init__(
        self, ipfs: IpfsClient, client: ChainClient, journal: Journal, account: Account, report: Reporter
    ) -> None:
        self._ipfs = ipfs
        self._client = client
        self._journal = journal
        self._account = account
        self._report = report
        self._news = asyncio.Event()
        self._over = asyncio.Event()

    def wake(self) -> None:
        """A step was added to the journal."""
        self._news.set()
        if self.ended:
            self._over.set()

    def end(self) -> None:
        """The training is over, also if the others took its last steps while this trainer was away."""
        self._over.set()
        self._news.set()

    async def over(self) -> None:
        """Returns when the training is over, posted or not."""
        await self._over.wait()

    @property
    def ended(self) -> bool:
        """Whether the journal holds the job's last step."""
        return self._journal.last + 1 == self._account.steps

    async def run(self, left_behind: Callable[[], bool]) -> None:
        """Posts each round once it is whole, but the last one; returns when the training is over.

        The last one is for `finish`, which names the model in it. Who is `left_behind` by the others will not make the
        round whole that it had begun, and posts what it has of it. Raises PostRefusedError when the chain takes no more.
        """
        await self._post_rounds()
        over = False
        while not over:
            try:
                async with asyncio.timeout(ALONE_SECONDS):
                    await self._news.wait()
            except TimeoutError:
                await self._post_rounds(begun=left_behind())
                continue
            self._news.clear()
            over = self._over.is_set()
            await self._post_rounds()

    async def _post_rounds(self, *, begun: bool = False) -> None:
        """Posts whole rounds, and with `begun` also the newest one as far as it has come."""
        for first, last in self._journal.unposted(self._account.round_steps, ended=begun):
            if last + 1 < self._account.steps:
                await self._post_patiently(first, last)

    async def finish(self, checkpoint: str) -> None:
        """Posts the rest at the end of the training, `checkpoint` (a CID) in the last segment.

        However long the chain is away: what is not posted is not paid. Raises PostRefusedError, also once the job has ended.
        """
        left = self._journal.unposted(self._account.round_steps, ended=True)
        for first, last in left:
            await self._post_patiently(first, last, checkpoint if (first, last) == left[-1] else "")

    async def _post_patiently(self, first: int, last: int, checkpoint: str = "") -> None:
        pause = _FIRST_PAUSE
        while True:
            try:
                return await _whole(asyncio.to_thread(self._post, first, last, checkpoint))
            except PostRefusedError:
                raise
            except HydraError as error:
                self._report("post_delayed", f"steps {first} to {last} not posted yet: {error}", {"first": first})
            await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)

    def _post(self, first: int, last: int, checkpoint: str) -> None:
        job_id = self._account.job_id
        # Its files first: whoever sees the post on chain shall find all of it.
        sent = any(self._journal.contributions(first, last))
        segment = self._journal.segment(
            first,
            last,
            job=str(job_id),
            peer=self._account.peer,
            results=str(self._ipfs.add(self._journal.results(first, last))),
            contributions=str(self._ipfs.add(self._journal.contributions(first, last))) if sent else "",
            checkpoint=checkpoint,
        )
        cid = str(self._ipfs.add(segment.document))
        try:
            key = f"record-{job_id}-{first}-{segment.digest.hex()}"
            self._client.training.post_record(job_id, first, last, segment.digest, cid, key=key)
        except RevertedError as error:
            if error.error_name in _FINAL_REVERTS:
                raise PostRefusedError(f"the chain takes no record of steps {first} to {last}: {error.what}") from error
            # A crash between the transaction and the note of it: the chain has it.
            if error.error_name != "DuplicateRecord":
                raise
        self._journal.mark_posted(Posted(first, last, segment.digest, cid))
        facts = {"first": first, "last": last, "cid": cid, "digest": segment.digest.hex()}
        self._report("record_posted", f"steps {first} to {last} posted", facts)


async def _whole(work: Coroutine[Any, Any, None]) -> None:
    """Awaits work in a thread; when cancelled, only once it has ended: nobody writes to a journal that was closed."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
