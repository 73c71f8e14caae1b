"""A GPU's kernels give the CPU's bits, or the CPU does the work. PoCL stands in for a GPU, and NVRTC only compiles."""

import logging
import shutil
import subprocess
import sys
from concurrent.futures import CancelledError
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

from hydra_node import Client
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.compute.exact import devices, self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.execution import (
    CPU,
    DeviceError,
    GraphRun,
    WrongResultError,
    cancellation_check,
    zero_totals,
)
from hydra_node.compute.exact.gpu import cards, checks, planner, products, source
from hydra_node.compute.exact.gpu.compiler import compiler_for
from hydra_node.compute.exact.gpu.renderer import render
from hydra_node.compute.exact.weights import encodings_of
from hydra_node.machine import diagnostics
from scripts import gpu_sweep
from tests.support.exact import architectures, opencl
from tests.support.exact.gpu_graphs import adapted_layers, product_graph
from tests.support.exact.opencl import DEVICE, require_opencl
from tests.support.paths import ROOT
from tests.support.seeds import SEED
from tests.support.validator.audited_job import RATE, Seat, audited_job
from tests.support.validator.validators import running_world

GRAPHS = 40  # fewer than for the other executors, because a driver takes seconds to compile each
SEEDS = range(SEED * GRAPHS, (SEED + 1) * GRAPHS)


@pytest.fixture(autouse=True)
def driver(monkeypatch):
    require_opencl()
    monkeypatch.setattr(devices, "_wrong_cards", {})


@pytest.fixture
def world(tmp_path):
    yield from running_world(tmp_path, block_time=0, appeal_seconds=0, grace_seconds=900)


@pytest.fixture
def recompiled(monkeypatch):
    """Forget the kernels that this process has compiled, until the test ends."""
    monkeypatch.setattr(compiler_for(DEVICE), "_functions", {})


def fallbacks(caplog):
    return [text for name, level, text in caplog.record_tuples if name == devices.__name__ and level >= logging.WARNING]


def digests(totals):
    return {name: self_test.digest(total) for name, total in totals.items()}


def totals_after(runs, runner, graph, inputs):
    totals = runner.run(graph, inputs)
    for _ in range(runs - 1):
        runner.accumulate(graph, inputs, totals)
    return digests(totals)


def step_of(graph, inputs, count):
    """Return micro-batches that share their weights and totals, and whose sum depends on their order."""
    totals = zero_totals(graph)
    return [GraphRun(graph, inputs | {"values": inputs["values"] * np.float32(1.7**n)}, totals) for n in range(count)]


@pytest.mark.parametrize(
    "capability", [75, 86, 90, 120, *(pytest.param(each, marks=pytest.mark.slow) for each in (80, 89, 100))]
)
def test_the_kernels_compile_for_each_generation_of_nvidia_cards(capability):
    from hydra_node.compute.exact.gpu import cuda

    target = source.GpuTarget(cuda.dialect_for(capability), 40, 1 << (16 if capability == 75 else 17), 1 << 40)
    graph, _, frozen = adapted_layers()
    launches = planner.plan(graph, encodings_of(frozen)).launches
    kernels = {call.kernel for launch in launches for call in render(launch, target)}
    code = cuda.machine_code([*kernels.union(products.kernels_for(target))], capability)
    assert code.startswith(b"\x7fELF") and source.kernel_name(len(kernels) - 1).encode() in code


def test_the_sample_of_the_sweep_has_the_digest_of_the_cpu():
    rounds = min(checks.SWEEP_DIGESTS)
    assert list(gpu_sweep.digests(rounds))[-1] == checks.SWEEP_DIGESTS[rounds]


def test_the_device_passes_its_tests_and_is_used():
    graph, inputs, frozen = product_graph()
    tested = devices.tested_executor(frozen, DEVICE)
    assert totals_after(3, tested, graph, inputs) == totals_after(3, executor(frozen), graph, inputs)
    assert tested.device == DEVICE


def test_micro_batches_run_side_by_side_and_are_added_in_order():
    graph, inputs, frozen = adapted_layers()
    on_device, on_cpu = step_of(graph, inputs, 7), step_of(graph, inputs, 7)
    device = executor(frozen, DEVICE)
    device.run(graph, inputs)
    with_one_lane = device.device_bytes
    for _ in range(2):
        device.accumulate_in_order(on_device)
        executor(frozen).accumulate_in_order(on_cpu)
        assert digests(on_device[0].totals) == digests(on_cpu[0].totals)
        inputs["state/up 0"] += 1  # in place, as a step changes the weights
    assert device.device_bytes > 3 * with_one_lane


def test_runs_of_different_graphs_keep_their_own_totals_also_after_a_release():
    (first, first_inputs, first_frozen), (second, second_inputs, frozen) = product_graph(), adapted_layers()
    frozen |= first_frozen
    device = executor(frozen, DEVICE)
    for _ in range(2):
        runs = [GraphRun(*each, zero_totals(each[0])) for each in [(first, first_inputs), (second, second_inputs)] * 3]
        device.accumulate_each(runs, 0)
        assert [digests(run.totals) for run in runs] == [digests(executor(frozen).run(*run[:2])) for run in runs]
        held, free = device.device_bytes, compiler_for(DEVICE).runtime.free_bytes()
        device.release()
        assert device.device_bytes == 0 and compiler_for(DEVICE).runtime.free_bytes() >= free + held


def test_a_canceled_step_leaves_its_totals_and_the_next_step_unharmed():
    graph, inputs, frozen = product_graph()
    device, runs = executor(frozen, DEVICE), step_of(graph, inputs, 5)
    expected = device.run(graph, inputs)
    previous = cancellation_check.set(mock.Mock(side_effect=[None, None, CancelledError]))
    try:
        with pytest.raises(CancelledError):
            device.accumulate_in_order(runs)
    finally:
        cancellation_check.reset(previous)
    assert digests(runs[0].totals) == digests(zero_totals(graph))
    assert digests(device.run(graph, inputs)) == digests(expected)


def test_narrow_strips_and_short_launches_change_no_bit(monkeypatch):
    runtime = compiler_for(DEVICE).runtime
    monkeypatch.setattr(runtime, "target", runtime.target._replace(launch_products=1))
    monkeypatch.setattr(planner, "STRIP_ELEMENTS", 1)
    monkeypatch.setattr(planner, "_MIN_STRIP_ROWS", 301)
    graph, inputs, frozen = product_graph()
    small = executor(frozen, DEVICE)
    assert totals_after(2, small, graph, inputs) == totals_after(2, executor(frozen), graph, inputs)


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("* as_float(left_scale) * as_float(right_scale)", "* (as_float(left_scale) * as_float(right_scale))"),
        ("total = i ? combine(total, terms[i % 16])", "total = i ? combine(total, terms[i % 16 ^ i / 16 % 2])"),
        ("for (uint i = 0; i < 4; i++) peak = max", "for (uint i = 0; i < 3; i++) peak = max"),
    ],
)
def test_a_wrong_kernel_is_refused_before_it_adds_anything(monkeypatch, recompiled, right, wrong):
    header = source.header
    assert right in header("common")
    monkeypatch.setattr(source, "header", lambda name: header(name).replace(right, wrong))
    graph, inputs, frozen = product_graph()
    totals = zero_totals(graph)
    with pytest.raises(WrongResultError, match="other bits"):
        executor(frozen, DEVICE).accumulate(graph, inputs, totals)
    assert digests(totals) == digests(zero_totals(graph))


def test_the_sweep_finds_a_function_that_is_wrong_for_one_number(monkeypatch, recompiled):
    launch, contents = checks.sweep_round()
    number = contents[launch.sinks[0].buffer][12345]
    definitions = source.expressions.definitions()
    start = "FUNCTION int floor_of_float32(int x0) {"
    assert start in definitions
    planted = definitions.replace(start, f"{start} if (x0 == {number}) return 1;")
    monkeypatch.setattr(source.expressions, "definitions", lambda: planted)
    with pytest.raises(WrongResultError, match="for some numbers"):
        checks.check_card.__wrapped__(DEVICE)


@pytest.mark.parametrize(
    ("limits", "reason"),
    [({"memory_bytes": 500_000}, "does not fit"), ({"missing": ("subnormal numbers",)}, "lacks subnormal numbers")],
)
def test_the_cpu_replaces_a_device_that_is_too_small(monkeypatch, caplog, limits, reason):
    graph, inputs, frozen = product_graph()
    devices.tested_executor(frozen, DEVICE).run(graph, inputs)
    card = replace(cards.find(DEVICE), **limits)
    monkeypatch.setattr(compiler_for(DEVICE).runtime, "card", card)
    monkeypatch.setattr(cards, "find", lambda _name: card)
    tested = devices.tested_executor(frozen, DEVICE)
    assert totals_after(2, tested, graph, inputs) == totals_after(2, executor(frozen), graph, inputs)
    (warning,) = fallbacks(caplog)
    assert reason in warning and tested.device == CPU


def test_a_buffer_beyond_the_limit_of_the_driver_is_refused():
    with pytest.raises(DeviceError, match="a buffer holds at most"):
        compiler_for(DEVICE).runtime.allocate(1 << 50)


def test_the_cpu_takes_over_from_a_driver_that_fails_during_a_run(caplog):
    import pyopencl as cl

    graph, inputs, frozen = product_graph()
    tested = devices.tested_executor(frozen, DEVICE)
    totals = tested.run(graph, inputs)
    wait = cl.wait_for_events

    def fail_at_the_end(events):
        wait(events)
        cl.Buffer(events[0].context, cl.mem_flags.READ_WRITE, 0)  # which no driver accepts

    with mock.patch.object(cl, "wait_for_events", fail_at_the_end):
        tested.accumulate(graph, inputs, totals)
    assert digests(totals) == totals_after(2, executor(frozen), graph, inputs)
    (warning,) = fallbacks(caplog)
    assert "INVALID_BUFFER_SIZE" in warning and tested.device == CPU


def test_a_graph_with_too_many_different_chains_is_not_compiled(monkeypatch):
    monkeypatch.setattr("hydra_node.compute.exact.gpu.executor.MAX_SOURCE", 100)
    graph, inputs, frozen = product_graph()
    with pytest.raises(DeviceError, match="too many"):
        executor(frozen, DEVICE).run(graph, inputs)


def test_a_missing_device_is_replaced_by_the_cpu(caplog):
    assert devices.tested_executor({}, "opencl:99").device == CPU
    assert "there is no device opencl:99" in caplog.text


def test_a_trainer_does_not_start_with_a_device_that_does_not_exist(tmp_path):
    client = mock.Mock(spec=Client, session=None, config=mock.Mock(home=tmp_path))
    with pytest.raises(DeviceError, match="there is no device opencl:99"):
        Client.train(client, stake="100", device="opencl:99")


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_graph_gives_the_bits_of_the_cpu(seed):
    assert opencl.differing_outputs(seed) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", architectures.ARCHITECTURES)
def test_an_architecture_trains_to_the_digest_of_the_cpu(name, caplog):
    on_device, on_cpu = (architectures.train(architectures.build(name), 5, device) for device in (DEVICE, CPU))
    assert fallbacks(caplog) == []
    assert on_device == on_cpu


@pytest.mark.slow
@pytest.mark.timeout(3600)  # Oclgrind interprets every instruction, and some seeds draw large graphs
def test_oclgrind_finds_no_race_and_no_stray_access(tmp_path):
    if not shutil.which("oclgrind"):
        pytest.skip("Oclgrind is not installed")
    log = tmp_path / "findings"
    oclgrind = ["oclgrind", "--data-races", "--uniform-writes", "--local-mem-size", "102400", "--log", str(log)]
    command = [*oclgrind, sys.executable, "-m", opencl.__name__, *map(str, SEEDS[:12])]
    assert "Oclgrind" in subprocess.check_output(command, cwd=ROOT, text=True)
    assert log.read_text() == ""


@pytest.mark.slow
def test_doctor_gives_each_device_its_verdict(monkeypatch):
    (finding,) = (each for each in diagnostics.check_devices() if each.check == DEVICE)
    assert "driver" in finding.found and "passes" in finding.found and "multiply-adds/s" in finding.found

    from hydra_node.compute.exact.gpu import opencl as runtime

    self_test.check.cache_clear()
    checks.check_card.cache_clear()
    monkeypatch.setattr(compiler_for(DEVICE), "_functions", {})
    monkeypatch.setattr(runtime, "BUILD_OPTIONS", runtime.BUILD_OPTIONS + " -cl-fast-relaxed-math")
    assert devices.tested_executor({}, DEVICE).device == CPU
    (finding,) = (each for each in diagnostics.check_devices() if each.check == DEVICE)
    assert "will not be used" in finding.found and not finding.problem


@pytest.mark.slow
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
