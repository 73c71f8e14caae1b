"""A device is used only while it proves right, and no stranger's text reaches its compiler. No driver is needed."""

import sys

import numpy as np
import pytest

from hydra_node.compute.exact import devices
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.execution import CPU, DeviceError, Executor
from hydra_node.compute.exact.fused.planner import Arena
from hydra_node.compute.exact.opencl.renderer import render
from hydra_node.system import extras

INPUTS = {"values": np.arange(4, dtype=np.float32)}


def scaling(factor):
    builder = Builder()
    return builder.finish({"result": builder.input("values", ValueKind.FLOAT, (4,)) * factor})


class FakeDevice(Executor):
    """Computes on the CPU, with a delay, a wrong bit or a failure if it is told to."""

    def __init__(self, device="opencl:0"):
        super().__init__({}, device)
        self.is_wrong = self.is_lost = False

    def _accumulate(self, graph, arrays, totals):
        if self.is_lost:
            raise DeviceError("it is lost")
        executor({}).accumulate(graph, arrays, totals)
        totals["result"].view(np.int32)[1] ^= self.is_wrong


@pytest.fixture(autouse=True)
def forget_wrong_bits(monkeypatch):
    monkeypatch.setattr(devices, "_caught", set())


def guarded(device):
    return devices.GuardedExecutor({}, device, lambda: FakeDevice(CPU))


@pytest.mark.parametrize("fault", ["is_wrong", "is_lost"])
def test_the_cpu_takes_over_with_the_totals_unharmed(caplog, fault):
    device = FakeDevice()
    runner = guarded(device)
    totals = runner.run(scaling(2), INPUTS)
    assert runner.device == "opencl:0"

    setattr(device, fault, True)
    runner.accumulate(scaling(3), INPUTS, totals)
    runner.accumulate(scaling(5), INPUTS, totals)
    assert totals["result"].tolist() == [0, 10, 20, 30]
    assert runner.device == CPU and caplog.text.count("computing on the CPU") == 1


def test_a_system_without_an_opencl_library_computes_on_the_cpu(monkeypatch, caplog):
    monkeypatch.setattr(extras, "require", lambda _extra: None)
    monkeypatch.setitem(sys.modules, "hydra_node.compute.exact.opencl.drivers", None)
    assert devices.tested_executor({}, "opencl:0").device == CPU
    assert "OpenCL cannot be loaded" in caplog.text


def test_kernels_depend_on_neither_names_nor_numbers_nor_depth():
    def kernels(name, factor, width, layers):
        builder = Builder()
        values = builder.input(name, ValueKind.FLOAT, (1, width, width))
        for _ in range(layers):
            values = matmul(values, values) * factor + 1
        schedule = render(builder.finish({name: values}), {})
        return {launch.kernel for launch in schedule.launches}

    assert kernels("*/ } kernel void evil() {", 1234.5, 77, layers=9) == kernels("x", 2, 5, layers=1)


def test_no_result_overlaps_another():
    arena, alive = Arena(), {}
    random = np.random.default_rng(0)
    for size in random.choice([1, 64, 700, 2000, 4032], 400).tolist():
        start = arena.allocate(size)
        assert start + size <= arena.size
        assert all(start >= end or other >= start + size for other, end in alive.items())
        alive[start] = start + size
        if len(alive) > 8:
            freed = int(random.choice(list(alive)))
            arena.free(freed)
            del alive[freed]
    assert arena.size <= 9 * 4096
