"""A trainer's part in each of its jobs, from its stake to its pay.

`train` takes one job at a time, while earlier ones await their settlement. `Trainer.run` is the course of one job, in
which `JobEarnings` checks each proposed result and claims each final one.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import AsyncIterator, Callable
from functools import partial

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.bindings.events import ResultProposed, RoundOpened, RoundSettled, TrainerBanned, TrainerJoined
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import display_name
from hydra_node.chain.enums import Kind
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.rewards import RewardTree, claim
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.compute.spec import job_title
from hydra_node.errors import HydraError
from hydra_node.events import Done, Joined, Listener, Notice, TokensMoved, Topic
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background, race
from hydra_node.protocol import settlements
from hydra_node.protocol.access import AWAITING_CONFIRMATION, awaits_confirmation
from hydra_node.protocol.jobs import certification_timing, registration
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.estimate import estimate
from hydra_node.protocol.jobs.seats import occupancy_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, certified_samples, fetch_segment
from hydra_node.protocol.settlements import AccusationVerdict, InvalidSettlementError, TrainerStatement
from hydra_node.runner import disk
from hydra_node.runner.sandbox import TooSlowWithoutGpuError
from hydra_node.system import filesystem
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.logs import bind_context
from hydra_node.system.terminal import pluralize
from hydra_node.trainer.monitor import RETRY_SECONDS, JobMonitor
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.selection import JOB_FAULTS, ChosenJob, DroppedJobs, JobFinder
from hydra_node.trainer.session import StopReason, TrainingSession

_log = logging.getLogger(__name__)


class BannedError(HydraError):
    """This trainer failed an audit of its gradients, so it was removed from the job and its stake was slashed."""


class JobEarnings:
    """Checks the pay that validators propose for a trainer in the job of `monitor`, and claims it once it is final.

    Attributes:
        statement: What the latest final result says about this trainer.
    """

    def __init__(self, host: Host, monitor: JobMonitor) -> None:
        self.statement = TrainerStatement(monitor.client.address)
        self._host = host
        self._monitor = monitor
        self._client = monitor.client
        self._job_id = monitor.job_id
        self._claiming = threading.Lock()  # the thread of a canceled task may still be claiming
        self._explained: RoundSettled | None = None

    @property
    def is_banned(self) -> bool:
        """Whether the chain has banned this trainer from the job for failing an audit."""
        return bool(self._client.history.find(TrainerBanned, job_id=self._job_id, trainer=self._client.address))

    async def follow_rounds(self) -> None:
        """Check each division of pay that the validators propose, and claim this trainer's share once it is final.

        It runs until canceled.
        """
        reviewed = claimed = None
        while True:
            await self._monitor.next_poll()
            stage = settlements.round_stage(self._client.history, self._job_id)
            rounds = settlements.settled_rounds(self._client.history, self._job_id)
            try:
                if isinstance(stage, ResultProposed) and stage != reviewed:
                    await self.review(stage)
                    reviewed = stage
                if rounds and rounds[-1] != claimed:
                    await self._claim(rounds[-1])
                    claimed = rounds[-1]
            except (HydraError, OSError) as error:
                self._monitor.report(Notice(f"job {self._job_id}: {error}", Topic.SETTLEMENT_UNAVAILABLE))
                await asyncio.sleep(RETRY_SECONDS)

    async def keep_segments(self) -> None:
        """Download the records of the job's training steps as soon as validators certify them, until canceled.

        They are the evidence for this trainer's pay, and the check of a proposed result needs them. If only a lone
        validator had them, they could be lost with its disk.
        """
        kept = 0
        while True:
            await self._monitor.next_poll()
            try:
                for certification in self._monitor.head.certifications[kept:]:
                    await asyncio.to_thread(fetch_segment, self._host.ipfs, certification)
                    kept += 1
            except (HydraError, OSError) as error:  # the review reports it, if it lasts
                _log.debug("job %d: cannot fetch a segment yet: %s", self._job_id, error)
                await asyncio.sleep(RETRY_SECONDS)

    async def claim_all(self) -> int:
        """After the job has ended, release this trainer's stake and claim its remaining pay.

        Returns:
            The wei that the job has paid this trainer in all.
        """
        client = self._client
        await asyncio.to_thread(registration.release_ended, client)
        rounds = settlements.settled_rounds(client.history, self._job_id)
        if not (rounds and rounds[-1].result.last):
            reason = lifecycle.end_reason(client.history, self._job_id)
            self._monitor.report(Notice(f"job {self._job_id} ended: {reason}. Unsettled work is unpaid"))
        if not rounds:
            return 0
        await self._claim(rounds[-1])
        paid = await asyncio.to_thread(client.escrow.claimed, self._job_id, client.address)
        self._monitor.report(TokensMoved(f"{client.currency.format(paid)} claimed", Topic.CLAIMED, paid))
        return paid

    def raise_if_banned(self) -> None:
        """Raise BannedError, with the offense and what to do next, if this trainer was banned from the job."""
        if self.is_banned:
            offense = self.statement.offense or "failed an audit"
            slashed = self._client.about_money(" and slashed")
            withdraw = f"; withdraw the remaining stake with: {self._client.command('leave')}"
            raise BannedError(
                f"this trainer was banned from job {self._job_id}{slashed}: it {offense}",
                remedy="check this machine's hardware" + self._client.about_money(withdraw),
            )

    async def review(self, proposed: ResultProposed) -> None:
        """Warn the user if a result that validators propose slashes or underpays this trainer, or cannot be checked.

        The warning says how to appeal, which is left to the user.
        """
        try:
            complaint = await asyncio.to_thread(self._complaint, proposed)
        except (StorageError, InvalidSettlementError, InvalidEvidenceError) as error:
            complaint = f"could not be checked ({error.what})"
        if complaint:
            text = (
                f"job {self._job_id}: the proposed result {complaint}. If it is wrong, run before"
                f" {format_timestamp(proposed.appeal_end)}: hydra-validator verify {self._job_id} --appeal"
            )
            self._monitor.report(Notice(text, Topic.RESULT_ADVERSE, details={"until_at": proposed.appeal_end}))

    def _complaint(self, proposed: ResultProposed) -> str | None:
        client = self._client
        wallet = client.address.lower()
        if any(AccusationVerdict.decode(each).culprit == wallet for each in proposed.result.penalties):
            return "slashes this trainer"

        document = settlements.read(self._host.ipfs, proposed)
        (opened,) = client.history.find(RoundOpened, job_id=self._job_id, round=proposed.round)
        head = certified_head_of(client.history, self._job_id, before=opened)
        if document.steps < head.step:
            return f"pays for {document.steps:,} of {head.step:,} certified steps"

        samples = certified_samples(self._host.ipfs, head.certifications)[self._host.peer_id]
        earned = samples * lifecycle.training_terms(client.history, self._job_id).rate_per_sample
        paid = document.rewards().get(wallet, 0)
        if paid < earned:
            return f"pays this trainer {client.currency.format(paid)} instead of {client.currency.format(earned)}"
        return None

    async def _claim(self, settled: RoundSettled) -> None:
        document = await asyncio.to_thread(settlements.read, self._host.ipfs, settled)
        self.statement = document.statement(self._client.address)
        if settled != self._explained:
            self._explained = settled
            text = f"job {self._job_id}: {self.statement.explain()}"
            self._monitor.report(Notice(text, round=settled.round))
            if self.is_banned:
                self._monitor.report(Notice(f"banned from job {self._job_id}", Topic.BANNED))
        try:
            tree = await asyncio.to_thread(document.tree, settled)
            await asyncio.to_thread(self._send_claim, tree)
        except TokenRefusedError as error:
            text = f"job {self._job_id}: {error}. The pay stays in escrow for: {self._client.command('claim')}"
            self._monitor.report(Notice(text))

    def _send_claim(self, tree: RewardTree) -> None:
        with self._claiming:
            if self._client.escrow.ledger(self._job_id).root == tree.root:  # otherwise a later round has replaced it
                claim(self._client, tree, self._client.address)


FORMATION_SECONDS = 900.0  # how long a following trainer waits for a job to begin before it looks for another
STALL_SECONDS = 3600.0  # how long a following trainer goes unpaid in a running job before it looks for another
STALL_PARTS = 20  # into which either wait is divided
MIN_UTILIZATION = 0.1  # the fraction of `min_pay` below which a job counts as stalled


class Trainer:
    """Takes part in one training job: it stakes, joins, computes gradients and claims its pay. See `run`.

    It uses the peer, the wallet and the options of the `JobFinder` that has chosen the job.

    Attributes:
        idle: Set once the trainer only awaits its pay, so that the machine is free for another job.
    """

    def __init__(self, finder: JobFinder, chosen: ChosenJob) -> None:
        self.job = chosen.job
        self.idle = asyncio.Event()
        self._finder = finder
        self._host = host = finder.host
        self._client = client = finder.client
        self._options = options = finder.options
        self._job_id = chosen.job.job_id
        self._fault = chosen.fault
        self._monitor = JobMonitor(client, self._job_id, finder.report, options.folder.parent)
        self._report = self._monitor.report
        self._session = TrainingSession(host, self._monitor, chosen, options)
        self._earnings = JobEarnings(host, self._monitor)

    @property
    def has_moved_on(self) -> bool:
        """Whether `run` has ended early, because this job has no work for the trainer and another job does."""
        return self._session.stop_reason is StopReason.MOVED_ON

    async def run(self) -> None:
        """Join the job, train until it ends, and claim the pay.

        It is safe to cancel or kill at any time, because a new trainer resumes from the chain.

        Raises:
            RegistrationError: The wallet cannot stake or join the job.
            BannedError: The trainer failed an audit.
            HydraError: An unrecoverable error of the chain, the block store or the all-reduce.
        """
        bind_context(job=self._job_id)
        session = self._session

        # Join. Once the committee has given it a seat, this wallet's stake backs everything that its peer signs.
        async with self._joined(), self._online():
            while await self._wait_until_available():
                async with self._computing():
                    if session.needs_seat:  # a hosted network gives the samples only to the job's trainers
                        await session.benchmark_once_seated(self._finder)
                        continue
                    async with session.loaded(self._options.worker):
                        # Each launch, a run of the swarm between restarts, begins at the last certified step.
                        while await session.wait_for_launch():
                            await session.fetch_checkpoint()
                            # In each step: compute and sign a gradient, reduce it with the swarm, and apply the sum.
                            # The signed step goes into the journal, from which validators fetch and certify it.
                            await session.train()
                            await session.back_off_if_unpaid()
            # Its room may be needed for another job, long before this one is settled.
            await asyncio.to_thread(filesystem.discard, disk.cache_folder(self._options.folder, self._job_id))
            if self.has_moved_on:
                # If a seat has come after all, the finder returns to this job. The node's duties claim earlier pay.
                await self._monitor.retry(
                    lambda: asyncio.to_thread(registration.stop_waiting, self._client, self._job_id)
                )
                return
            await self._stop_working()
            await self._monitor.until_ended()

        # Claim. The committee's last round has awarded the job's rate for each sample in a certified step.
        paid = await self._monitor.retry(self._earnings.claim_all)
        discard = partial(disk.discard_job, self._host.store, self._options.folder, self._job_id)
        await self._monitor.retry(lambda: asyncio.to_thread(discard))
        await asyncio.to_thread(disk.discard_samples, self._host.store, Cid.parse(self.job.spec.dataset))
        release_freed_memory()
        self._earnings.raise_if_banned()
        steps = certified_head_of(self._client.history, self._job_id).step
        self._report(Done("", steps=steps, claimed_wei=paid, samples=self._earnings.statement.samples))

    @contextlib.asynccontextmanager
    async def _joined(self) -> AsyncIterator[None]:
        """Join the job, unless it is already dropped. However the context ends, no sandbox remains."""
        try:
            if self._fault:
                await self._drop(self._fault)
            else:
                await self._monitor.retry(self._join)
            yield
        finally:
            self._session.unload()

    async def _join(self) -> None:
        """Wait for the committee, then stake, bind the peer to the wallet and join, unless that is done."""
        client = self._client
        spec = self.job.spec
        await self._until_confirmed()
        if not lifecycle.job_state(client.history, self._job_id).started_at:
            self._report(Notice(f"job {self._job_id}: waiting for validators to accept it", Topic.AWAITING_COMMITTEE))
            await lifecycle.wait_for(client, self._job_id, lambda job: job.started_at, "it started")

        name = display_name(Kind.TRAINING, self._job_id, job_title(spec))
        if await asyncio.to_thread(registration.was_seated, client, self._job_id):
            text = f"rejoined {name}; resuming training"
        else:
            text = f"joined {name}; training starts with at least {pluralize(spec.min_trainers, 'trainer')}"
            stake = await asyncio.to_thread(self._options.planned_stake, client)
            added = await asyncio.to_thread(registration.stake_up_to, client, stake)
            if added:
                self._report(TokensMoved(f"staked {client.currency.format(added)}", Topic.STAKED, added))
        await asyncio.to_thread(registration.join, client, self._host.identity, self._job_id)
        # A trainer that is missing from the enrollment stops working for good, so a lagging endpoint is waited out.
        await asyncio.to_thread(client.history.refresh)
        if not client.history.find(TrainerJoined, job_id=self._job_id, trainer=client.address):
            raise RpcUnavailableError(f"the endpoint does not show yet that this wallet has joined {name}")
        rate = self.job.terms.rate_per_sample
        self._report(Joined(text, steps=spec.steps, rate_wei=rate))

    async def _until_confirmed(self) -> None:
        """On a hosted network, wait until the organizer has confirmed this computer, which cannot join before."""
        admission = self._host.node.admission
        if admission is None:
            return
        await admission.wait_until_known()
        if awaits_confirmation(self._host):
            self._report(Notice(f"paused: {AWAITING_CONFIRMATION}", Topic.PAUSED))
            while awaits_confirmation(self._host):
                await admission.next_update()
            self._report(Notice("the organizer has confirmed this computer", Topic.RESUMED))

    @contextlib.asynccontextmanager
    async def _online(self) -> AsyncIterator[None]:
        """Follow the chain, claim interim pay and serve the journal while the context is active."""
        async with in_background(self._monitor.run(), self._earnings.follow_rounds(), self._earnings.keep_segments()):
            with self._session.serving():
                try:
                    await self._monitor.next_poll()
                    yield
                except asyncio.CancelledError:
                    await self._handle_interruption()
                    raise

    async def _wait_until_available(self) -> bool:
        """Wait until the machine's owner allows training, and return whether there is still work to do."""
        session = self._session
        reason = self._options.pause_reason()
        if reason and session.wants_work:
            session.unload()
            self._report(Notice(f"paused: {reason}", Topic.PAUSED))
            await self._monitor.until(lambda: session.may_train or not session.wants_work)
            self._report(Notice("resumed; returning to the job", Topic.RESUMED))
        return session.wants_work

    @contextlib.asynccontextmanager
    async def _computing(self) -> AsyncIterator[None]:
        """Watch the seat and the pay while the context is active, and absorb the failures that a trainer survives."""
        try:
            async with in_background(self._give_up_if_stalled(), self._watch_seat()):
                yield
        except (*JOB_FAULTS, TooSlowWithoutGpuError, registration.RegistrationError) as error:
            await self._drop(str(error))
        except (HydraError, OSError) as error:  # if it can pass, the trainer keeps its seat and loads the job again
            recovery = self._monitor.recovery
            await recovery.wait(recovery.note(error))
        # Not at once: until this task next waits, a failure's traceback still refers to the model.
        asyncio.get_running_loop().call_soon(release_freed_memory)

    async def _drop(self, reason: str) -> None:
        """Stop training for good. This trainer stays online, to claim the pay for its earlier work."""
        self._session.stop_reason = StopReason.DROPPED
        await asyncio.to_thread(DroppedJobs(self._options.folder, self._client).add, self._job_id, reason)
        self._report(Notice(f"dropped job {self._job_id}: {reason}", Topic.JOB_FAILED))

    async def _watch_seat(self) -> None:
        """Report when this trainer gets or loses its place in the job.

        While it has none, look for one in another job.
        """
        session = self._session
        monitor = self._monitor
        job_id = self._job_id
        while True:
            await monitor.until(lambda: session.awaits_seat)
            had_seat = self._client.address in monitor.enrollment.seated_in
            if had_seat:
                text = "this computer was offline or too slow to respond; earlier work is paid, and it awaits a place"
            else:
                text = "waiting for a place" + self._client.about_money(", with no stake locked")
            self._report(Notice(f"job {job_id}: {text} ({occupancy_of(self._client, job_id)})", Topic.AWAITING_SEAT))

            # A trainer that was started for one job stays with the job that owes it pay.
            may_move = self._options.follow or (self._options.job_id is None and not had_seat)
            decided = monitor.until(lambda: not session.awaits_seat)
            if not may_move:
                await decided
            elif other := await race(decided, monitor.retry(lambda: self._finder.until_seat_elsewhere(self.job))):
                self._report(Notice(f"job {job_id} gave this trainer no place; job {other} has one", Topic.MOVED_ON))
                session.stop_reason = StopReason.MOVED_ON
                return

            if self._host.peer_id in monitor.active:
                self._finder.search.reset()
                self._report(Notice(f"job {job_id}: got a place ({occupancy_of(self._client, job_id)})", Topic.SEATED))

    async def _give_up_if_stalled(self) -> None:
        """Look for other work once the job has paid next to nothing for a while, unless the operator chose the job."""
        spec = self.job.spec
        step_seconds = estimate(spec, self.job.terms, self._session.samples_per_s, 0, 0).slow_link_seconds / spec.steps
        while self._options.follow:
            credited = self._session.credited
            had_begun = self._has_begun()
            seconds = STALL_SECONDS + 10 * step_seconds if had_begun else self._formation_seconds()
            # Windows' clock runs on while the computer sleeps. A night then counts as one part, and not as a stall.
            for _ in range(STALL_PARTS):
                await asyncio.sleep(seconds / STALL_PARTS)
            hourly_pay = (self._session.credited - credited) * self.job.terms.rate_per_sample * 3600 / seconds
            is_unpaid = hourly_pay < MIN_UTILIZATION * self._options.least_hourly_pay(self._client)
            if not is_unpaid or self._has_begun() != had_begun:
                continue
            if not had_begun:
                # The validator or the other trainers may only be offline, so time alone is no reason to leave.
                if await self._monitor.retry(lambda: self._finder.seat_elsewhere(self._job_id, frees_stake=True)):
                    self._session.stop_reason = StopReason.NEVER_BEGAN
                    return
                continue
            # To leave now would be final and free no stake, so whoever stalled the job would have its pay to itself.
            # The trainer stays enrolled instead, and comes back when it has nothing better to do.
            if other := await self._monitor.retry(lambda: self._finder.seat_elsewhere(self._job_id)):
                self._finder.defer(self._job_id, spent=0.0)  # or it would come first again, as a job in progress
                self._report(Notice(f"job {self._job_id} has stalled; job {other} has a free place", Topic.MOVED_ON))
                self._session.stop_reason = StopReason.MOVED_ON
                return

    def _formation_seconds(self) -> float:
        """Return how long to wait for training to begin.

        Leaving before the leader is drawn would favor whoever stays.
        """
        clock = certification_timing.committee_timing(self._client.deployment.chain_id)
        duration = lifecycle.job_state(self._client.history, self._job_id).duration
        return certification_timing.application_seconds(self.job.spec, clock, duration) + FORMATION_SECONDS

    async def _stop_working(self) -> None:
        """Leave a job that is given up, and say what happens next. Raises RegistrationError if it never began."""
        job_id = self._job_id
        stop_reason = self._session.stop_reason
        self._session.unload()
        if stop_reason is StopReason.NEVER_BEGAN:
            if await self._monitor.retry(lambda: asyncio.to_thread(registration.leave_if_unused, self._client, job_id)):
                raise registration.RegistrationError("too few trainers joined, so this one left for another job")
            raise registration.RegistrationError("it began just as this trainer was leaving, so it is tried again")
        if stop_reason is StopReason.DROPPED:
            await self._session.hand_over()  # so that its last steps are certified while it is still a trainer
            await self._monitor.retry(lambda: asyncio.to_thread(registration.leave, self._client, job_id))
            if not await self._monitor.retry(lambda: asyncio.to_thread(registration.has_joined, self._client, job_id)):
                raise registration.RegistrationError("the job was dropped, so this trainer left; nothing stays locked")
            text = f"left job {job_id}; earlier work is still paid"
            text += self._client.about_money(", and the stake returns when it ends")
            self._report(Notice(text, Topic.LEFT))
        if self._client.address in self._monitor.head.expelled:
            text = f"job {job_id}: validators found a false step by this trainer and expelled it"
            self._report(Notice(f"{text}; check this machine with: hydra-node doctor", Topic.EXPELLED))
        text = f"job {job_id}: pay follows once validators have confirmed it; see: hydra-node job show {job_id}"
        if self._host.peer_id in self._monitor.enrollment.applicants:
            text = f"job {job_id} has no work left, and this trainer got no place; nothing was locked"
        self._report(Notice(text, Topic.AWAITING_SETTLEMENT))
        self.idle.set()

    async def _handle_interruption(self) -> None:
        """After an interruption, leave a job that is still unused. Otherwise hand over, and say how to resume."""
        job_id = self._job_id
        is_unused = not self._has_begun() or self._host.peer_id in self._monitor.enrollment.applicants
        try:
            if is_unused and await asyncio.to_thread(registration.leave_if_unused, self._client, job_id):
                self._report(Notice(f"left job {job_id} before working on it; nothing stays locked", Topic.LEFT))
                return
        except (HydraError, OSError) as error:
            self._report(Notice(f"could not leave job {job_id}: {error}"))

        is_safe = self.idle.is_set() or lifecycle.job_state(self._client.history, job_id).ended_at
        task = asyncio.current_task()
        is_impatient = task is not None and task.cancelling() > 1  # a second Ctrl-C
        if not is_safe and not is_impatient:
            with contextlib.suppress(asyncio.CancelledError):  # the caller raises the first one
                is_safe = await self._session.hand_over()
        if not is_safe:
            text = "validators have not certified the last steps; rerun soon, or they will not be paid"
            self._report(Notice(text, Topic.HANDOVER_FAILED))
        option = "" if self._options.follow else f" with --job {job_id}"  # the two cannot be combined
        text = (
            f"to resume, restart the trainer{option} before the job ends. Certified work is paid even if you do not:"
            f" check with `hydra-node job show {job_id}`, and collect with `hydra-node claim`"
        )
        self._report(Notice(text, Topic.INTERRUPTED))

    def _has_begun(self) -> bool:
        return lifecycle.job_state(self._client.history, self._job_id).has_work


async def train(
    host: Host,
    client: ChainClient,
    options: TrainerOptions,
    report: Listener,
    attend: Callable[[set[int]], None] = lambda _: None,
) -> None:
    """Earn pay by training the job that `options` selects or, with `options.follow`, one suitable job after another.

    Args:
        host: The running peer and its block store.
        client: A chain client with the trainer's wallet.
        options: The job, the stake and the resource limits.
        report: Receives the events. A job ends with `Done`, which has its totals.
        attend: Called with the IDs of the jobs in progress whenever they change.

    Raises:
        BannedError: The trainer failed an audit. It takes no further job, but first finishes those in progress.
        HydraError: The job is invalid, or unsuitable for this machine or wallet. With `follow`, that is only reported.
    """
    await asyncio.to_thread(disk.discard_restored_jobs, host.store, options.folder, client.history)
    finder = JobFinder(host, client, options, report, attend)
    while not options.follow:
        trainer = Trainer(finder, await finder.next_job())
        await trainer.run()
        if not trainer.has_moved_on:
            return
        finder.release(trainer.job.job_id)
    bans = asyncio.Queue[BannedError]()

    async def finish(trainer: Trainer) -> None:
        job_id = trainer.job.job_id
        try:
            await trainer.run()
        except HostRestoredError:
            raise  # it concerns all jobs
        except HydraError as error:
            report(Notice(f"job {job_id}: {error}", Topic.JOB_FAILED, job=job_id))
            finder.defer(job_id, RETRY_SECONDS)
            if isinstance(error, BannedError):  # this machine may be faulty
                bans.put_nowait(error)
        finder.release(job_id)
        trainer.idle.set()

    async with asyncio.TaskGroup() as group:
        while True:
            found: ChosenJob | BannedError = await race(bans.get(), finder.next_job())
            if isinstance(found, BannedError):
                break
            trainer = Trainer(finder, found)
            working = group.create_task(finish(trainer))
            try:
                await trainer.idle.wait()
            except asyncio.CancelledError:  # the group would not pass on a second Ctrl-C, which skips the handover
                working.cancel()
                await asyncio.wait([working])
                raise
    raise found
