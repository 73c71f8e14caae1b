"""Whatever a GPU does inside a sandbox, the trainer signs the CPU's bits, and the job is not blamed."""

import asyncio
import os
import sys
import time
from functools import partial
from types import SimpleNamespace

import psutil
import pytest

from hydra_node.compute.engine.workload import TrainingWorkload, WorkerOptions
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.guard import CardFault
from hydra_node.gateway.protocol import result_digest
from hydra_node.runner import budget as limits
from hydra_node.runner.local_training import run_stoppable, train_alone
from hydra_node.runner.sandbox import CacheGrant, JobSandbox, TooSlowWithoutGpuError
from hydra_node.system import extras
from hydra_node.system.sandbox import card_memory
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.device_names import own_device
from hydra_node.system.sandbox.process import CallLimits, call_once
from hydra_validator.audit import job_resources
from hydra_validator.audit import sandboxed as audit
from tests.support.exact import fake_cards
from tests.support.exact.fake_cards import FAULTS, FakeCard
from tests.support.validator.recorded_job import recorded_job
from tests.support.validator.scripted_swarm import DATA, spec

ON_CARD = WorkerOptions(device="cuda:0")
BATCH = DATA.draw_first(spec(), 12)


@pytest.fixture
def job(tmp_path):
    with recorded_job(tmp_path) as made:
        yield made


@pytest.fixture
def install(monkeypatch, tmp_path):
    return partial(fake_cards.install_in_sandboxes, monkeypatch, tmp_path)


def lines_about_cards(caplog):
    return [line for line in caplog.messages if "GPU" in line]


def has_cpu_bits(job, model):
    return result_digest(model.gradient(BATCH)) == result_digest(job.model.gradient(BATCH))


@pytest.mark.parametrize("fault", [*FAULTS, "crashing driver"])
async def test_no_fault_reaches_a_contribution(job, install, caplog, tmp_path, fault):
    async def contribute(model):
        workload = TrainingWorkload(model, DATA, "me")  # without its warm-up, which would meet the fault first
        given = await workload.contribute(0, ((0, 12),))
        return given.vector.tobytes(), given.attachment

    install(FakeCard(fault, healthy_runs=0 if fault == "flipped bit" else 3))
    kept = tmp_path / "cache" / "result of the card"
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD, CacheGrant(kept.parent))
        kept.touch()
        assert model.device == "cuda:0"
        assert await contribute(model) == await contribute(job.model)
        assert model.device == "cpu"

    is_wrong = fault in ("wrong kernel", "flipped bit")
    assert kept.exists() != is_wrong
    with JobSandbox() as sandbox:
        assert sandbox.open(job.ipfs, job.job.spec, ON_CARD)[0].device == ("cpu" if is_wrong else "cuda:0")
    (line,) = lines_about_cards(caplog)
    assert line.startswith("not using the GPU cuda:0: ")


def test_auto_takes_the_cards_that_work_and_only_for_a_large_job(job, install, monkeypatch):
    install(FakeCard(), FakeCard("lost device"))
    with JobSandbox() as sandbox:
        assert sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="auto"))[0].device == "cpu"
    monkeypatch.setattr(devices, "for_work", lambda requested, *_: requested)
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="auto"))
        assert model.device == "cuda:0,cuda:1"
        assert has_cpu_bits(job, model) and model.device == "cuda:0"


def test_a_card_that_the_real_driver_cannot_find_leaves_the_job_to_the_cpu(job, caplog):
    if not extras.installed(extras.Extra.GPU):
        pytest.skip("CUDA needs the extra gpu")
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="cuda:99"))
        assert has_cpu_bits(job, model) and model.device == "cpu"
    (line,) = caplog.messages
    assert line.startswith("not using the GPU cuda:99: ")


def test_the_cpu_confirms_a_result_and_the_card_goes_on(job, install):
    install(FakeCard("always wrong"))
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD)
        with model.on_cpu():
            assert has_cpu_bits(job, model)
        assert not has_cpu_bits(job, model)


@pytest.mark.slow
def test_a_wait_for_the_card_counts_although_it_takes_no_cpu_time(job, install, monkeypatch, caplog):
    install(FakeCard("endless wait"))
    seconds = limits.ResourceBudget.seconds
    monkeypatch.setattr(
        limits.ResourceBudget, "seconds", lambda self, *given, **named: 1 if self.is_on_gpu else seconds(self, *given)
    )
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD)
        assert has_cpu_bits(job, model) and model.device == "cpu"
    (line,) = lines_about_cards(caplog)
    assert "busy, or too slow" in line


@pytest.mark.slow
def test_the_driver_tells_how_much_of_the_card_a_sandbox_holds(job, install, monkeypatch, caplog):
    install(FakeCard("endless wait"))
    nvml = SimpleNamespace(
        NVMLError=OSError,
        nvmlDeviceGetCount=lambda: 1,
        nvmlDeviceGetHandleByIndex=int,
        nvmlDeviceGetComputeRunningProcesses=lambda _: [
            SimpleNamespace(pid=1, usedGpuMemory=None),
            *(SimpleNamespace(pid=each.pid, usedGpuMemory=8 * 10**9) for each in psutil.Process().children()),
        ],
    )
    monkeypatch.setattr(card_memory, "_library", lambda: nvml)
    assert card_memory.held_by(1) == card_memory.held_by(os.getpid()) == 0
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD)
        assert has_cpu_bits(job, model) and model.device == "cpu"
    (line,) = lines_about_cards(caplog)
    assert "MB of the GPU's memory" in line


@pytest.mark.slow
def test_the_owners_limit_covers_the_time_on_the_card(job, install):
    install(FakeCard())
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="cuda:0", cpu_limit=0.2))
        sandbox.read(partial(fake_cards.slow_down, 0.05))
        started, counted = time.perf_counter(), sandbox.cpu_seconds
        model.gradient(BATCH)  # in four runs or more
        assert time.perf_counter() - started >= 4 * 0.05 / 0.2
        assert sandbox.cpu_seconds - counted >= 0.19


def test_a_cpu_that_cannot_keep_up_does_not_begin(job, install):
    install(FakeCard("lost device"))
    with JobSandbox() as sandbox:
        sandbox.patience = 0.0
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD)
        with pytest.raises(TooSlowWithoutGpuError, match="without its GPU"):
            model.gradient(BATCH)


def test_a_card_that_has_never_worked_is_not_missed(job, install):
    install(FakeCard())
    with JobSandbox() as sandbox:
        sandbox.patience = 0.0
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="cuda:1"))
        assert has_cpu_bits(job, model) and model.device == "cpu"


def test_a_job_gives_up_a_card_that_proves_wrong_elsewhere(job, install):
    install(FakeCard("always wrong"))
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, ON_CARD)
        devices.remember_fault(CardFault("cuda:0", "its exp differs", is_wrong=True))
        assert has_cpu_bits(job, model) and model.device == "cpu"


async def test_a_local_job_follows_the_setting_and_ends_with_the_same_bits(job, monkeypatch, tmp_path):
    card = FakeCard()
    fake_cards.install(monkeypatch.setattr, card)

    async def train(device):
        own_device.set(lambda: device)
        run = partial(
            train_alone, job.ipfs, job.job.spec, tmp_path / device[:3], 1, print, should_stop=lambda *_: False
        )
        return (await run_stoppable(run)).digest(), card.runs

    on_cpu, on_card = await train("cpu"), await train("cuda:0")
    assert on_card[0] == on_cpu[0] and on_cpu[1] == 0 < on_card[1]


@pytest.mark.parametrize(("fault", "share"), [("crashing driver", 0.25), ("endless wait", 0.005)])
async def test_a_validator_whose_card_fails_repeats_the_call_on_the_cpu(job, install, monkeypatch, fault, share):
    install(FakeCard(fault))
    monkeypatch.setattr(job_resources, "GPU_TIME_SHARE", share)
    job.resources.services.device = "cuda:0"
    resources = job.new_resources()
    load = partial(audit.load_model, resources.settings)
    allowed = CallLimits(600, 4 * 10**9)
    try:
        async with asyncio.timeout(allowed.seconds / 4):
            sizes = await asyncio.gather(*(resources.compute("the model", load, allowed) for _ in range(2)))
        assert sizes == [job.model.size] * 2
        assert await resources.compute("the model", load) == job.model.size
    finally:
        resources.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux confines a sandbox")
def test_nvidias_compiler_works_without_starting_a_process():
    pytest.importorskip("cuda.bindings.nvrtc", reason="CUDA needs the extra gpu")
    cubin = call_once(partial(fake_cards.compile_a_kernel), CallLimits(120, 2**31), SandboxGrant(DeviceAccess.CUDA))
    assert cubin.startswith(b"\x7fELF")
