"""No machine is too slow for a campaign's windows, and nobody waits for their ends: the chain's clock is turned on."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import books
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.client import RpcError
from hydra_node.chain.rpc.clock import ChainTimeNotReachedError, chain_time, wait_until

TURN_SECONDS = 30.0


class TimeWarp:
    """Turns the clock of a local chain on to the end of a window as soon as nothing more happens in it.

    That is so when as many `contributors` have committed, or revealed, and as many `validators` have revealed.
    """

    def __init__(self, client: ChainClient, contributors: int, validators: int) -> None:
        self._client = client
        self._contributors = contributors
        self._validators = validators

    async def run(self) -> None:
        """Until cancelled, or until the chain refuses: on somebody else's, windows take the time they have."""
        while True:
            rpc = self._client.rpc
            await asyncio.to_thread(self._client.history.refresh)
            now = await asyncio.to_thread(chain_time, rpc)
            running = [end for end in self.unneeded() if end > now]
            if running:
                try:
                    await asyncio.to_thread(rpc.request, "evm_increaseTime", min(running) - now)
                except RpcError:
                    return
                # Only the next block shows it: turned on twice, the clock would pass over the next window.
                # Where no block shows it, one that was replaced took it along.
                with contextlib.suppress(ChainTimeNotReachedError):
                    await wait_until(rpc, min(running), TURN_SECONDS)
            await asyncio.sleep(1)

    def unneeded(self) -> Iterator[int]:
        """When the windows end in which everything has happened."""
        held = books(self._client.history.all())
        for number, campaign in held.campaigns.items():
            states = [each.state for each in held.submissions.values() if each.job_id == number]
            if len(states) == self._contributors:
                yield campaign.commit_end
                if all(state is SubmissionState.REVEALED for state in states):
                    yield campaign.reveal_end
        for number, scoring in held.rounds.items():
            if len(self._client.history.find("Revealed", "QualityRounds", roundId=number)) == self._validators:
                yield scoring.reveal_end
