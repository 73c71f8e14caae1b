"""The agent behind `hydra-node stake-and-train`: enlist, train with the others, post, be paid."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from hydra_node.chain.amounts import counted, format_hydra
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards.tree import RewardTree, claim_when_active
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.jobs import registration
from hydra_node.jobs.job import InvalidJobError, Job, endings, load
from hydra_node.logs import about
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.trainer.availability import Limits
from hydra_node.trainer.posting import Reporter
from hydra_node.trainer.rpc_retry import WATCH_SECONDS, patiently
from hydra_node.trainer.session import TrainingSession
from hydra_node.training.config.spec import InvalidSpecError
from hydra_node.training.data.samples import InvalidSamplesError
from hydra_node.training.engine import profiler
from hydra_node.training.engine.workload import StepReport, WorkerOptions

AGAIN_SECONDS = 20.0
"""How long a job that could not be fetched is passed over."""


class BannedError(HydraError):
    """The validators found this trainer's work false: its stake is cut and the others go on without it."""


class NothingToTrainError(HydraError):
    """No training job is open."""


@dataclass(frozen=True, slots=True)
class TrainerOptions:
    """What one trainer does. `folder` keeps its journals and metrics, a subfolder a job.

    `job_id` None means the open job that this trainer has begun, else the newest, or the next one. `stake` is what
    shall be staked in all, in wei; 0 leaves the stake as it is. The timeouts, in seconds, bound the waits for a job to
    open and, once trained, for its settlement.
    """

    folder: Path
    job_id: int | None = None
    stake: int = 0
    manner: WorkerOptions = field(default_factory=WorkerOptions)
    limits: Limits = field(default_factory=Limits)
    claim: bool = True
    job_timeout: float = 86_400.0
    settlement_timeout: float = 86_400.0


@dataclass(frozen=True, slots=True)
class Outcome:
    """How it ended: the job, steps applied, and the wei that were claimed."""

    job_id: int
    steps: int
    claimed: int


class Trainer:
    """One trainer: its host (peer and store), its wallet's client, and what it is told to do.

    `report` hears of everything that happens as (kind, text for people, facts); a committed step has no text.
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
        self._passed_over: dict[int, float] = {}

    async def run(self) -> Outcome:
        """Trains one job from enlisting to the claim.

        May be cancelled at any time and run again: it goes on where it was. Raises RegistrationError, InvalidJobError, BannedError and
        the errors of chain, store and swarm.
        """
        await self._prepare()
        # Loaded before it is joined: a job that cannot be fetched does not lock the stake.
        job = await self._find_job()
        job_id = job.job_id
        about(job=job_id)
        await self._benchmark(job)
        await asyncio.to_thread(registration.join, self._client, self._host.identity, job_id)
        facts = {"job": job_id, "steps": job.spec.steps, "rate_wei": job.terms.rate_per_sample}
        if self._folder(job_id).exists():
            text = f"back in job {job_id} as {self._host.peer_id}; the training goes on where it was"
        else:
            fewest = counted(job.spec.min_trainers, "trainer")
            text = f"joined job {job_id} as {self._host.peer_id}; it begins with {fewest} or more"
        self._report("joined", text, facts)
        try:
            steps, banned = await self._train_when_allowed(job)
            claimed = await self._settlement(job_id)
        except asyncio.CancelledError:
            text = f"the same command with --job {job_id} goes on where the swarm is, as long as the job has not ended"
            self._report("interrupted", text, {"job": job_id})
            raise
        if banned:
            raise BannedError(
                f"the validators found false gradients of {self._client.address} in job {job_id}",
                expected="honest work",
                remedy="what is left of the stake can be withdrawn once the job is over: "
                + self._client.command("unstake"),
            )
        return Outcome(job_id, steps, claimed)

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
        told = False
        try:
            async with asyncio.timeout(self._options.job_timeout):
                while (job := await patiently(self._open_job, self._report)) is None:
                    if not told:
                        self._report("waiting", "waiting for a training job", {})
                        told = True
                    await asyncio.sleep(WATCH_SECONDS)
                return job
        except TimeoutError:
            raise NothingToTrainError(
                f"no training job was opened in {self._options.job_timeout:.0f} s", remedy="see: hydra-node job list"
            ) from None

    async def _open_job(self) -> Job | None:
        """The first open job that can be fetched and holds together: one that cannot must not keep trainers away."""
        await asyncio.to_thread(self._history.refresh)
        for job_id in await asyncio.to_thread(registration.open_jobs, self._client, self._host.identity):
            if self._passed_over.get(job_id, 0) > time.monotonic():
                continue
            try:
                return await self._load(job_id)
            except (StorageError, InvalidJobError, InvalidSpecError, InvalidSamplesError) as error:
                self._passed_over[job_id] = time.monotonic() + AGAIN_SECONDS
                self._report("passed_over", f"job {job_id} is passed over: {error}", {"job": job_id})
        return None

    async def _load(self, job_id: int) -> Job:
        return await asyncio.to_thread(load, self._client, self._host.ipfs, job_id)

    async def _benchmark(self, job: Job) -> None:
        """Says how fast this machine is, and finds out before the stake is locked whether it can do the job at all."""

        def measure() -> profiler.Speed:
            manner = self._options.manner
            model = profiler.model_within(job.spec, job.samples, manner.device, manner.memory_limit)
            return profiler.measure(model, job.spec, job.samples)

        speed = await asyncio.to_thread(measure)
        text = f"this machine computes {speed.samples_per_s:.0f} samples/s of job {job.job_id}, {speed.chunk} at once"
        self._report("benchmark", text, {"samples_per_s": round(speed.samples_per_s, 1), "at_once": speed.chunk})

    # --- training -----------------------------------------------------------------------------------------------

    async def _train_when_allowed(self, job: Job) -> tuple[int, bool]:
        """Trains while the machine's owner allows it; in between others go on without this one."""
        limits = self._options.limits
        while True:
            if reason := limits.refusal_now():
                self._report("paused", f"paused: {reason}", {"reason": reason})
                await limits.until(allowed=True)
                self._report("resumed", "goes on", {})
            training = asyncio.create_task(self._train(job), name="train")
            refused = asyncio.create_task(limits.until(allowed=False), name="limits")
            try:
                await asyncio.wait([training, refused], return_when=asyncio.FIRST_COMPLETED)
            finally:
                refused.cancel()
                training.cancel()
                await asyncio.wait([training, refused])
            if not training.cancelled():
                return training.result()

    def _folder(self, job_id: int) -> Path:
        return self._options.folder / f"job-{job_id}"

    async def _train(self, job: Job) -> tuple[int, bool]:
        """Trains until the last step, the job's end on chain or a ban; the steps applied, whether banned."""
        options, client, folder = self._options, self._client, self._folder(job.job_id)
        stint = TrainingSession(
            self._host, client, job, folder, manner=options.manner, report=self._report, on_step=self._on_step
        )
        with stint:
            steps = await stint.run()
        banned = await patiently(
            lambda: asyncio.to_thread(client.training.is_banned, job.job_id, client.address), self._report
        )
        if banned:
            self._report("banned", f"banned from job {job.job_id}", {"job": job.job_id})
        return steps, banned

    # --- the end ------------------------------------------------------------------------------------------------

    async def _settlement(self, job_id: int) -> int:
        """Serves the store until the job is settled, then claims; the wei that were paid."""
        text = (
            f"job {job_id}: waiting for the settlement; keep this running: the validators fetch your work from here;"
            f" how it stands, says: hydra-node job show {job_id}"
        )
        self._report("awaiting_settlement", text, {"job": job_id})
        ends = time.monotonic() + self._options.settlement_timeout
        await patiently(
            lambda: self._history.wait_for(
                lambda history: endings(history, job_id), f"the settlement of job {job_id}", ends - time.monotonic()
            ),
            self._report,
        )
        if not self._options.claim:
            return 0
        client, rounds = self._client, self._history.find("RoundSettled", jobId=job_id)
        if not rounds:
            return 0
        document = await asyncio.to_thread(self._host.ipfs.get_node, Cid.parse(str(rounds[-1].args["evidenceCid"])))
        tree = RewardTree.from_document(job_id, document, bytes(rounds[-1].args["root"]))
        paid = await patiently(lambda: claim_when_active(client, tree), self._report)
        self._report("claimed", f"{format_hydra(paid)} claimed", {"job": job_id, "amount_wei": paid})
        return paid
