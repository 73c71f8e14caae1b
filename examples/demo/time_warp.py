"""Fast-forwarding of chain time, so that campaign windows can be long enough for slow machines without idle waits."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from examples.demo.waiting import ChainTimeNotReachedError, wait_until
from hydra_node.chain.bindings.events import (
    BallotCommitted,
    BallotRevealed,
    CampaignOpened,
    Revealed,
    VoteOpened,
    VoteRescheduled,
)
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.poller import FASTEST_SECONDS
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.rpc.errors import RpcError

CONFIRM_SECONDS = 30.0


class TimeWarp:
    """Advances a local chain's clock to the end of a window once all expected actions have happened.

    Args:
        client: Reads the chain.
        contributors: The expected number of revealed submissions.
        have_all_revealed: Tells, for a job's number, whether every validator has tried to reveal its ballot. A vote
            ends early by itself only if all of them have succeeded.
    """

    def __init__(
        self, client: ChainClient, contributors: int, have_all_revealed: Callable[[int], bool] = lambda _: False
    ) -> None:
        self._have_all_revealed = have_all_revealed
        self._client = client
        self._contributors = contributors

    async def run(self) -> None:
        """Run until canceled, or until the chain rejects `evm_increaseTime`, as an external chain may."""
        while True:
            rpc = self._client.rpc
            await asyncio.to_thread(self._client.history.refresh)
            deadlines = list(self.skippable_deadlines())
            now = await asyncio.to_thread(chain_time, rpc) if deadlines else 0
            running = [end for end in deadlines if end > now]
            if running:
                try:
                    await asyncio.to_thread(rpc.request, "evm_increaseTime", min(running) - now)
                except RpcError:
                    return
                # Wait for a block with the new time: advancing twice would skip the next window.
                # A timeout means that a reorg undid the advance.
                with contextlib.suppress(ChainTimeNotReachedError):
                    await wait_until(rpc, min(running), CONFIRM_SECONDS)
            await asyncio.sleep(FASTEST_SECONDS)

    def skippable_deadlines(self) -> Iterator[int]:
        """Yield the end times of windows in which all expected actions have happened."""
        history = self._client.history
        for opened in history.find(CampaignOpened):
            number = opened.job_id
            job = job_state(history, number)
            if job.has_work and len(history.find(Revealed, job_id=number)) == self._contributors:
                yield job.work_end
        for vote in history.find(VoteOpened):
            if self._has_ended(vote):
                yield from (each.reveal_end for each in history.find(VoteRescheduled, vote_id=vote.vote_id)[-1:])

    def _has_ended(self, vote: VoteOpened) -> bool:
        """Return whether nobody else will reveal, and the history shows the deadline that their quorum has set."""
        history = self._client.history
        distinct = {each.commitment for each in history.find(BallotCommitted, vote_id=vote.vote_id)}
        revealed = history.find(BallotRevealed, vote_id=vote.vote_id)
        return 0 < len(revealed) == len(distinct) and self._have_all_revealed(vote.job_id)
