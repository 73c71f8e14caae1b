"""What a validator needs in order to audit one training job: its files, its journal on disk, and its sandboxes.

The functions at the top check whether this validator can audit the job at all, and raise UnsuitableJobError if not.
"""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from functools import partial
from pathlib import Path

import msgspec

from hydra_node.chain.bindings.events import Accepted, Accused, DrawRequested, JobOpened, VoteOpened
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.compute.engine.precompile import compile_kernels
from hydra_node.compute.engine.profiler import check_memory, state_bytes
from hydra_node.compute.inputs import PROGRAM_EXTRA_BYTES, input_bytes
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.events import Notice
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import INVALID_CONTENT, BlockNotFoundError, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.sandbox_pipe import BlockService
from hydra_node.p2p.exchange.blocks import FETCH_SECONDS
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs import certification_timing, deterrence, estimate
from hydra_node.protocol.jobs.accusation_outcome import open_accusations
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead
from hydra_node.protocol.jobs.job_files import load_spec, pin_inputs, swarm_id
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, SignedStep, fetch_segment, segment_limit
from hydra_node.runner import accusations, disk
from hydra_node.runner.accusations import Judgment
from hydra_node.runner.journal import Journal, PeerJournals, UnavailableError, protocol_name
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.process import CallLimits, Sandbox, SandboxFailedError, start_in_advance
from hydra_node.system.threads import ShrinkingPool
from hydra_validator.audit import sandboxed
from hydra_validator.audit.replay_queue import ReplayQueue
from hydra_validator.committee.downloads import read_chunks
from hydra_validator.committee.judge import Services, UnsuitableJobError, deployment_folder
from hydra_validator.committee.machine import free_disk
from hydra_validator.committee.retention import input_tag, pin_as

_SLOWEST_READING = 10**4  # bytes of samples per second
_SLOWEST_LOADING = 10**6  # bytes of memory per second
_DECODED_SIZE = 10  # the memory of decoded graphs and samples, as a multiple of their file size


@contextlib.contextmanager
def _declining() -> Iterator[None]:
    """Turn every error into UnsuitableJobError, except those that may pass: an unavailable chain, store or file."""
    try:
        yield
    except UnsuitableJobError:
        raise
    except HydraError as error:
        may_pass = isinstance(error, StorageError | RpcError | RpcUnavailableError)
        if may_pass and not isinstance(error, RefusedInputError):
            raise
        raise UnsuitableJobError(error.what) from error


@_declining()
def checked_spec(services: Services, job_id: int) -> TrainingSpec:
    """Download, validate and pin a training job's spec, and return it. This blocks.

    Raises:
        UnsuitableJobError: The spec is invalid.
        StorageError: The spec is unavailable for now.
    """
    return load_spec(services.watch.client, services.host.ipfs, job_id, tag=input_tag(job_id))[0]


def fetch_inputs(services: Services, job_id: int, spec: TrainingSpec) -> None:
    """Download and pin a training job's program and dataset. This blocks.

    Raises:
        InsufficientMemoryError: The job cannot fit this machine's memory.
        UnsuitableJobError: The job cannot fit the disk.
    """
    check_memory(spec, None)
    store = services.host.store
    inputs = disk.StoredInputs.of(spec, input_bytes(services.host.ipfs, spec))
    unpinned = {inputs.dataset, inputs.program} - {tags.read(store, pin)[1] for pin in store.pins()}
    # The data of earlier jobs is never evicted for a new one, which may share its base model with them.
    if unpinned and estimate.validator_disk_bytes(spec, inputs.missing_bytes(store)) > free_disk(store):
        raise UnsuitableJobError("not enough disk space")
    pin_inputs(services.host.ipfs, spec, input_tag(job_id))


async def assess(resources: JobResources, thread: Executor) -> float:
    """Download and try a training job before accepting it, and return how many samples per second this machine replays.

    The blocking downloads run in `thread`.

    Raises:
        UnsuitableJobError: The job is invalid, exceeds the deployment's limits, pays or stakes too little, or allows
            too little time for an audit on this machine.
    """
    services = resources.services
    client = services.watch.client
    job_id = resources.job_id
    spec = resources.spec
    scheduler = services.scheduler
    state = job_state(client.history, job_id)
    loop = asyncio.get_running_loop()
    with _declining():
        await loop.run_in_executor(thread, checked_spec, services, job_id)  # declining an earlier draw has unpinned it
        ceilings = await loop.run_in_executor(thread, lambda: client.ceilings)
        size = await loop.run_in_executor(thread, input_bytes, services.host.ipfs, spec)
        estimate.check_ceilings(ceilings, spec, size)
        start_in_advance(resources.grant, sandboxed.__name__)
        await loop.run_in_executor(thread, fetch_inputs, services, job_id, spec)
        # On a hosted network, accepting the job gives its inputs to its sponsor and trainers. See `protocol.access`.
        for cid in (opening_event(client.history, job_id).terms.spec_cid, spec.program, spec.dataset):
            await services.host.exchange.require_possession(state.sponsor, Cid.parse(cid))
        if spec.steps * spec.global_batch * resources.terms.rate_per_sample > state.reward - state.validator_fee:
            raise UnsuitableJobError("the reward does not cover the pay for all samples")
        deterrence.check_stake(spec, resources.terms, client.currency)

        async with scheduler.trial():
            memory = _DECODED_SIZE * min(size, PROGRAM_EXTRA_BYTES)
            limits = scheduler.limits(memory / _SLOWEST_LOADING, memory)
            call = partial(sandboxed.working_bytes, resources.settings)
            working = await scheduler.run(f"the graphs of job {job_id}", call, limits, resources.grant)
            estimate.check_ceilings(ceilings, spec, 0, working)

            memory += state_bytes(spec) + working
            seconds = size / _SLOWEST_READING + memory / _SLOWEST_LOADING
            limits = scheduler.limits(min(seconds, state.window), memory)
            rehearsal = partial(sandboxed.run_trial, resources.settings, state.window)
            subject = f"the model and the samples of job {job_id}"
            samples_per_s, worst_step_seconds = await scheduler.run(subject, rehearsal, limits, resources.grant)

    clock = certification_timing.committee_timing(client.deployment.chain_id)
    needed = estimate.shortest_window(spec, samples_per_s, size, clock)
    if state.window < needed:
        raise UnsuitableJobError(f"an audit may take {needed:,} s, but the window is {state.window:,} s")
    needed = estimate.catch_up_seconds(spec, resources.terms, samples_per_s, clock)
    if closing_seconds(state.duration, state.window) < needed:
        raise UnsuitableJobError(
            f"certifying the last steps may take {needed:,} s",
            expected="a window as long, and a duration twice as long",
            remedy="raise the job's `window` or `duration`",
        )
    needed = estimate.replay_window(worst_step_seconds)
    if state.window < needed:
        raise UnsuitableJobError(
            f"replaying the costliest step may take {worst_step_seconds:,.0f} s",
            expected=f"a window of at least {needed:,} s",
            remedy="raise the job's `window`, or lower its `max-length`",
        )
    return samples_per_s


TRANSFER_THREADS = 256
"""The most downloads of one job at a time. Each thread only waits, so unavailable files need not make others queue."""
GPU_TIME_SHARE = 0.25
"""The share of a call's time limit that a sandbox with a GPU gets, so that the CPU can still repeat it in time."""
SPARE_STATES = 3
"""The disk space that must be free for a validator to download an accusation's file, in training states.

Such a file is about as large as one state. The space is for the file itself, the last certified state and the final
model, so that accusations cannot crowd out the job's results.
"""


class JobResources:
    """One validator's files and sandboxes for auditing one training job, and its judgments of the job's accusations.

    The program and the model are loaded when they are first needed.

    Attributes:
        window: The job's voting window in seconds.
        tag: The prefix of the tags that pin files until the job ends.
        protocol: The name of the network protocol by which peers serve their journals of the job.
        journal: This validator's checkpoints and steps on disk.
        sources: The journals of the trainers and the other validators.
        settings: The first argument of the functions in `sandboxed`.
        grant: What the sandboxes may access: the job's blocks, and the folder with the journal and the saved steps.
            Only the sandbox with the model may also use a GPU.
    """

    def __init__(self, services: Services, job_id: int, spec: TrainingSpec, terms: TrainingTerms, window: int) -> None:
        client = services.watch.client
        self.services = services
        self.job_id = job_id
        self.spec = spec
        self.terms = terms
        self.window = window
        self.report = partial(services.report_job, job_id)
        self.tag = f"audit/{job_id}"
        self.protocol = protocol_name(swarm_id(client, job_id, 0))
        self.journal = journal_of(services, job_id)
        self.sources = PeerJournals(services.host, self.protocol, spec)
        device_access = DeviceAccess.of(services.device)
        device = "cpu" if device_access is DeviceAccess.CPU else services.device
        folder, encoded = str(self.journal.folder.absolute()), msgspec.json.encode(terms)
        self.settings = sandboxed.JobSettings(job_id, spec, encoded, device, folder, self.tag)
        self._blocks = BlockService(services.host.ipfs, self.tag)
        self._blocks.allow(spec.program, spec.dataset)
        self.grant = SandboxGrant(DeviceAccess.CPU, self.journal.folder.parent, self._blocks.serve, compile_kernels)
        self._limits = services.scheduler.limits(window)  # which suffices for a step
        self._sandbox = Sandbox(self.grant._replace(device_access=device_access))
        self._gpu_turn = asyncio.Lock()  # so that a call which has waited finds out that the GPU was given up
        self._follower_sandbox = Sandbox(self.grant)
        self._has_inputs = False
        # By the whole event, with its block's hash. A reorg can move an accusation past a join, a restart or a
        # slashing, which changes its judgment, and a member that backed the old one would be slashed.
        self._judgments: dict[Accused, Judgment] = {}
        self._delivered: set[Accused] = set()
        self._queue = ReplayQueue(estimate.REPLAY_SHARE * window)
        self._awaiting_replay: list[Accused] = []
        self._replay_limits = services.scheduler.limits(estimate.REPLAY_SHARE * window)
        self._wasted_seconds = defaultdict[str | None, float](float)  # on replays that failed, by `_accusing_member`
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._transfers = ShrinkingPool(TRANSFER_THREADS, "evidence")

    async def compute[T](self, subject: str, call: partial[T], limits: CallLimits | None = None) -> T:
        """Run `call` in the job's sandbox that holds the model, and return its result. See `SandboxScheduler.run`.

        `subject` names the work in errors. The default `limits` suffice for one training step. A sandbox with a GPU
        gets `GPU_TIME_SHARE` of the time. If it fails, the CPU repeats the call at once with the full limits, and runs
        all later ones.
        """
        limits = limits or self._limits
        await self._require_inputs()
        async with self._gpu_turn:
            if self._sandbox.grant.device_access is not DeviceAccess.CPU:
                try:
                    # Not through the scheduler, which would hold the failure of a driver against the subject.
                    return await self._sandbox.call(call, limits._replace(seconds=GPU_TIME_SHARE * limits.seconds))
                except SandboxFailedError as error:
                    self.report(Notice(f"not using the GPU for this job any more: {error.what}"))
                    self._sandbox.grant = self.grant
        return await self._run(subject, _on_cpu(call), self._sandbox, limits)

    async def follow[T](self, subject: str, call: partial[T]) -> T:
        """Run `call` in the job's sandbox that checks new steps, and return its result. See `SandboxScheduler.run`.

        That sandbox is separate from the one with the model, so that checking never waits for a replay.
        """
        return await self._run(subject, call, self._follower_sandbox, self._limits)

    @property
    def is_judging(self) -> bool:
        """Whether an accusation's file has arrived and is waiting to be recomputed.

        Postponed accusations do not count.
        """
        return not all(map(self.is_postponed, self._awaiting_replay))

    def replayed_marker(self, record: bytes) -> Path:
        """Return the path of the empty file which records that the step with this `record` digest has been recomputed.

        Only a hosted network's validator writes these files, in order to report the share of the steps that it has
        checked.
        """
        return self.journal.folder.with_name(f"replayed-{record.hex()}")

    async def _run[T](self, subject: str, call: partial[T], sandbox: Sandbox, limits: CallLimits) -> T:
        await self._require_inputs()
        return await self.services.scheduler.run(f"{subject} of job {self.job_id}", call, limits, sandbox)

    async def _require_inputs(self) -> None:
        if not self._has_inputs:
            await self.transfer(lambda: fetch_inputs(self.services, self.job_id, self.spec))
            self._has_inputs = True

    def close(self) -> None:
        """Close the job's sandboxes, which frees the model's memory. A later call starts them again."""
        self._follower_sandbox.close()
        self._sandbox.close()

    async def transfer[T](self, work: Callable[[], T]) -> T:
        """Run a blocking function that waits for the block store or for peers in a thread, and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._transfers, work)

    async def download_state(self, head: CertifiedHead, is_wanted: Callable[[], bool] = lambda: True) -> bool:
        """Download the training state after the certified step that `head` names from peers, into this validator's
        journal.

        It gives up once `is_wanted` returns False, and returns whether the journal now has the state.
        """

        async def save(peer: str, copy: Journal) -> bool:
            call = partial(sandboxed.import_state, self.settings, str(copy.folder.absolute()), head.step, head.state)
            try:
                return await self.follow(f"{peer}'s state", call)
            except SandboxFailedError as error:
                raise UnavailableError(error.what) from error

        return bool(await self.sources.download_journal(head.step, self.journal, save, is_wanted))

    async def segment(self, certification: Certification) -> list[SignedStep] | None:
        """Download, pin and decode the file with the steps that a certificate covers. Returns None if the file is
        invalid.

        Raises:
            StorageError: The file is unavailable.
        """
        try:
            await self.keep_segment(certification)
            return await self.transfer(lambda: fetch_segment(self.services.host.ipfs, certification))
        except (*INVALID_CONTENT, InvalidEvidenceError):
            return None

    async def keep_segment(self, certification: Certification) -> None:
        """Download and pin the file with the steps that a certificate covers, without decoding it.

        Raises StorageError.
        """
        tag = f"{input_tag(self.job_id)}/segment-{certification.first_step}"
        await self._keep(certification.certificate.segment_cid, segment_limit(certification), tag)

    async def fetch_evidence(self, accused: Accused) -> None:
        """Download and pin the file of an accusation. If the file is invalid, the accusation is judged to prove
        nothing.

        Raises:
            StorageError: The file is unavailable, or the disk has no room for it.
        """
        if accused in self._delivered:
            return
        limit = accusations.max_evidence_bytes(self.spec)
        try:
            await self._keep(accused.cid, limit, accusation_tag(accused), spare_bytes=SPARE_STATES * limit)
        except INVALID_CONTENT:
            self._judgments[accused] = Judgment()
        else:
            self._blocks.allow(accused.cid)
        self._delivered.add(accused)

    def has_judged(self, accused: Accused) -> bool:
        """Return whether this validator has already decided an accusation, so that `judgment` would return at once."""
        return accused in self._judgments

    def is_postponed(self, accused: Accused) -> bool:
        """Return whether an accusation is recomputed only during a vote, because its accuser has wasted too much time.

        A replay that fails costs its accuser nothing, and certificates wait for it, so a series of them could stop the
        job for free. Each committee member may therefore waste the time of one replay in a job, and so may all other
        accusers together. A postponed accusation delays no certificate.
        """
        return self._wasted_seconds[self._accusing_member(accused)] >= self._replay_limits.seconds

    async def judgment(self, accused: Accused, *, in_vote: bool = True) -> Judgment:
        """Decide an accusation by downloading its file and recomputing the accused work, and return who is guilty.

        The judgment is remembered. Accusations wait for their turn in a `ReplayQueue`.

        Raises:
            StorageError: The file is unavailable, or cannot be stored.
            SandboxFailedError: The replay has failed, or it `is_postponed` and this call is not `in_vote`.
        """
        await self.fetch_evidence(accused)
        if accused in self._judgments:
            return self._judgments[accused]
        watch = self.services.watch
        party = self._party(accused)
        parties = {party, *map(self._party, open_accusations(watch.client.history, self.job_id))}
        self._queue.divide(len(watch.find(VoteOpened, job_id=self.job_id)), len(parties))
        self._awaiting_replay.append(accused)
        try:
            while accused not in self._judgments:
                # One at a time, so that a flood takes at most every other turn in the sandbox.
                async with self._queue.turn(party, self.rank(accused)):
                    if accused in self._judgments:
                        break
                    if self.is_postponed(accused) and not in_vote:
                        raise SandboxFailedError("it waits for the next vote, because earlier replays have failed")
                    await self._replay(accused)
        finally:
            self._awaiting_replay.remove(accused)
        return self._judgments[accused]

    async def _replay(self, accused: Accused) -> None:
        """Record an accusation's judgment, unless its replay has to make way for another party's."""
        case = await self.transfer(lambda: accusations.AccusationContext.of(self.services.watch.client, accused))
        call = partial(sandboxed.judge, self.settings, case)
        # The previous replay may have cost the sandbox its model, and this party's share must not pay for that.
        await self.compute("the model", partial(sandboxed.load_model, self.settings))

        async def judge() -> None:
            self._judgments[accused] = await self.compute(f"accusation {accused.number}", call, self._replay_limits)

        started = time.monotonic()
        try:
            await race(judge(), self._queue.until_displaced(self._party(accused)))
        finally:
            # Also after an interruption, or two accusers could keep each other from ever reaching the time limit.
            if accused not in self._judgments:
                self._wasted_seconds[self._accusing_member(accused)] += time.monotonic() - started

    def rank(self, accused: Accused) -> tuple[int, ...]:
        """Return the sort key that orders a job's accusations for recomputation, lowest first.

        Postponed accusations (see `is_postponed`) come last. Otherwise, accusations by committee members precede those
        of others, and within each group every accuser's first accusation precedes anybody's second. An accuser that
        sends many thus mostly delays its own. All validators get the same order, unless they have postponed different
        ones.
        """
        own = self.services.watch.find(Accused, job_id=self.job_id, accuser=accused.accuser)
        turn = sum(each.number < accused.number for each in own)
        is_outsider = self._accusing_member(accused) is None
        return self.is_postponed(accused), is_outsider, turn, accused.number

    def _party(self, accused: Accused) -> str | None:
        """Return the accuser's wallet if it has its own share in the `ReplayQueue`."""
        if self.services.watch.find(JobOpened, job_id=self.job_id, sponsor=accused.accuser):
            return accused.accuser
        return self._accusing_member(accused)

    def _accusing_member(self, accused: Accused) -> str | None:
        """Return the accuser's wallet if it is on the committee. Any other wallet can be replaced at no cost."""
        find = partial(self.services.watch.find, job_id=self.job_id)
        if find(Accepted, validator=accused.accuser, draw=len(find(DrawRequested))):
            return accused.accuser
        return None

    async def _keep(self, cid: str, limit: int, tag: str, spare_bytes: int = 0) -> None:
        """Fetch a file like `read_chunks`, as long as `spare_bytes` of the disk stay free, and pin it under `tag`."""
        host = self.services.host
        root = Cid.parse(cid)
        while True:
            async with contextlib.aclosing(read_chunks(host, root, limit, FETCH_SECONDS, [])) as chunks:
                async for _ in chunks:
                    if spare_bytes and await self.transfer(lambda: free_disk(host.store)) < spare_bytes:
                        raise StorageError(f"the disk has no room for {cid}", remedy="free up space")
            # Deleting another party's file may just have removed blocks that the two share.
            with contextlib.suppress(BlockNotFoundError):
                return await self.transfer(lambda: pin_as(host, tag, root))


def _on_cpu[T](call: partial[T]) -> partial[T]:
    """Return the same call with the CPU as the device of its `JobSettings`, which may predate a GPU's failure."""
    arguments = [each._replace(device="cpu") if isinstance(each, sandboxed.JobSettings) else each for each in call.args]
    return partial(call.func, *arguments, **call.keywords)


def accusation_tag(accused: Accused) -> str:
    """Return the name under which an accusation's file is protected from garbage collection in the block store.

    The name consists of the job's ID and the accusation's number. It holds no text from the accuser, who could
    otherwise make it collide with the name of another file.
    """
    return f"audit/{accused.job_id}/accusation-{accused.number}"


def journal_of(services: Services, job_id: int) -> Journal:
    """Return this validator's journal of a training job, which holds its checkpoints and steps on disk. This blocks."""
    return Journal(deployment_folder(services, "audit") / f"job-{job_id}" / "journal")
