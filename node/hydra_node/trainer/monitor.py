"""Keeps a trainer informed of its job's state on the chain, also through outages of the RPC endpoint."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec import structs

from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.events import Event, Listener
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.registration import JoinedTrainers, committee_peers, enrollment_of, seconds_left
from hydra_node.session.recovery import Recovery

TICK_SECONDS = 1.0  # between looks at what no poll reports, such as the battery
RETRY_SECONDS = 20.0  # after a job or its result has failed to load
CHAIN_OUTAGES = (RpcUnavailableError, RpcError)


class JobMonitor:
    """Polls the chain for the state of a trainer's job, on behalf of all its tasks. An outage leaves the last state.

    A *seat* is a place for a trainer in the job, and a *launch* is one run of the job's swarm between restarts.

    Attributes:
        recovery: Waits out the failures that can pass, such as a full disk at `folder`.
        head: The certified head: the validators' certificates and restarts so far.
        enrollment: Every trainer that has joined.
        active: The wallets of the trainers that have a seat, by peer ID.
        waiting: The wallets of the trainers that wait for a seat, by peer ID.
        admitted: The active peers that may take part in the current launch.
        validators: The peer IDs of the job's validators.
        is_closed: Whether training must stop, because the job has ended, was canceled or nears its deadline.
    """

    def __init__(self, client: ChainClient, job_id: int, report: Listener, folder: Path) -> None:
        self.recovery = Recovery(folder, self.report)
        self.client = client
        self.job_id = job_id
        self.head = CertifiedHead()
        self.enrollment = JoinedTrainers()
        self.active: dict[str, str] = {}
        self.waiting: dict[str, str] = {}
        self.admitted: frozenset[str] = frozenset()
        self.validators: frozenset[str] = frozenset()
        self.is_closed = False
        self._report = report
        self._polled = asyncio.Event()

    def report(self, event: Event) -> None:
        """Pass an event on to the user, marked with this job's ID."""
        self._report(structs.replace(event, job=self.job_id))

    async def run(self) -> None:
        """Poll the chain and update this monitor's view of the job after each poll, until canceled."""
        updates = self.client.poller.subscribe()
        while True:
            await self.retry(lambda: updates.next(Urgency.WORKING))
            self._read_history()
            # Setting and clearing the event wakes only the tasks that are waiting now, so each waits for a fresh poll.
            self._polled.set()
            self._polled.clear()

    async def next_poll(self) -> None:
        """Wait until the monitor has next read the job's state from the chain."""
        await self._polled.wait()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` is true. It is checked after each poll of the chain, and at least every two seconds.

        An outage of the chain thus delays no condition that concerns the clock or the battery.
        """
        while not condition():
            await race(self.next_poll(), asyncio.sleep(2 * TICK_SECONDS))

    async def until_ended(self) -> None:
        """Wait until the job has ended on the chain. If no validator sends the transactions that are due, send them."""
        await self.retry(lambda: lifecycle.wait_for(self.client, self.job_id, lambda job: job.ended_at, "its end"))

    async def retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Await `call`, and repeat it after failures that can pass, such as an unreachable chain or a full disk."""
        return await self.recovery.run(call)

    def _read_history(self) -> None:
        history = self.client.history
        now = history.now
        self.head = certified_head_of(history, self.job_id)
        self.enrollment = enrollment_of(self.client, self.job_id)
        self.active = self.enrollment.active()
        self.waiting = self.enrollment.waiting()
        self.admitted = frozenset(peer for peer, wallet in self.active.items() if self.head.is_open_to(wallet))
        self.validators = frozenset(committee_peers(self.client, self.job_id).values())
        self.is_closed = not seconds_left(lifecycle.job_state(history, self.job_id), now)
