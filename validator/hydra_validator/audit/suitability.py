"""Whether this validator can audit a training job. All functions may raise UnsuitableJobError."""

import asyncio
import contextlib
from collections.abc import Iterator
from concurrent.futures import Executor
from functools import partial

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.compute.engine.profiler import check_memory, state_bytes
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import INVALID_CONTENT, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.jobs import deterrence, estimate, pace
from hydra_node.protocol.jobs.job import PROGRAM_EXTRA_BYTES, input_bytes, load_spec, pin_inputs
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_validator.audit import sandboxed
from hydra_validator.committee.judge import Services, UnsuitableJobError
from hydra_validator.committee.resources import free_disk
from hydra_validator.committee.retention import input_tag

_SLOWEST_READING = 10**4  # bytes of samples per second
_SLOWEST_LOADING = 10**6  # bytes of memory per second
_DECODED_SIZE = 10  # of graphs and samples, in times their files


@contextlib.contextmanager
def _declining() -> Iterator[None]:
    """Treat every error as permanent, except an unavailable chain, store or file."""
    try:
        yield
    except UnsuitableJobError:
        raise
    except HydraError as error:
        invalid = isinstance(error, (*INVALID_CONTENT, *INVALID_DATA))
        if isinstance(error, StorageError | RpcError | RpcUnavailableError) and not invalid:
            raise
        raise UnsuitableJobError(error.what) from error


@_declining()
def checked_spec(services: Services, job_id: int) -> TrainingSpec:
    """Return a job's spec."""
    return load_spec(services.watch.client, services.host.ipfs, job_id, tag=input_tag(job_id))[0]


def fetch_inputs(services: Services, job_id: int, spec: TrainingSpec) -> None:
    """Download a job's inputs, unless they cannot fit this machine."""
    check_memory(spec, None)
    store = services.host.store
    size = input_bytes(services.host.ipfs, spec)
    missing = {Cid.parse(spec.dataset), Cid.parse(spec.program)} - {tags.read(store, pin)[1] for pin in store.pins()}
    # The data of earlier jobs is never evicted for a new one.
    if missing and estimate.validator_disk_bytes(spec, 2 * size) > free_disk(store):
        raise UnsuitableJobError("not enough disk space")
    pin_inputs(services.host.ipfs, spec, input_tag(job_id))


async def assess(services: Services, setting: sandboxed.Setting, terms: TrainingTerms, thread: Executor) -> float:
    """Try a job before accepting it, and return this machine's samples per second. Downloads block `thread`."""
    job_id = setting.job_id
    spec = setting.spec
    workers = services.workers
    state = job_state(services.watch.client.history, job_id)
    loop = asyncio.get_running_loop()
    with _declining():
        await loop.run_in_executor(thread, checked_spec, services, job_id)  # declining an earlier draw has unpinned it
        ceilings = await loop.run_in_executor(thread, lambda: services.watch.client.ceilings)
        size = await loop.run_in_executor(thread, input_bytes, services.host.ipfs, spec)
        estimate.check_ceilings(ceilings, spec, size)
        await loop.run_in_executor(thread, fetch_inputs, services, job_id, spec)
        if spec.steps * spec.global_batch * terms.rate_per_sample > state.reward - state.validator_fee:
            raise UnsuitableJobError("the reward does not cover the pay for all samples")
        deterrence.check(spec, terms, services.watch.client.currency)

        async with workers.trial():
            memory = _DECODED_SIZE * min(size, PROGRAM_EXTRA_BYTES)
            limits = workers.limits(memory / _SLOWEST_LOADING, memory)
            call = partial(sandboxed.working_bytes, setting)
            working = await workers.run(f"the graphs of job {job_id}", call, limits)
            estimate.check_ceilings(ceilings, spec, 0, working)

            memory += state_bytes(spec) + working
            seconds = size / _SLOWEST_READING + memory / _SLOWEST_LOADING
            limits = workers.limits(min(seconds, state.window), memory)
            rehearsal = partial(sandboxed.rehearse, setting, state.window)
            samples_per_s = await workers.run(f"the model and the samples of job {job_id}", rehearsal, limits)

    clock = pace.clock_of(services.watch.client.deployment.chain_id)
    needed = estimate.shortest_window(spec, samples_per_s, size, clock)
    if state.window < needed:
        raise UnsuitableJobError(f"an audit may take {needed:,} s, but the window is {state.window:,} s")
    needed = estimate.catch_up_seconds(spec, terms, samples_per_s, clock)
    if closing_seconds(state.duration, state.window) < needed:
        raise UnsuitableJobError(
            f"certifying the last steps may take {needed:,} s",
            expected="a window as long, and a duration twice as long",
            remedy="raise --window or --duration",
        )
    return samples_per_s
