"""Fast-forwarding of chain time, so that campaign windows can be long enough for slow machines without idle waits."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import project_events
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import ChainTimeNotReachedError, chain_time, wait_until
from hydra_node.chain.rpc.errors import RpcError

CONFIRM_SECONDS = 30.0


class TimeWarp:
    """Advances a local chain's clock to the end of a window once all expected actions have happened.

    `contributors` is the expected number of submission commits and reveals, `validators` that of score reveals.
    """

    def __init__(self, client: ChainClient, contributors: int, validators: int) -> None:
        self._client = client
        self._contributors = contributors
        self._validators = validators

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
            await asyncio.sleep(1)

    def skippable_deadlines(self) -> Iterator[int]:
        """Yield the end times of windows in which all expected actions have happened."""
        projected = project_events(self._client.history.all())
        for number, campaign in projected.campaigns.items():
            states = [each.state for each in projected.submissions.values() if each.job_id == number]
            if len(states) == self._contributors:
                yield campaign.commit_end
                if all(state is SubmissionState.REVEALED for state in states):
                    yield campaign.reveal_end
        for number, scoring in projected.rounds.items():
            if len(self._client.history.find("Revealed", "QualityRounds", roundId=number)) == self._validators:
                yield scoring.reveal_end
