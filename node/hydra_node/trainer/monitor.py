"""A trainer's cached view of its job on chain."""

import asyncio
from collections.abc import Callable, Collection

from hydra_node.chain.bindings.events import RecordPosted, ResultProposed, RoundFailed, RoundSettled
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.base import JobEvent
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.jobs.admission import Roster, roster
from hydra_node.jobs.attestations import Attestations
from hydra_node.jobs.registration import seconds_left
from hydra_node.jobs.rulings import ArbiterState, arbiter_state
from hydra_node.p2p.identity import PeerId
from hydra_node.trainer.posting import Reporter
from hydra_node.trainer.rpc_retry import POLL_SECONDS, retry_rpc


class JobMonitor:
    """Polls the chain for all of a trainer's tasks. During an RPC outage, it keeps the last state.

    Attributes:
        roster: Everyone who joined.
        ejected: The wallets that the latest settlement excludes; set by the caller.
        confirmed: How many of this trainer's posts the latest settlement confirms; set by the caller.
        posts: The job's `RecordPosted` events.
        unattested: This trainer's posts since the latest one that validators attested or confirmed.
        active: The wallets of the trainers that may work, by peer.
        arbiter: The views and takeovers on chain.
        proposed: The `ResultProposed` event of a result that is not final yet.
        closed: Whether training must stop, because the job has ended, was canceled or is about to reach its deadline.
        now: Chain time of the latest poll.
        read_at: Event loop time at which that poll began.
    """

    def __init__(self, client: ChainClient, job_id: int, report: Reporter) -> None:
        self.client, self.job_id, self.report = client, job_id, report
        self.roster = Roster({}, {})
        self.ejected: Collection[str] = ()
        self.confirmed = 0
        self.posts: list[RecordPosted] = []
        self.unattested: list[RecordPosted] = []
        self.active: dict[PeerId, str] = {}
        self.arbiter = ArbiterState()
        self.proposed: ResultProposed | None = None
        self.closed = False
        self.now, self.read_at = 0, 0.0
        self._attestations, self._tallied = Attestations(()), list[JobEvent]()
        self._polled = asyncio.Condition()

    async def run(self) -> None:
        """Poll until canceled."""
        while True:
            await retry_rpc(self._poll, self.report)
            async with self._polled:
                self._polled.notify_all()
            await asyncio.sleep(POLL_SECONDS)

    async def wait(self, condition: Callable[[], object] = lambda: True) -> None:
        """Wait for the next poll after which `condition` holds."""
        async with self._polled:
            await self._polled.wait()
            await self._polled.wait_for(condition)

    async def _poll(self) -> None:
        client, job_id, started = self.client, self.job_id, asyncio.get_running_loop().time()
        now = await asyncio.to_thread(chain_time, client.rpc)
        await asyncio.to_thread(client.history.refresh)
        events, deployment = client.history.all(), client.deployment
        own = [event for event in events if isinstance(event, JobEvent) and event.job_id == job_id]
        if own[-1:] != self._tallied:
            self._attestations, self._tallied = await asyncio.to_thread(Attestations, own), own[-1:]
        self.roster = roster(events, job_id, deployment.chain_id, deployment.address("TrainingRegistry"))
        self.active = self.roster.active(self.ejected)
        self.arbiter = arbiter_state(events, job_id)
        self.posts = self._attestations.posts
        self.unattested = self._attestations.unattested(client.address, self.confirmed)
        results = [event for event in own if isinstance(event, ResultProposed | RoundSettled | RoundFailed)]
        self.proposed = results[-1] if results and isinstance(results[-1], ResultProposed) else None
        self.closed = not seconds_left(job_state(client.history, job_id), now)
        self.now, self.read_at = now, started
