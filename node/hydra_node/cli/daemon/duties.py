"""What a node does for its wallet's jobs. Duties follow from the chain and are idempotent, so a crash loses none."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.bindings.events import Committed, JobOpened, TrainerJoined, TrainerLeft
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.enums import Kind
from hydra_node.chain.files import private_directory
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.cli.daemon.registry import processes
from hydra_node.errors import HydraError
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.protocol.claims import claim_job, final_result, settle_bonds
from hydra_node.protocol.jobs import disk, registration
from hydra_node.protocol.jobs.final_checkpoint import NoModelError, pin_model
from hydra_node.roles.contributor.submit import reveal_due
from hydra_node.roles.sponsor.funding import CampaignFailedError, Sponsor

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
MAX_BACKOFF_SECONDS = 3600.0
MAX_FAILURES = 12  # about two hours of attempts, after which a duty no longer keeps an on-demand node running
MAX_CONCURRENCY = 4  # for ended jobs, whose documents may have no provider
SWEEP_SECONDS = 60.0


class Duty(NamedTuple):
    """A job and the wallet's role in it: sponsor, contributor or trainer."""

    job: int
    role: str


class Ledger:
    """The duties of `account` on the client's chain. An empty file in the data directory marks each finished one."""

    def __init__(self, folder: Path, client: ChainClient, account: str) -> None:
        self._client, self._account = client, account
        self._done = folder / "duties" / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}-{account}"

    def pending(self) -> list[Duty]:
        """Return the unfinished duties. Blocking."""
        history, account = self._client.history, self._account
        history.refresh()
        left = Counter(event.job_id for event in history.find(TrainerLeft, trainer=account))
        joined = Counter(event.job_id for event in history.find(TrainerJoined, trainer=account))
        commits = history.find(Committed, payer=account) + history.find(Committed, contributor=account)
        jobs = {
            "sponsor": [event.job_id for event in history.find(JobOpened, sponsor=account)],
            "contributor": [event.job_id for event in commits],
            "trainer": [job for job in joined if joined[job] > left[job] or self._has_work(job)],
        }
        duties = {Duty(job, role) for role, found in jobs.items() for job in found}
        return sorted(duty for duty in duties if not self._marker(duty).exists())

    def finish(self, duty: Duty) -> None:
        private_directory(self._done)
        self._marker(duty).touch()

    def _has_work(self, job: int) -> bool:
        return lifecycle.job_state(self._client.history, job).has_work

    def _marker(self, duty: Duty) -> Path:
        return self._done / f"{duty.role}-{duty.job}"


class Duties:
    """Performs the duties of `account`. With a read-only client, those that need a signature stay pending.

    Attributes:
        idle: Whether no duty is left, except for those that keep failing.
        delayed_at: The monotonic time since which every poll has failed, or 0.
    """

    def __init__(self, host: Host, client: ChainClient, account: str) -> None:
        self._host, self._client, self._account = host, client, account
        self._failures: Counter[Duty] = Counter()
        self._retry_at: dict[Duty, float] = {}
        self._claimed: dict[int, object] = {}  # the latest result that was claimed, by job
        self._slots = asyncio.Semaphore(MAX_CONCURRENCY)
        self.idle, self.delayed_at = False, 0.0

    async def run(self) -> None:
        """Poll the chain and start each due duty, until canceled."""
        tasks, running, sweep_at = TaskOwner(), dict[Duty, asyncio.Task[None]](), 0.0
        ledger: Ledger | None = None
        try:
            while True:
                await asyncio.sleep(POLL_SECONDS)
                try:
                    ledger = ledger or await asyncio.to_thread(
                        Ledger, self._host.directory, self._client, self._account
                    )
                    pending = await asyncio.to_thread(ledger.pending)
                    if time.monotonic() >= sweep_at:
                        sweep_at = time.monotonic() + SWEEP_SECONDS
                        await asyncio.to_thread(disk.unpin_inputs, self._host.store, self._is_unused)
                except (HydraError, OSError) as error:
                    log.log(logging.DEBUG if self.delayed_at else logging.WARNING, "duties are delayed: %s", error)
                    self.delayed_at = self.delayed_at or time.monotonic()
                    continue
                self.delayed_at, self.idle = 0.0, all(self._failures[duty] >= MAX_FAILURES for duty in pending)
                attended = self._attended()
                running = {duty: task for duty, task in running.items() if not task.done()}
                for duty in pending:
                    due = self._retry_at.get(duty, 0) <= time.monotonic()
                    if due and duty not in running and duty.job not in attended:
                        running[duty] = tasks.start(self._attempt(ledger, duty))
        finally:
            await tasks.close()

    def _attended(self) -> set[int]:
        return {job for each in processes(self._host.directory).values() for job in each.attending}

    def _is_unused(self, job: int) -> bool:
        """Return whether a trainer fetched a job's inputs, but then did not join it or left before it began."""
        return job not in self._attended() and not any(self._client.training.trainer(job, self._account).peer_key)

    async def _attempt(self, ledger: Ledger, duty: Duty) -> None:
        ended = lifecycle.job_state(self._client.history, duty.job).ended_at
        try:
            if not ended:
                await self._serve(duty)
            elif duty.role == "sponsor" or self._client.sender is not None:
                async with self._slots:
                    await self._conclude(duty)
                ledger.finish(duty)
                log.info("job %d: finished the duties of its %s", *duty)
        except (HydraError, OSError) as error:
            log.warning("job %d: %s", duty.job, error)
            if ended or isinstance(error, TokenRefusedError):
                self._failures[duty] += 1
            backoff = POLL_SECONDS * 2 ** min(self._failures[duty] + 1, MAX_FAILURES)
            self._retry_at[duty] = time.monotonic() + min(backoff, MAX_BACKOFF_SECONDS)

    async def _serve(self, duty: Duty) -> None:
        """Act on a running job. Serving its content takes no action, since that is pinned."""
        client = self._client
        if client.sender is None:
            return
        if duty.role == "contributor":
            await asyncio.to_thread(reveal_due, client, SecretStore(self._host.directory / "secrets"), duty.job)
        elif duty.role == "trainer":
            await self._claim(duty.job)
        job = lifecycle.job_state(client.history, duty.job)
        # Validators advance a job, so only its expiry is left to this wallet.
        if await asyncio.to_thread(chain_time, client.rpc) > (job.expiry if job.started_at else job.form_by):
            await asyncio.to_thread(lifecycle.advance, client, duty.job)

    async def _conclude(self, duty: Duty) -> None:
        client, host = self._client, self._host
        if duty.role == "trainer":
            await asyncio.to_thread(registration.release_ended, client)
            await self._claim(duty.job)
            await asyncio.to_thread(disk.discard_job, host.store, host.directory / "training", duty.job)
        elif duty.role == "contributor":
            await asyncio.to_thread(settle_bonds, client, job_id=duty.job)
            await self._claim(duty.job)
        elif lifecycle.job_state(client.history, duty.job).kind == Kind.TRAINING:
            with contextlib.suppress(NoModelError):
                log.info("job %d: pinned the model %s", duty.job, await pin_model(client, host.ipfs, duty.job))
        else:
            sponsor = Sponsor(host, client, lambda _kind, text, _fields: log.info("job %d: %s", duty.job, text))
            with contextlib.suppress(CampaignFailedError):
                await sponsor.build_dataset(duty.job)
        if client.sender is not None:
            await asyncio.to_thread(actions.collect, client)

    async def _claim(self, job: int) -> None:
        if (result := final_result(self._client.history, job)) != self._claimed.get(job):
            if paid := await claim_job(self._client, self._host.ipfs, job):
                log.info("job %d: claimed %s", job, self._client.currency.format(paid))
            self._claimed[job] = result
