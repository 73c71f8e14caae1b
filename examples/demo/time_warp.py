"""Fast-forwarding of chain time, so that campaign windows can be long enough for slow machines without idle waits."""

import asyncio
import contextlib
from collections.abc import Iterator

from hydra_node.chain.bindings.events import CampaignOpened, Revealed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.poller import FASTEST_SECONDS
from hydra_node.chain.rpc.clock import ChainTimeNotReachedError, chain_time, wait_until
from hydra_node.chain.rpc.errors import RpcError

CONFIRM_SECONDS = 30.0


class TimeWarp:
    """Advances a local chain's clock to the end of a window once all expected actions have happened.

    `contributors` is the expected number of revealed submissions. Votes end early by themselves.
    """

    def __init__(self, client: ChainClient, contributors: int) -> None:
        self._client = client
        self._contributors = contributors

    async def run(self) -> None:
        """Run until canceled, or until the chain rejects `evm_increaseTime`, as an external chain may."""
        while True:
            rpc = self._client.rpc
            await asyncio.to_thread(self._client.history.refresh)
            now = await asyncio.to_thread(chain_time, rpc)
            running = [end for end in self.skippable_deadlines() if end > now]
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
