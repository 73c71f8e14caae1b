"""A card is chosen without being asked for, and used only while it proves right. No driver is needed."""

import subprocess
import sys
import threading

import numpy as np
import pytest

from hydra_node.compute.exact import devices, guard
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind
from hydra_node.compute.exact.execution import CPU, DeviceError, GraphRun, WrongResultError, zero_totals
from hydra_node.compute.exact.fused.planner import Arena
from hydra_node.errors import HydraError
from hydra_node.system import extras
from hydra_node.system.sandbox import device_names
from tests.support.exact import fake_cards
from tests.support.exact.fake_cards import FAULTS, FakeCard

_builder = Builder()
GRAPH = _builder.finish({"result": _builder.input("values", ValueKind.FLOAT, (6,)) * 3})


def summed(runner, count=40):
    """Return the bytes of a sum that depends on its order, and has a negative zero and a NaN."""
    random = np.random.default_rng(0)
    values = (random.normal(size=(count, 6)) * 10.0 ** random.integers(-3, 4, (count, 6))).astype(np.float32)
    values[:, 4] = -0.0
    values[:2, 5] = np.inf, -np.inf
    totals = {"result": np.full(6, -0.0, np.float32)}
    runner.accumulate_in_order(GraphRun(GRAPH, {"values": row}, totals) for row in values)
    return totals["result"].tobytes()


@pytest.mark.parametrize("name", ["gpu", "cuda", "cuda:0,cpu", "auto,cuda:0", "cuda:0,cuda:0", "cuda:0,cuda:00", ""])
def test_a_mistyped_device_is_refused(name):
    with pytest.raises(HydraError, match="expected auto, cpu, cuda:N"):
        devices.require(name)


def test_auto_takes_every_card_that_passes_its_tests(monkeypatch, caplog):
    def check(name):
        if name == "cuda:1":
            raise WrongResultError("exp is wrong")

    fake_cards.install(monkeypatch.setattr, FakeCard(), FakeCard(), FakeCard())
    monkeypatch.setattr(devices, "_check_card", check)
    assert devices.resolve("auto") == devices.resolve("auto") == "cuda:0,cuda:2"
    assert caplog.messages == ["not using the GPU cuda:1: exp is wrong"]
    assert [devices.resolve(name) for name in ("cpu", "cuda:2", "cuda:1", "cuda:7")] == [CPU, "cuda:2", CPU, CPU]
    assert (devices.fault_of("cuda:0"), devices.fault_of("cuda:1")) == ("", "exp is wrong")


@pytest.mark.parametrize(
    "lack", ["device_names.has_nvidia_driver = bool", "extras.MODULES[extras.Extra.GPU] = ('absent',)"]
)
def test_auto_loads_and_says_nothing_without_the_driver_or_the_extra(lack):
    script = f"""
import sys
from hydra_node.compute.exact import devices
from hydra_node.system import extras
from hydra_node.system.sandbox import device_names
device_names.has_nvidia_driver = lambda: True
{lack}
print(devices.resolve("auto"), [name for name in sys.modules if "cuda" in name or "opencl" in name])
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("cpu []\n", "")


def test_auto_leaves_small_work_on_the_cpu():
    assert devices.for_work("auto", 1e6, 1e9) == devices.for_work("auto", 1e10, 5) == CPU
    assert devices.for_work("auto", 1e10, 1000) == "auto"
    assert devices.for_work("cuda:0", 1, 1) == "cuda:0"
    assert device_names.drivers_of("cuda:0, opencl:1") == {"cuda", "opencl"}


@pytest.mark.parametrize("healthy_runs", [0, 30])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_cpu_takes_over_with_the_totals_unharmed(monkeypatch, caplog, fault, healthy_runs):
    card = FakeCard(fault, healthy_runs)
    fake_cards.install(monkeypatch.setattr, card)
    monkeypatch.setattr(guard, "REPEATED_SHARE", 1 if healthy_runs else 0)
    runner = devices.tested_executor({}, "auto")
    assert runner.device == "cuda:0"
    assert summed(runner) == summed(runner) == summed(executor({}))
    assert runner.device == CPU and card.releases == 1
    (line,) = caplog.messages
    assert line.startswith("not using the GPU cuda:0: ")
    # Memory may become free and a card may return, but a wrong one stays wrong.
    assert devices.resolve("auto") == (CPU if fault in ("wrong kernel", "flipped bit") else "cuda:0")


def test_a_small_unpredictable_share_is_repeated_and_the_rest_runs_together(monkeypatch):
    first, second = FakeCard(), FakeCard()
    fake_cards.install(monkeypatch.setattr, first, second)
    for name in ("cuda:0", "cuda:1"):
        assert summed(devices.tested_executor({}, name), 5000) == summed(executor({}), 5000)
    repeated = first.runs - 5000
    assert 40 < repeated < 170 and len(first.calls) <= repeated
    assert first.calls != second.calls


def test_several_cards_work_at_once_and_add_in_order(monkeypatch):
    both_busy = threading.Barrier(2, timeout=30)
    accumulate = fake_cards.FakeExecutor._accumulate

    def meet(self, *arguments):
        if not self._card.runs:
            both_busy.wait()
        accumulate(self, *arguments)

    fake_cards.install(monkeypatch.setattr, FakeCard(), FakeCard())
    monkeypatch.setattr(fake_cards.FakeExecutor, "_accumulate", meet)
    runner = devices.tested_executor({}, "auto")
    assert summed(runner) == summed(executor({}))
    assert runner.device == "cuda:0,cuda:1" and 21 <= runner.device_seconds < 30


@pytest.mark.parametrize("fault", FAULTS)
def test_the_other_card_takes_over(monkeypatch, fault):
    fake_cards.install(monkeypatch.setattr, FakeCard(fault), FakeCard())
    runner = devices.tested_executor({}, "auto")
    assert summed(runner) == summed(executor({}))
    assert runner.device == "cuda:1"


def test_a_card_that_has_proved_wrong_computes_no_more_and_stays_wrong():
    fake = FakeCard("wrong kernel")
    card = guard._RepeatingCard("cuda:0", lambda name: fake_cards.FakeExecutor({}, name, fake))
    runs = [GraphRun(GRAPH, {"values": np.ones(6, np.float32)}, zero_totals(GRAPH))]
    with pytest.raises(WrongResultError):
        card.compute(runs, None)
    fake.fault = "lost device"
    with pytest.raises(DeviceError):  # as one of several cards, it is offered the portions that are still waiting
        card.compute(runs, None)
    assert fake.runs == 1 and card.fault.is_wrong


def test_a_caller_that_hears_of_one_fault_only_hears_of_the_wrong_bit(monkeypatch):
    both_busy = threading.Barrier(2, timeout=30)
    accumulate = fake_cards.FakeExecutor._accumulate

    def meet(self, *arguments):
        if not self._card.runs:
            both_busy.wait()
        accumulate(self, *arguments)

    def refuse(fault):
        raise DeviceError(str(fault))

    fake_cards.install(monkeypatch.setattr, FakeCard("lost device"), FakeCard("wrong kernel"))
    monkeypatch.setattr(fake_cards.FakeExecutor, "_accumulate", meet)
    with pytest.raises(DeviceError, match="cuda:1: a kernel's result differs"):
        summed(devices.tested_executor({}, "auto", on_fault=refuse))


def test_a_caller_may_end_the_call_instead_of_waiting_for_the_cpu(monkeypatch):
    def refuse(fault):
        raise DeviceError(str(fault))

    fake_cards.install(monkeypatch.setattr, FakeCard("lost device", healthy_runs=5))
    runner = devices.tested_executor({}, "auto", on_fault=refuse)
    totals = zero_totals(GRAPH)
    with pytest.raises(DeviceError, match="cuda:0: lost device"):
        runner.accumulate_in_order([GraphRun(GRAPH, {"values": np.ones(6, np.float32)}, totals)] * 9)
    assert not totals["result"].any()


@pytest.mark.parametrize(("rate", "length"), [(1e10, 1024), (1e14, 4096)])
def test_a_fast_card_is_timed_on_a_product_that_outlasts_its_launches(monkeypatch, rate, length):
    class Timed:
        now = 0.0

        def __init__(self, frozen, *_, **__):
            self.length = Timed.length = frozen["matrix"].shape[1]

        def accumulate(self, *_):
            Timed.now += 1e-4 + self.length**3 / rate

        def release(self):
            pass

    monkeypatch.setattr(devices, "executor", Timed)
    assert devices.speed("cuda:0", lambda: Timed.now) == pytest.approx(rate, rel=0.15)
    assert Timed.length == length


def test_a_system_without_an_opencl_library_computes_on_the_cpu(monkeypatch, caplog):
    monkeypatch.setattr(extras, "require", lambda _extra: None)
    monkeypatch.setitem(sys.modules, "hydra_node.compute.exact.gpu.opencl", None)
    assert devices.tested_executor({}, "opencl:0").device == CPU
    assert "OpenCL cannot be loaded" in caplog.text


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
