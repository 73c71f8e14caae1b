"""An OpenCL device gives the CPU's bits, or the CPU does the work. Without a GPU, PoCL stands in for one."""

import logging
import shutil
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest

from hydra_node import Client
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.compute.exact import devices, self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.execution import CPU, DeviceError
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.opencl import renderer
from hydra_node.compute.exact.weights import Encoding, encode
from hydra_node.roles.participant import diagnostics
from tests.support.exact import architectures, opencl
from tests.support.exact.opencl import DEVICE, limited, require_opencl
from tests.support.paths import ROOT
from tests.support.seeds import SEED
from tests.support.validator.audited_job import RATE, Seat, audited_job
from tests.support.validator.validators import running_world

pytestmark = pytest.mark.slow
GRAPHS = 40  # fewer than for the other executors, because a driver takes seconds to compile each
SEEDS = range(SEED * GRAPHS, (SEED + 1) * GRAPHS)


@pytest.fixture(autouse=True)
def driver():
    require_opencl()


@pytest.fixture
def world(tmp_path):
    yield from running_world(tmp_path, block_time=0, appeal_seconds=0, grace_seconds=900)


def fallbacks(caplog):
    return [text for name, level, text in caplog.record_tuples if name == devices.__name__ and level >= logging.WARNING]


def layers():
    """Return a graph whose results of 192 kB are alive together, its input and its frozen weights."""
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (1, 70, 130))
    weight = builder.input("weight", ValueKind.FLOAT, (1, 700, 130))
    products = [matmul(values + shift, weight) for shift in range(4)]
    graph = builder.finish({"result": sum(products[1:], products[0]), "sums": products[0].sum([2])})
    random = np.random.default_rng(0)
    arrays = {name: random.standard_normal(shape, np.float32) for name, (_, shape) in graph.inputs.items()}
    return graph, {"values": arrays["values"]}, {"weight": encode(arrays["weight"], Encoding.BFLOAT16)}


def totals_after(runs, runner, graph, inputs):
    totals = runner.run(graph, inputs)
    for _ in range(runs - 1):
        runner.accumulate(graph, inputs, totals)
    return {name: self_test.digest(total) for name, total in totals.items()}


def test_the_device_passes_the_self_test_and_is_used():
    graph, inputs, frozen = layers()
    tested = devices.tested_executor(frozen, DEVICE)
    assert totals_after(3, tested, graph, inputs) == totals_after(3, executor(frozen), graph, inputs)
    assert tested.device == DEVICE


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_graph_gives_the_bits_of_the_cpu(seed):
    assert opencl.differing_outputs(seed) == []


@pytest.mark.parametrize("name", architectures.ARCHITECTURES)
def test_an_architecture_trains_to_the_digest_of_the_cpu(name, caplog):
    on_device, on_cpu = (architectures.train(architectures.build(name), 5, device) for device in (DEVICE, CPU))
    assert fallbacks(caplog) == []
    assert on_device == on_cpu


@pytest.mark.timeout(3600)  # Oclgrind interprets every instruction, and some seeds draw large graphs
def test_oclgrind_finds_no_race_and_no_stray_access(tmp_path):
    if not shutil.which("oclgrind"):
        pytest.skip("Oclgrind is not installed")
    log = tmp_path / "findings"
    checks = ["oclgrind", "--data-races", "--uniform-writes", "--log", str(log)]
    command = [*checks, sys.executable, "-m", opencl.__name__, *map(str, SEEDS[:12])]
    assert "Oclgrind" in subprocess.check_output(command, cwd=ROOT, text=True)
    assert log.read_text() == ""


def test_narrow_strips_of_a_weight_change_no_bit(monkeypatch):
    monkeypatch.setattr(planner, "_MIN_STRIP_PANELS", 1)
    monkeypatch.setattr("hydra_node.compute.exact.opencl.renderer._STRIP_BYTES", 125_000)
    graph, inputs, frozen = layers()
    small = executor(frozen, DEVICE)
    assert totals_after(2, small, graph, inputs) == totals_after(2, executor(frozen), graph, inputs)


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"buffer_bytes": 100_000}, "a buffer holds at most"),
        ({"memory_bytes": 500_000}, "does not fit"),
        ({"parameters": 3}, "parameters"),
        ({"missing": ("subnormal numbers",)}, "lacks subnormal numbers"),
    ],
)
def test_the_cpu_replaces_a_device_that_is_too_small(caplog, limits, reason):
    graph, inputs, frozen = layers()
    self_test.check(DEVICE)
    with limited(**limits):
        tested = devices.tested_executor(frozen, DEVICE)
    assert totals_after(2, tested, graph, inputs) == totals_after(2, executor(frozen), graph, inputs)
    (warning,) = fallbacks(caplog)
    assert reason in warning and tested.device == CPU


def test_the_cpu_takes_over_from_a_driver_that_fails_during_a_run(caplog):
    import pyopencl as cl

    graph, inputs, frozen = layers()
    tested = devices.tested_executor(frozen, DEVICE)
    totals = tested.run(graph, inputs)
    wait = cl.wait_for_events

    def fail_at_the_end(events):
        wait(events)
        cl.Buffer(events[0].context, cl.mem_flags.READ_WRITE, 0)  # which no driver accepts

    with mock.patch.object(cl, "wait_for_events", fail_at_the_end):
        tested.accumulate(graph, inputs, totals)
    expected = totals_after(2, executor(frozen), graph, inputs)
    assert {name: self_test.digest(total) for name, total in totals.items()} == expected
    (warning,) = fallbacks(caplog)
    assert "INVALID_BUFFER_SIZE" in warning and tested.device == CPU


def test_a_graph_with_too_many_different_chains_is_not_compiled(monkeypatch):
    monkeypatch.setattr("hydra_node.compute.exact.opencl.executor.MAX_SOURCE", 100)
    graph, inputs, frozen = layers()
    with pytest.raises(DeviceError, match="too many"):
        executor(frozen, DEVICE).run(graph, inputs)


def test_a_missing_device_is_replaced_by_the_cpu(caplog):
    assert devices.tested_executor({}, "opencl:99").device == CPU
    assert "there is no device opencl:99" in caplog.text


def test_a_trainer_does_not_start_with_a_device_that_does_not_exist():
    client = mock.Mock(spec=Client, session=None)
    with pytest.raises(DeviceError, match="there is no device opencl:99"):
        Client.train(client, stake="100", device="opencl:99")


def test_doctor_gives_each_device_its_verdict(monkeypatch):
    with limited():
        (finding,) = diagnostics.check_devices()
        assert finding.check == DEVICE and "driver" in finding.found
        assert "passes the self-test" in finding.found and "multiply-adds/s" in finding.found

        self_test.check.cache_clear()
        monkeypatch.setattr(renderer, "BUILD_OPTIONS", renderer.BUILD_OPTIONS + " -cl-fast-relaxed-math")
        (finding,) = diagnostics.check_devices()
        assert "will not be used" in finding.found and "fails the arithmetic self-test" in finding.found
        assert not finding.problem
        assert devices.tested_executor({}, DEVICE).device == CPU


async def test_trainers_on_the_device_and_on_the_cpu_are_paid_in_a_fully_audited_job(world):
    steps, used = 12, []
    gradient = TrainingWorkload.gradient

    def recording(workload, model, *arguments):
        computed = gradient(workload, model, *arguments)
        used.append(model.device)
        return computed

    async with audited_job(world, {"val": Seat()}, "gpu", "cpu", steps=steps, audit_rate=1.0, min_trainers=2) as job:
        with mock.patch.object(TrainingWorkload, "gradient", recording):
            await job.train("gpu", device=DEVICE)
            await job.train("cpu")
            await job.certified(steps)
        profits = [await job.profit(name) for name in ("gpu", "cpu")]
        assert min(profits) > 0 and sum(profits) == steps * job.job.spec.global_batch * RATE
        assert used.count(DEVICE) >= steps
