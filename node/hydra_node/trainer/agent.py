"""The trainer's lifecycle: register for a job, train, post the journal and claim the reward."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from hydra_node import settlements
from hydra_node.allocator import release_freed_memory
from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import claim_when_active
from hydra_node.chain.rpc.clock import chain_time, wait_until
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.jobs import registration
from hydra_node.jobs.job import Job, input_bytes, load, load_spec
from hydra_node.jobs.planning.estimate import check_disk
from hydra_node.logs import bind_context
from hydra_node.storage.errors import StorageError
from hydra_node.trainer.availability import Availability
from hydra_node.trainer.posting import JournalInfo, PostRefusedError, Reporter, SegmentPoster, discard_evidence
from hydra_node.trainer.rpc_retry import CHAIN_OUTAGES, POLL_SECONDS, retry_rpc
from hydra_node.trainer.session import TrainingSession
from hydra_node.training.config.spec import describe_model, parameter_count
from hydra_node.training.engine import profiler
from hydra_node.training.engine.calibration import check_calibration
from hydra_node.training.engine.compute import single_threaded
from hydra_node.training.engine.workload import StepReport, WorkerOptions
from hydra_node.training.journal.journal import Journal

JOB_RETRY_SECONDS = 20.0  # before retrying a job that failed to load
HANDOVER_SECONDS = 60.0  # on interruption, to post, and again to serve evidence in addition to its transfer time
QUIET_SECONDS = 10.0  # without an upload, after which validators presumably have the evidence


class BannedError(HydraError):
    """The trainer failed an audit, so it was slashed and removed from the job."""


class NoOpenJobError(HydraError):
    """No training job is open."""


@dataclass(frozen=True, slots=True)
class TrainerOptions:
    """Configuration of a `Trainer`.

    Attributes:
        folder: Directory for journals, checkpoints and metrics, with one subdirectory per job.
        job_id: Job to train. None resumes an unfinished job, else takes the newest open one, else waits for one.
        stake: Target total stake in wei; 0 leaves the stake unchanged.
        worker: Device, CPU limit and memory limit.
        availability: When this machine may train.
        claim: Whether to claim the reward after settlement.
        job_timeout: Maximum wait for a job to open, in seconds.
    """

    folder: Path
    job_id: int | None = None
    stake: int = 0
    worker: WorkerOptions = field(default_factory=WorkerOptions)
    availability: Availability = field(default_factory=Availability)
    claim: bool = True
    job_timeout: float = 86_400.0


@dataclass(frozen=True, slots=True)
class TrainerResult:
    """The result of `Trainer.run`; `claimed` is in wei, and the sample counts are those of the last settlement."""

    job_id: int
    steps: int
    claimed: int
    samples: int
    samples_paid: int


class Trainer:
    """An agent that takes part in one on-chain training job.

    Args:
        host: Running peer and block store.
        client: Chain client with the trainer's wallet.
        options: Job selection, stake and resource limits.
        report: Called with `(event name, message, fields)` for every event. The message may be empty.
        on_step: Called on the event loop after each committed step; must not block.
    """

    def __init__(
        self,
        host: Host,
        client: ChainClient,
        options: TrainerOptions,
        report: Reporter,
        on_step: Callable[[StepReport], None] | None = None,
    ) -> None:
        self._host = host
        self._client = client
        self._options = options
        self._report = report
        self._on_step = on_step
        self._history = client.history
        self._banned = False
        self._capped = asyncio.Event()
        self._steps = 0
        self._explained: Event | None = None
        self._retry_at: dict[int, float] = {}
        self._samples_per_s = float("inf")

    async def run(self) -> TrainerResult:
        """Register, train, wait for settlement and claim. Safe to cancel at any time; the next call resumes.

        Returns:
            The job ID, the number of steps applied and the amount claimed.

        Raises:
            NoOpenJobError: No job opened within `job_timeout`.
            InvalidJobError: The job does not exist, or its spec contradicts its on-chain terms.
            RegistrationError: The wallet cannot stake or join the job.
            BannedError: The trainer failed an audit.
            HydraError: An unrecoverable chain, storage or collective error.
        """
        # Check the job before staking, so that nothing is locked for a job that this machine cannot run.
        job = await self._find_job()
        job_id = job.job_id
        bind_context(job=job_id)
        await self._prepare()
        await asyncio.to_thread(registration.join, self._client, self._host.identity, job_id)
        fields = {"job": job_id, "steps": job.spec.steps, "rate_wei": job.terms.rate_per_sample}
        if self._folder(job_id).exists():
            text = f"rejoined job {job_id} as {self._host.peer_id}; resuming training"
        else:
            minimum = pluralize(job.spec.min_trainers, "trainer")
            text = f"joined job {job_id} as {self._host.peer_id}; training starts with at least {minimum}"
        self._report("joined", text, fields)
        following = asyncio.create_task(self._follow_settlements(job_id), name="settlements")
        try:
            steps = await self._train_when_allowed(job)
            release_freed_memory()
            await self._await_settlement(job_id)
        except asyncio.CancelledError:
            text = (
                f"to resume, rerun this command with --job {job_id} before the job ends. Work is paid only if"
                f" validators have its evidence: check with `hydra-node job show {job_id}`, rerun if any is unposted or"
                " missing, and collect with `hydra-node claim`"
            )
            self._report("interrupted", text, {"job": job_id})
            await self._hand_over(job)
            raise
        finally:
            following.cancel()
            await asyncio.wait([following])
        return await retry_rpc(lambda: self._conclude(job_id, steps), self._report)

    async def _prepare(self) -> None:
        client = self._client
        if self._options.stake:
            added = await asyncio.to_thread(registration.stake_up_to, client, self._options.stake)
            if added:
                self._report("staked", f"staked {format_hydra(added)}", {"amount_wei": added})
        if await asyncio.to_thread(registration.bind_peer, client, self._host.identity):
            self._report("bound", f"bound peer {self._host.peer_id}", {"peer": str(self._host.peer_id)})

    async def _find_job(self) -> Job:
        if self._options.job_id is not None:
            return await self._load(self._options.job_id)
        reported = False
        try:
            async with asyncio.timeout(self._options.job_timeout):
                while (job := await retry_rpc(self._open_job, self._report)) is None:
                    if not reported:
                        self._report("waiting", "waiting for a training job", {})
                        reported = True
                    await asyncio.sleep(POLL_SECONDS)
                return job
        except TimeoutError:
            raise NoOpenJobError(
                f"no training job was opened in {self._options.job_timeout:.0f} s", remedy="see: hydra-node job list"
            ) from None

    async def _open_job(self) -> Job | None:
        """Return the first open job that loads, so that a broken job cannot starve the others."""
        await asyncio.to_thread(self._history.refresh)
        for job_id in await asyncio.to_thread(registration.open_jobs, self._client, self._host.identity):
            if self._retry_at.get(job_id, 0) > time.monotonic():
                continue
            started = time.monotonic()
            try:
                return await self._load(job_id)
            except CHAIN_OUTAGES:
                raise
            except HydraError as error:
                # Checking a large model is expensive, so it takes at most a tenth of the time.
                spent = 0.0 if isinstance(error, StorageError) else time.monotonic() - started
                self._retry_at[job_id] = time.monotonic() + max(JOB_RETRY_SECONDS, 10 * spent)
                self._report("passed_over", f"skipping job {job_id}: {error}", {"job": job_id})
        return None

    async def _load(self, job_id: int) -> Job:
        """Fetch a job and check that this machine has the memory, disk space and arithmetic for it."""
        spec, _ = await asyncio.to_thread(load_spec, self._client, self._host.ipfs, job_id)
        profiler.check_memory(spec, self._options.worker.memory_limit)
        if not self._folder(job_id).exists():
            await asyncio.to_thread(registration.require_payable, self._client, job_id, spec.steps * spec.global_batch)
            await asyncio.to_thread(registration.require_stake, self._client, job_id, self._options.stake)
            size = await asyncio.to_thread(input_bytes, self._host.ipfs, spec)
            check_disk(spec, size, self._host.directory)
            text = f"job {job_id}: fetching {size / 1e6:,.1f} MB for {describe_model(spec)}"
            self._report("fetching", text, {"job": job_id, "bytes": size})
        job = await asyncio.to_thread(load, self._client, self._host.ipfs, job_id)
        await self._benchmark(job)
        return job

    async def _benchmark(self, job: Job) -> None:
        """Report throughput, and fail before the stake is locked if this machine cannot run the job."""

        def measure() -> profiler.Profile:
            single_threaded()
            worker = self._options.worker
            model = profiler.build_model_within_memory(job.task, job.samples, worker.device, worker.memory_limit)
            check_calibration(model, job.samples)
            return profiler.measure(model, job.spec, job.samples)

        speed = await asyncio.to_thread(measure)
        release_freed_memory()
        self._samples_per_s = speed.samples_per_s
        text = f"job {job.job_id}: {speed.samples_per_s:,.1f} samples/s, micro-batch size {speed.micro_batch_size}"
        fields = {"samples_per_s": round(speed.samples_per_s, 1), "at_once": speed.micro_batch_size}
        self._report("benchmark", text, fields)

    async def _train_when_allowed(self, job: Job) -> int:
        """Train while the machine is available, leaving the swarm during pauses and once work is no longer paid."""
        availability = self._options.availability
        while not self._capped.is_set():
            if reason := availability.current_pause_reason():
                self._report("paused", f"paused: {reason}", {"reason": reason})
                await availability.until(allowed=True)
                self._report("resumed", "resumed", {})
            training = asyncio.create_task(self._train(job), name="train")
            paused = asyncio.create_task(availability.until(allowed=False), name="availability")
            tasks = [training, paused, asyncio.create_task(self._capped.wait(), name="capped")]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            if not training.cancelled():
                return training.result()
            await self._post_partial_round(job)
        reason, remedy = settlements.REASONS["capped"]
        self._report("capped", f"left job {job.job_id}: {reason} ({remedy})", {"job": job.job_id})
        return self._steps

    async def _hand_over(self, job: Job) -> None:
        """Post the remaining work before exiting and serve its evidence, without which its pay period is blocked."""
        spec, fields = job.spec, {"job": job.job_id}
        try:
            # Before Python 3.11.3, `asyncio.timeout` raises CancelledError in a task that is being canceled.
            posted = await asyncio.wait_for(self._post_partial_round(job), HANDOVER_SECONDS)
            if posted and self._history.find("Staked", role=Role.VALIDATOR):
                self._report("handing_over", "serving the last steps to validators before exiting", fields)
                transfer = 8 * parameter_count(spec) * spec.round_steps / spec.min_link_speed
                await asyncio.wait_for(self._serve_until_quiet(), HANDOVER_SECONDS + transfer)
        except (HydraError, OSError) as error:  # includes TimeoutError
            text = f"the last steps may not have reached validators ({str(error) or 'timed out'}); rerun to be paid"
            self._report("handover_failed", text, fields)

    async def _serve_until_quiet(self) -> None:
        """Wait for the block that seeds the audit, then for uploads to stop. Validators send no acknowledgment."""
        rpc, uploads, sent = self._client.rpc, self._host.exchange.uploads, -1
        await wait_until(rpc, await asyncio.to_thread(chain_time, rpc) + 1, HANDOVER_SECONDS)
        while sent != uploads.sent:
            sent = uploads.sent
            await asyncio.sleep(QUIET_SECONDS)

    async def _post_partial_round(self, job: Job) -> bool:
        """Post an interrupted session's work, because the job may end before the next; return whether there was any."""
        info = JournalInfo(job.job_id, str(self._host.peer_id), job.spec.steps, job.spec.round_steps)
        with await asyncio.to_thread(Journal, self._folder(job.job_id) / "journal") as journal:
            pending = journal.unposted(info.round_steps, ended=True) or journal.unconfirmed.up_to(info.steps)
            try:
                await SegmentPoster(self._host.ipfs, self._client, journal, info, self._report).finish("")
            except PostRefusedError as error:
                self._report("post_refused", str(error), {"job": job.job_id})
                return False
        return bool(pending)

    def _folder(self, job_id: int) -> Path:
        return self._options.folder / f"job-{job_id}"

    async def _train(self, job: Job) -> int:
        """Train until the last step, the end of the job or a ban; return the number of steps applied."""
        options, client, folder = self._options, self._client, self._folder(job.job_id)
        session = TrainingSession(
            self._host,
            client,
            job,
            folder,
            worker=options.worker,
            samples_per_s=self._samples_per_s,
            report=self._report,
            on_step=self._observe,
        )
        with session:
            return await session.run()

    def _observe(self, step: StepReport) -> None:
        self._steps = step.step + 1
        if self._on_step is not None:
            self._on_step(step)

    async def _follow_settlements(self, job_id: int) -> None:
        """Explain each new settlement and delete the contributions that it shows to be undrawn, until canceled."""
        seen: list[Event] = []
        while True:
            await asyncio.sleep(POLL_SECONDS)
            latest = self._history.find("RoundSettled", jobId=job_id, final=True)[-1:]
            if latest == seen or not latest:
                continue
            try:
                await self._explain(latest[0])
                await asyncio.to_thread(self._discard_undrawn, job_id, latest[0])
                if await asyncio.to_thread(self._is_capped, latest[0]):
                    self._capped.set()
            except (HydraError, OSError) as error:
                self._report("settlement_unavailable", f"job {job_id}: {error}", {"job": job_id})
            seen = latest

    def _discard_undrawn(self, job_id: int, settled: Event) -> None:
        backed = settlements.documents(self._history, self._host.ipfs, settled)
        if undrawn := settlements.majority(backed, lambda document: document.statement(self._client.address).undrawn):
            discard_evidence(self._host.store, job_id, undrawn)

    def _is_capped(self, settled: Event) -> bool | None:
        backed = settlements.documents(self._history, self._host.ipfs, settled)
        return settlements.majority(backed, lambda each: "capped" in each.statement(self._client.address).unpaid)

    async def _explain(self, settled: Event) -> settlements.SettlementDocument:
        job_id, number, last = (settled.args[name] for name in ("jobId", "round", "last"))
        if not self._banned and self._history.find("TrainerBanned", jobId=job_id, trainer=self._client.address):
            self._banned = True
            self._report("banned", f"banned from job {job_id}", {"job": job_id})
        document = await asyncio.to_thread(settlements.read, self._history, self._host.ipfs, settled)
        mine = document.statement(self._client.address)
        if settled != self._explained:
            self._explained = settled
            fields = {"job": job_id, "round": number, "last": last, **mine.summary()}
            self._report("round_settled", f"job {job_id}, round {number}: {mine.explain(last=last)}", fields)
        return document

    async def _await_settlement(self, job_id: int) -> None:
        """Keep serving evidence until appeals end or the job expires."""
        text = (
            f"job {job_id}: waiting for the settlement; keep this process running so that validators can fetch your"
            f" work. Check progress with: hydra-node job show {job_id}"
        )
        self._report("awaiting_settlement", text, {"job": job_id})
        await retry_rpc(lambda: settlements.wait_until_final(self._client, job_id), self._report)

    async def _conclude(self, job_id: int, steps: int) -> TrainerResult:
        """Report the outcome, claim the reward and free the disk space."""
        client, rounds = self._client, settlements.settled_rounds(self._history, job_id)
        mine, paid = settlements.TrainerStatement(client.address), 0
        if not (rounds and rounds[-1].args["last"]):
            text = f"job {job_id} expired before validators settled all of it; the rest is unpaid, but no stake is lost"
            self._report("job_expired", text, {"job": job_id})
        if rounds:
            document = await self._explain(rounds[-1])
            mine = document.statement(client.address)
            if self._options.claim:
                paid = await claim_when_active(client, document.tree(rounds[-1]))
                self._report("claimed", f"{format_hydra(paid)} claimed", {"job": job_id, "amount_wei": paid})
        await asyncio.to_thread(discard_evidence, self._host.store, job_id)
        if self._banned:
            raise BannedError(
                f"{client.address} was banned from job {job_id} and slashed: it {mine.offence or 'failed an audit'}",
                remedy="check this machine's hardware; withdraw the remaining stake with: " + client.command("unstake"),
            )
        return TrainerResult(job_id, steps, paid, mine.samples, mine.samples_paid)
