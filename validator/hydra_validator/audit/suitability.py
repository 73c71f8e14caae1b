"""Whether this validator can audit a training job. All functions may raise UnsuitableJobError."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Iterator
from concurrent.futures import Executor
from functools import partial
from typing import TYPE_CHECKING

from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job, input_bytes, load, load_spec, open_samples
from hydra_node.jobs.planning import estimate
from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import InvalidCidError, MalformedNodeError, StorageError, TooLargeError
from hydra_node.training.config.spec import TrainingSpec
from hydra_validator.audit.evidence import Store
from hydra_validator.committee.judge import Services, UnsuitableJobError
from hydra_validator.committee.resources import free_disk
from hydra_validator.committee.retention import input_tag

if TYPE_CHECKING:
    from hydra_validator.audit.replay import Auditor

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
    # Imported lazily, so that an idle validator does not load torch.
    from hydra_node.training.engine.profiler import check_memory

    spec, ipfs = checked_spec(services, job_id), services.host.ipfs
    check_memory(spec, None)
    store = services.host.store
    missing = {spec.dataset, spec.weights} - {"", *(str(tags.read(store, pin)[1]) for pin in store.pins())}
    # The data of earlier jobs is never evicted for a new one.
    if missing and estimate.estimate(spec, math.inf, 2 * input_bytes(ipfs, spec), 0).disk_bytes > free_disk(store):
        raise UnsuitableJobError("not enough disk space")
    return load(services.watch.client, ipfs, job_id, tag=input_tag(job_id))


def build_auditor(services: Services, job: Job, store: Store) -> Auditor:
    """Build a job's model and repeat its calibration."""
    from hydra_validator.audit.replay import Auditor

    return Auditor(job.task, job.samples, store, services.device)


async def assess(services: Services, job_id: int, store: Store, thread: Executor) -> tuple[Auditor, float]:
    """Return a job's auditor and the seconds that it needs for the whole job. Downloads block only `thread`."""
    state, loop = job_state(services.watch.client.history, job_id), asyncio.get_running_loop()
    trial = not state.started_at  # a juror tries even a job that it would have declined
    with _declining():
        if trial:
            await loop.run_in_executor(thread, _check_size, services, job_id)
        job = await loop.run_in_executor(thread, fetch_job, services, job_id)
        if trial:
            if job.spec.steps * job.spec.global_batch * job.terms.rate_per_sample > state.reward - state.validator_fee:
                raise UnsuitableJobError("the reward does not cover the pay for all samples")
            await _check_samples(services, job)
        work = partial(_measure, services, job, store, state.window if trial else None)
        return await services.workers.run(work, trial=trial)


def _check_size(services: Services, job_id: int) -> None:
    spec = checked_spec(services, job_id)
    estimate.check_ceilings(services.watch.client.deployment.chain_id, spec, input_bytes(services.host.ipfs, spec))


async def _check_samples(services: Services, job: Job) -> None:
    """Read every sample that the job trains on, in time slices so that other trials can run in between."""

    def scan() -> Iterator[object]:
        yield from open_samples(services.host.ipfs, job.task).scan(job.spec)

    def is_unfinished() -> bool:
        deadline = time.monotonic() + _SLICE_SECONDS
        return any(time.monotonic() > deadline for _ in batches)

    batches = scan()
    while await services.workers.run(is_unfinished, trial=True):
        pass


def _measure(services: Services, job: Job, store: Store, window: int | None) -> tuple[Auditor, float]:
    from hydra_node.training.engine.calibration import check_local_steps
    from hydra_node.training.engine.compute import model_errors
    from hydra_node.training.engine.profiler import activation_bytes, measure

    auditor, chain_id = build_auditor(services, job, store), services.watch.client.deployment.chain_id
    speed = measure(auditor.model, job.spec, job.samples).samples_per_s
    if window is not None:
        activations = activation_bytes(auditor.model, job.task.largest(job.samples.draw_first(job.spec, 1)))
        estimate.check_ceilings(chain_id, job.spec, activation_bytes=activations)
        if (needed := estimate.audit_window(job.spec, speed)) > window:
            raise UnsuitableJobError(f"an audit may take {needed:,} s, but the window is {window:,} s")
        with model_errors():
            check_local_steps(auditor.model, job.samples)
    return auditor, estimate.audit_seconds(job.spec, speed)
