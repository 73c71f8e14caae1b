"""Whether this validator can audit a training job. All functions may raise UnsuitableJobError."""

import asyncio
import contextlib
import math
import time
from collections.abc import Iterator
from concurrent.futures import Executor
from functools import partial

from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.errors import HydraError
from hydra_node.jobs import deterrence
from hydra_node.jobs.job import Job, input_bytes, load, load_spec, open_samples
from hydra_node.jobs.planning import estimate
from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import InvalidCidError, MalformedNodeError, StorageError, TooLargeError
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.engine.compute import FlatModel, check_first_gradient
from hydra_node.training.engine.profiler import build_model_within_memory, check_memory, measure, working_bytes
from hydra_validator.audit.follower import evaluated_samples
from hydra_validator.committee.judge import Services, UnsuitableJobError
from hydra_validator.committee.resources import free_disk
from hydra_validator.committee.retention import input_tag

MAX_OPERATIONS_PER_SECOND = 2e11  # more than one processor core achieves
_SLICE_SECONDS = 5


@contextlib.contextmanager
def _declining() -> Iterator[None]:
    """Treat every error as permanent, except an unavailable chain, store or file."""
    try:
        yield
    except UnsuitableJobError:
        raise
    except HydraError as error:
        invalid = isinstance(error, (InvalidCidError, MalformedNodeError, TooLargeError, *INVALID_DATA))
        if isinstance(error, StorageError | RpcError | RpcUnavailableError) and not invalid:
            raise
        raise UnsuitableJobError(error.what) from error


@_declining()
def checked_spec(services: Services, job_id: int) -> TrainingSpec:
    """Return a job's spec."""
    return load_spec(services.watch.client, services.host.ipfs, job_id, tag=input_tag(job_id))[0]


def fetch_job(services: Services, job_id: int) -> Job:
    """Download a job's inputs, unless they cannot fit this machine."""
    spec, ipfs = checked_spec(services, job_id), services.host.ipfs
    check_memory(spec, None)
    store = services.host.store
    missing = {spec.dataset, spec.program} - {str(tags.read(store, pin)[1]) for pin in store.pins()}
    # The data of earlier jobs is never evicted for a new one.
    if missing and estimate.validator_disk_bytes(spec, 2 * input_bytes(ipfs, spec)) > free_disk(store):
        raise UnsuitableJobError("not enough disk space")
    return load(services.watch.client, ipfs, job_id, tag=input_tag(job_id))


def load_model(services: Services, job_id: int) -> tuple[Job, FlatModel]:
    """Return a job and its model, once this machine has passed the self-test and reproduced the first gradient."""
    job = fetch_job(services, job_id)
    return job, _build_model(services, job)


def _build_model(services: Services, job: Job) -> FlatModel:
    model = build_model_within_memory(job.program, services.device)
    check_first_gradient(model, job.samples)
    return model


async def assess(services: Services, job_id: int, thread: Executor) -> tuple[Job, FlatModel, float]:
    """Try a job before accepting it. Return it, its model, and the seconds to audit it. Downloads block `thread`."""
    state, loop = job_state(services.watch.client.history, job_id), asyncio.get_running_loop()
    with _declining():
        await loop.run_in_executor(thread, _check_size, services, job_id)
        job = await loop.run_in_executor(thread, fetch_job, services, job_id)
        if job.spec.steps * job.spec.global_batch * job.terms.rate_per_sample > state.reward - state.validator_fee:
            raise UnsuitableJobError("the reward does not cover the pay for all samples")
        deterrence.check(job.spec, job.terms.rate_per_sample, job.terms.stake, services.watch.client.currency)
        await services.workers.run(partial(_check_memory_ceiling, services, job), trial=True)
        operations = await _mean_operations(services, job)
        _check_window(job.spec, MAX_OPERATIONS_PER_SECOND / max(1.0, operations), state.window)
        evaluations = await services.workers.run(partial(_evaluation_operations, job), trial=True)
        model, samples_per_s = await services.workers.run(partial(_measure, services, job), trial=True)
        _check_window(job.spec, samples_per_s, state.window)
    # The sponsor chooses the evaluation's graphs and samples too, so they are priced by their counted operations.
    evaluation_seconds = evaluations / max(1.0, operations) / samples_per_s
    return job, model, max(estimate.audit_seconds(job.spec, samples_per_s), evaluation_seconds)


def _check_size(services: Services, job_id: int) -> None:
    spec = checked_spec(services, job_id)
    estimate.check_ceilings(services.watch.client.ceilings, spec, input_bytes(services.host.ipfs, spec))


def _check_memory_ceiling(services: Services, job: Job) -> None:
    estimate.check_ceilings(services.watch.client.ceilings, job.spec, 0, working_bytes(job.program))


def _check_window(spec: TrainingSpec, samples_per_s: float, window: int) -> None:
    needed = estimate.audit_window(spec, samples_per_s)
    if needed > window:
        raise UnsuitableJobError(f"an audit may take {needed:,} s, but the window is {window:,} s")


def _evaluation_operations(job: Job) -> int:
    """Check the held-out samples, and return the counted operations of all of the job's evaluations."""
    program, operations = job.program, 0
    for batch in evaluated_samples(job).batches(program.manifest.micro_batch):
        operations += sum(program.graphs[each.bucket].evaluation.operations for each in program.micro_batches(batch))
    return operations * math.ceil(job.spec.steps / job.spec.segment_steps)


async def _mean_operations(services: Services, job: Job) -> float:
    """Check every sample that the job trains on, and return the counted operations of a sample's gradient.

    Timing a few samples would miss rare ones that select a costly graph. The work is done in time slices, so that other
    trials can run in between.
    """
    program = job.program
    operations = samples = 0

    def scan() -> Iterator[None]:
        nonlocal operations, samples
        for batch in open_samples(services.host.ipfs, program).scan(job.spec):
            for micro_batch in program.micro_batches(batch):
                operations += program.graphs[micro_batch.bucket].gradient.operations * micro_batch.samples
            samples += len(batch)
            yield

    def is_unfinished() -> bool:
        deadline = time.monotonic() + _SLICE_SECONDS
        return any(time.monotonic() > deadline for _ in progress)

    progress = scan()
    while await services.workers.run(is_unfinished, trial=True):
        pass
    return operations / (samples * program.manifest.micro_batch)


def _measure(services: Services, job: Job) -> tuple[FlatModel, float]:
    model = _build_model(services, job)
    return model, measure(model, job.samples)
