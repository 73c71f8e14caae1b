"""A job in its sandbox gives the same bits, outlasts its child, and is dropped only by its own fault."""

import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.profiler import InsufficientMemoryError
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.compute.inputs import open_samples
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.gateway.pay import tracing
from hydra_node.gateway.protocol import result_digest
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.runner.sandbox import JobSandbox, RunawayJobError
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_node.trainer.selection import JOB_FAULTS
from tests.support import sandbox as hostile
from tests.support.ipfs.server import serving
from tests.support.training.in_process_swarm import one_step
from tests.support.training.programs import mlp_program, publish
from tests.support.validator.validators import eventually

GRADIENT = "hydra_node.compute.engine.model.FlatModel.gradient"


@pytest.fixture(scope="module")
def ipfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IpfsClient]:
    with serving(BlockStore(tmp_path_factory.mktemp("store"))) as server, IpfsClient(server.api) as client:
        yield client


@pytest.fixture(scope="module")
def program(ipfs: IpfsClient) -> Program:
    columns = [Column("X", "array", shape=(6,), dtype="float32"), Column("y", "category", "label", names=("a", "b"))]
    features = np.random.default_rng(0).random((200, 6), np.float32)
    dataset = sharded.write(ipfs, columns, ({"X": x, "y": int(x[0] > 0.5)} for x in features), license_name="MIT")
    made = mlp_program((6,), (512, 512), 2, dropout=0.1, dataset=str(dataset), global_batch=1000)
    return publish(ipfs, made)


@pytest.fixture
def sandbox(monkeypatch: pytest.MonkeyPatch) -> Iterator[JobSandbox]:
    monkeypatch.setattr("hydra_node.runner.budget.RESERVE_SECONDS", 0.5)
    with JobSandbox() as sandbox:
        yield sandbox


def child_of(sandbox: JobSandbox) -> psutil.Process:
    return psutil.Process(sandbox.read(partial(hostile.process_id)))


def test_the_bits_are_the_same_even_after_a_kill(
    ipfs: IpfsClient, program: Program, sandbox: JobSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    train, _ = open_samples(ipfs, program).split(program.spec)
    expected = result_digest(contribution(FlatModel.of(program), train.draw_first(program.spec, 90)))
    for parser in ("compute.exact.graph.Graph.from_bytes", "compute.engine.serialization.load"):
        monkeypatch.setattr(f"hydra_node.{parser}", None)  # only the child may use them
    monkeypatch.setattr(sharded.DatasetReader, "take", None)

    model, samples = sandbox.open(ipfs, program.spec, WorkerOptions())
    for _ in range(2):
        assert result_digest(contribution(model, samples.draw_first(program.spec, 90))) == expected
        child_of(sandbox).kill()


def test_a_dataset_that_is_larger_than_declared_is_not_read_to_its_end(ipfs: IpfsClient, sandbox: JobSandbox) -> None:
    shape = (25_000,)
    columns = [Column("X", "array", shape=shape, dtype="float32"), Column("y", "category", "label", names=("a", "b"))]
    features = np.random.default_rng(0).random((150, *shape), np.float32)
    honest = sharded.write(ipfs, columns, ({"X": x, "y": 0} for x in features), license_name="MIT")
    manifest: Any = ipfs.get_node(honest)
    manifest["partitions"][0]["nbytes"] = 1
    program = publish(ipfs, mlp_program(shape, (2,), 2, dataset=str(ipfs.put_node(manifest))))
    _, samples = sandbox.open(ipfs, program.spec, WorkerOptions())
    with pytest.raises(JOB_FAULTS, match="too large"):
        list(samples.batches(10))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("effect", "reason"), [("hang", "CPU time"), ("exhaust_memory", "MB of memory"), ("crash", "crashed 3 sandboxes")]
)
def test_a_runaway_job_is_dropped_and_leaves_no_process(
    ipfs: IpfsClient, program: Program, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, effect: str, reason: str
) -> None:
    if effect == "hang":
        monkeypatch.setattr("hydra_node.runner.budget.RESERVE_SECONDS", 0.5)
    hostile.sabotage(monkeypatch, tmp_path, (GRADIENT, "", effect))
    children = set(psutil.Process().children())
    with JobSandbox() as sandbox:
        model, samples = sandbox.open(ipfs, program.spec, WorkerOptions())
        with pytest.raises(RunawayJobError, match=reason):
            model.gradient(samples.draw_first(program.spec, 1))
        assert set(psutil.Process().children()) <= children


@pytest.mark.slow
def test_many_small_overruns_add_up(ipfs: IpfsClient, program: Program, sandbox: JobSandbox) -> None:
    sandbox.open(ipfs, program.spec, WorkerOptions())
    with pytest.raises(RunawayJobError, match="counted CPU time"):
        list(map(partial(sandbox.compute, buckets=[]), 200 * [partial(hostile.compute_for, 0.03)]))


@pytest.mark.slow
def test_tracing_outlasts_a_gradient_that_is_slower_than_counted(
    ipfs: IpfsClient, program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_node.runner.budget.RESERVE_SECONDS", 0.1)
    with JobSandbox(extra_seconds=tracing.EXTRA_SECONDS) as sandbox:
        sandbox.open(ipfs, program.spec, WorkerOptions())
        sandbox.compute(partial(hostile.compute_for, 0.5), buckets=[])


@pytest.mark.slow
def test_a_machine_that_sleeps_keeps_its_job(ipfs: IpfsClient, program: Program, sandbox: JobSandbox) -> None:
    model, samples = sandbox.open(ipfs, program.spec, WorkerOptions())
    batch, child = samples.draw_first(program.spec, 1), child_of(sandbox)
    child.suspend()
    with ThreadPoolExecutor(1) as thread:
        computing = thread.submit(model.gradient, batch)
        time.sleep(3)  # several times the call's limit
        child.resume()
        assert computing.result().vector.any()
    assert child_of(sandbox) == child


@pytest.mark.slow
async def test_closing_ends_a_call(ipfs: IpfsClient, program: Program, sandbox: JobSandbox) -> None:
    sandbox.open(ipfs, program.spec, WorkerOptions())
    child = child_of(sandbox)
    marker = Path(sandbox.read(partial(hostile.environment))["NUMBA_CACHE_DIR"], "x")
    with ThreadPoolExecutor(1) as thread:
        hanging = thread.submit(sandbox.read, partial(hostile.hang_after_creating, str(marker)))
        await eventually(marker.exists, "the hang")
        sandbox.close()
        assert not child.is_running()
        assert isinstance(hanging.exception(), CancelledError)


@pytest.mark.slow
async def test_the_timing_and_the_cpu_limit_cover_the_child(
    ipfs: IpfsClient, program: Program, sandbox: JobSandbox
) -> None:
    worker, reports = WorkerOptions(cpu_limit=0.1), list[StepReport]()
    model, samples = sandbox.open(ipfs, program.spec, worker)
    child = child_of(sandbox)
    with TrainingWorkload(model, samples, "a", options=worker, observer=reports.append) as workload:
        await workload.contribute(0, ())  # waits for the warm-up
        before = child.cpu_times().user
        await one_step(0, {"a": workload}, {})
    timing = reports[0].timing
    assert timing is not None
    assert timing.cpu >= child.cpu_times().user - before - 0.02 > 0
    assert timing.cpu / (timing.ended - timing.started) <= 0.11

    batch = samples.draw_first(program.spec, 4000)
    started, before = time.perf_counter(), sandbox.cpu_seconds
    model.gradient(batch)
    assert (sandbox.cpu_seconds - before) / (time.perf_counter() - started) <= 0.15, "no pause within a gradient"


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.1, 1.05])
def test_a_tight_memory_limit_is_no_fault_of_the_job(
    ipfs: IpfsClient, program: Program, sandbox: JobSandbox, share: float
) -> None:
    limit = int(share * psutil.Process().memory_info().rss)
    with pytest.raises(InsufficientMemoryError):
        sandbox.open(ipfs, program.spec, WorkerOptions(memory_limit=limit))


def test_a_machine_that_can_start_no_child_does_not_blame_the_job(
    ipfs: IpfsClient, program: Program, sandbox: JobSandbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_bytes(b"import os; os._exit(1)")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SandboxFailedError, match="this machine"):
        sandbox.open(ipfs, program.spec, WorkerOptions())
