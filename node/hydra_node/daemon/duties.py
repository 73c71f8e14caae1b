"""A node's *duties*: what it does in the background for the jobs that its wallet takes part in.

For a contributor, it reveals committed data in time, and later recovers the bond and claims the pay. For a trainer, it
claims pay and frees the stake and the disk. For a sponsor, it follows the job and fetches the model or the dataset.
Duties are derived from the chain and are safe to repeat, so a crash loses none.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

from hydra_node.campaigns.contributing.submit import reveal_due_submissions
from hydra_node.campaigns.follow import keep_data, keep_review_current
from hydra_node.campaigns.snapshots import CampaignFailedError
from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.bindings.events import TrainerJoined, TrainerLeft
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.enums import Kind
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.tx.outbox import TxState
from hydra_node.daemon.duty_list import Duty, DutyList, DutyRole
from hydra_node.errors import HydraError
from hydra_node.p2p.host import Host
from hydra_node.protocol.claims import claim_job, final_result, settle_bonds
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.job_files import NoModelError, pin_model
from hydra_node.runner import disk
from hydra_node.session.config import Config
from hydra_node.session.recovery import Cause, transient_cause
from hydra_node.session.registry import Rank, processes
from hydra_node.system import power
from hydra_node.tasks.retries import RetryRule
from hydra_node.tasks.runner import Runner

log = logging.getLogger(__name__)

TICK_SECONDS = 2.0  # between looks at the other processes and at the duties that wait to be retried
RETRIES = RetryRule(first_seconds=4, max_seconds=600, max_failures=13)
"""After about an hour of attempts, a duty no longer keeps an on-demand node running."""
MAX_CONCURRENCY = 4  # for ended jobs, whose documents may have no provider
SWEEP_SECONDS = 60.0
DEVNET_GRACE_SECONDS = 30.0
HEAD_START = 1 / 3
"""How long the daemon leaves the second transaction of a data submission to a command that is still running.

That transaction reveals the data, whose hash the first has put on chain. If both processes sent it, gas would be paid
twice. The time is a fraction of the campaign's voting window, the time allowed for each phase of the validators' vote.
"""


class DutyRunner:
    """Does the background work for the jobs of `account`: it completes submissions, claims rewards and fetches results.

    With a read-only client, work that needs a signature stays pending.

    Attributes:
        idle: Whether no work is left or expected, except for work that keeps failing.
        delayed_at: The `time.monotonic` since which every poll of the chain has failed, or 0 if the chain answers.
    """

    def __init__(self, host: Host, client: ChainClient, account: str, config: Config) -> None:
        self._config = config
        self._host = host
        self._client = client
        self._account = account
        self._claimed: dict[int, object] = {}  # the latest result that was claimed, by job
        self._causes: dict[Duty, Cause | None] = {}  # of the latest failures
        self._slots = asyncio.Semaphore(MAX_CONCURRENCY)
        self._list = DutyList(host.directory, client, account)
        self._updates = client.poller.subscribe()
        self._sweep_at = 0.0
        self._tasks = Runner[Duty](RETRIES, lambda duty, error: log.warning("job %d: %s", duty.job, error))
        self._tracked: set[int] = set()
        self._has_resent = False  # what a host has lost; a lost commitment is a duty only once it is back on the chain
        self.idle = False
        self.delayed_at = 0.0

    async def run(self, on_idle: Callable[[], None] = lambda: None) -> None:
        """Follow the chain and do each job's background work when it is due, until canceled.

        `on_idle` is called whenever no work is left, or the local devnet has stopped.
        """
        async with self._tasks:
            while True:
                await asyncio.sleep(TICK_SECONDS)
                for duty in await self._poll():
                    self._tasks.submit(duty, partial(self._perform, duty))
                if is_finished(self, self._client, self._config.rpc):
                    on_idle()

    async def _poll(self) -> list[Duty]:
        """Return the duties that are pending, and that are not left to another process."""
        try:
            if not await self._updates.next(Urgency.IDLE, tick=TICK_SECONDS) and self.delayed_at:
                return []
            if self._client.sender is not None and not self._has_resent:
                await asyncio.to_thread(self._client.sender.before_use)
                self._has_resent = True
            expects_more = await asyncio.to_thread(self._expects_more)  # first, or a duty could slip between the two
            pending = await asyncio.to_thread(self._list.pending)
            if not self.idle and not expects_more and self._are_hopeless(pending):
                # The node may exit now, so it must know of a commitment that a command has made since the last poll.
                await asyncio.to_thread(self._client.history.refresh)
                pending = await asyncio.to_thread(self._list.pending)
            if time.monotonic() >= self._sweep_at:
                self._sweep_at = time.monotonic() + SWEEP_SECONDS
                await asyncio.to_thread(disk.unpin_inputs, self._host.store, self._is_unused)
        except HostRestoredError:
            raise
        except (HydraError, OSError) as error:
            log.log(logging.DEBUG if self.delayed_at else logging.WARNING, "duties are delayed: %s", error)
            self.delayed_at = self.delayed_at or time.monotonic()
            return []
        self.delayed_at = 0.0
        self.idle = not expects_more and self._are_hopeless(pending)
        left_to_others = {
            # A wallet may train its own job, and its trainer neither keeps nor scores the sponsor's checkpoints.
            DutyRole.SPONSOR: self._attended(by=Rank.COMMAND),
            DutyRole.TRAINER: self._attended(),
            # A command attends to one submission, but the wallet may have made others to the same campaign.
            DutyRole.CONTRIBUTOR: set(),
        }
        return [duty for duty in pending if duty.job not in left_to_others[duty.role]]

    def _are_hopeless(self, pending: list[Duty]) -> bool:
        """Return whether all duties keep failing. An outage does not count while validators must keep the job."""
        history = self._client.history

        def is_hopeless(duty: Duty) -> bool:
            if not self._tasks.retries.is_exhausted(duty):
                return False
            is_outage = self._causes.get(duty) is not None
            return not is_outage or history.now > (lifecycle.retained_until(history, duty.job) or 0)

        return all(map(is_hopeless, pending))

    def _expects_more(self) -> bool:
        """Return whether a command or a pending transaction may yet add a duty, such as a reveal that saves a bond."""
        if any(each.rank is Rank.COMMAND for each in processes(self._host.directory).values()):
            return True
        sender = self._client.sender
        if sender is None:
            return False
        for entry in sender.outbox.unsettled():
            if entry.state is TxState.SENT:
                sender.tracker.refresh(entry)  # its caller may be gone
                return True
        return False

    def _attended(self, by: Rank | None = None) -> set[int]:
        """Return the jobs that the wallet's processes handle themselves, or only those of processes of one rank."""
        running = processes(self._host.directory).values()
        return {job for each in running if by in (None, each.rank) for job in each.attending}

    def _is_unused(self, job: int) -> bool:
        """Return whether a trainer fetched a job's inputs, but then did not join it or left before it began."""
        return job not in self._attended() and not self._has_joined(job)

    def _has_joined(self, job: int) -> bool:
        history = self._client.history
        joined = history.latest(TrainerJoined, job_id=job, trainer=self._account)
        left = history.latest(TrainerLeft, job_id=job, trainer=self._account)
        if joined and (left is None or left.position() < joined.position()):
            return True
        return any(self._client.training.trainer(job, self._account).peer_key)

    async def _perform(self, duty: Duty) -> None:
        ended = lifecycle.job_state(self._client.history, duty.job).ended_at
        try:
            if duty.role is DutyRole.CONTRIBUTOR and duty.job in self._attended():
                if not ended and self._client.sender is not None:
                    await asyncio.to_thread(reveal_due_submissions, self._host, self._client, duty.job, HEAD_START)
            elif not ended:
                await self._serve(duty)
            elif duty.role is DutyRole.SPONSOR or self._client.sender is not None:
                async with self._slots:
                    await self._conclude(duty)
                self._list.finish(duty)
                log.info("job %d: finished the duties of its %s", *duty)
        except (HydraError, OSError) as error:
            self._causes[duty] = transient_cause(error)
            if not (ended or isinstance(error, TokenRefusedError)):
                self._tasks.retries.forget(duty)  # a running job has deadlines, so the pause must not grow
            raise

    async def _serve(self, duty: Duty) -> None:
        """Act on a running job. Serving its content takes no action, since that is pinned."""
        client = self._client
        job = lifecycle.job_state(client.history, duty.job)
        if duty.role is DutyRole.SPONSOR and job.started_at and duty.job not in self._tracked:
            self._tracked.add(duty.job)
            if job.kind == Kind.TRAINING:
                self._tasks.start(self._track(duty.job))
            else:
                self._tasks.start(keep_review_current(client, self._host, duty.job, self._config))
        if client.sender is None:
            return
        if duty.role is DutyRole.CONTRIBUTOR:
            await asyncio.to_thread(reveal_due_submissions, self._host, client, duty.job)
        elif duty.role is DutyRole.TRAINER:
            await self._claim(duty.job)
        # Validators advance a job, so only its expiry is left to this wallet.
        if client.history.now > (job.expiry if job.started_at else job.form_by):
            await asyncio.to_thread(lifecycle.advance, client, duty.job)

    async def _track(self, job: int) -> None:
        """Keep and measure a sponsored job's checkpoints until it ends."""
        from hydra_node.jobs.checkpoints.tracker import CurveTracker  # imports the kernels

        try:
            tracker = await asyncio.to_thread(CurveTracker.of, self._client, self._host, self._config.home, job)
        except (HydraError, OSError) as error:
            log.warning("job %d: cannot keep its checkpoints yet: %s", job, error)
            await asyncio.sleep(SWEEP_SECONDS)
            self._tracked.remove(job)  # so that the next poll tries again
            return
        if tracker:
            with power.stay_awake():
                await tracker.run(lambda event: log.warning("%s", event))

    async def _conclude(self, duty: Duty) -> None:
        client = self._client
        host = self._host
        if duty.role is DutyRole.TRAINER:
            try:
                await asyncio.to_thread(registration.release_ended, client)
                await self._claim(duty.job)
            finally:  # the samples may hold withdrawn items, so they do not wait for the pay
                await asyncio.to_thread(disk.discard_job, host.store, host.directory / "training", duty.job)
        elif duty.role is DutyRole.CONTRIBUTOR:
            await asyncio.to_thread(settle_bonds, client, job_id=duty.job)
            await self._claim(duty.job)
        elif lifecycle.job_state(client.history, duty.job).kind == Kind.TRAINING:
            with contextlib.suppress(NoModelError):
                log.info("job %d: pinned the model %s", duty.job, await pin_model(client, host.ipfs, duty.job))
        else:
            with contextlib.suppress(CampaignFailedError):
                await keep_data(
                    client, host, duty.job, self._config, lambda event: log.info("job %d: %s", duty.job, event)
                )
        if client.sender is not None:
            await asyncio.to_thread(actions.collect, client)

    async def _claim(self, job: int) -> None:
        result = final_result(self._client.history, job)
        if result != self._claimed.get(job):
            paid = await claim_job(self._client, self._host.ipfs, job)
            if paid:
                log.info("job %d: claimed %s", job, self._client.currency.format(paid))
            self._claimed[job] = result


def is_finished(duties: DutyRunner, client: ChainClient, rpc: str) -> bool:
    """Return whether a daemon that was started only to finish a wallet's pending work may exit.

    It may exit if no work is left, or if its chain is a local development network that has stopped answering for
    DEVNET_GRACE_SECONDS. If any other chain stops answering, the daemon waits for it to return.
    """
    loopback = not rpc or urlsplit(rpc).hostname in {"127.0.0.1", "::1", "localhost"}
    stopped = 0 < duties.delayed_at < time.monotonic() - DEVNET_GRACE_SECONDS
    is_devnet = client.deployment.chain_id in LOCAL_CHAINS and hosted_url.key_in(rpc) is None
    return duties.idle or (stopped and loopback and is_devnet)
