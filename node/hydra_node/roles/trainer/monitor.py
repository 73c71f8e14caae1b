"""A trainer's cached view of its job on chain."""

import asyncio
from collections.abc import Callable

from hydra_node.chain.bindings.events import ResultProposed, RoundFailed, RoundSettled
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.base import Event
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.protocol.jobs.admission import Enrollment, committee_peers, enrollment_of
from hydra_node.protocol.jobs.head import Head, head_of
from hydra_node.protocol.jobs.registration import seconds_left
from hydra_node.roles.trainer.reporting import Reporter
from hydra_node.roles.trainer.rpc_retry import POLL_SECONDS, retry_rpc


class JobMonitor:
    """Polls the chain for all of a trainer's tasks. During an RPC outage, it keeps the last state.

    Attributes:
        head: The committee's moves.
        enrollment: Everyone who joined.
        active: The wallets of the trainers that may work, by peer.
        admitted: The peers among them that the current attempt takes in.
        validators: The peers of the committee.
        proposed: The `ResultProposed` event of a result that is not final yet.
        closed: Whether training must stop, because the job has ended, was canceled or is about to reach its deadline.
    """

    def __init__(self, client: ChainClient, job_id: int, report: Reporter) -> None:
        self.client, self.job_id, self.report = client, job_id, report
        self.head = Head()
        self.enrollment = Enrollment()
        self.active: dict[str, str] = {}
        self.admitted: frozenset[str] = frozenset()
        self.validators: frozenset[str] = frozenset()
        self.proposed: ResultProposed | None = None
        self.closed = False
        self._polled = asyncio.Condition()

    async def run(self) -> None:
        """Poll until canceled."""
        while True:
            await retry_rpc(self._poll, self.report)
            async with self._polled:
                self._polled.notify_all()
            await asyncio.sleep(POLL_SECONDS)

    async def wait(self) -> None:
        """Wait for the next poll."""
        async with self._polled:
            await self._polled.wait()

    async def until(self, condition: Callable[[], object]) -> None:
        """Return as soon as `condition` holds, which may be now."""
        async with self._polled:
            await self._polled.wait_for(condition)

    async def _poll(self) -> None:
        client, job_id, history = self.client, self.job_id, self.client.history
        now = await asyncio.to_thread(chain_time, client.rpc)
        await asyncio.to_thread(history.refresh)
        self.head = head_of(history, job_id)
        self.enrollment = enrollment_of(client, job_id)
        self.active = self.enrollment.active()
        self.admitted = frozenset(peer for peer, wallet in self.active.items() if self.head.is_open_to(wallet))
        self.validators = frozenset(committee_peers(client, job_id).values())
        kinds = (ResultProposed, RoundSettled, RoundFailed)
        results = [event for kind in kinds for event in history.find(kind, job_id=job_id)]
        latest = max(results, key=Event.position, default=None)
        self.proposed = latest if isinstance(latest, ResultProposed) else None
        self.closed = not seconds_left(job_state(history, job_id), now)
