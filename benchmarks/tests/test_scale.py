"""The device, link and price models behind the scale benchmark."""

import statistics

import pytest

from benchmarks import scale
from benchmarks.support import computed_swarm, gas
from harness import virtual_swarm
from harness.devices import MEGABIT, Device, sample_devices
from harness.virtual_swarm import Job, Link, StalledError, Swarm
from hydra_node.p2p.errors import FrameTooLargeError

HOME = Device(down=10 * MEGABIT, up=MEGABIT, last_mile=0.02, place=0, per_sample=0.001)


def test_sampled_devices_match_the_measurements() -> None:
    devices = sample_devices(2000, seed=1)
    assert statistics.median(device.up for device in devices) == pytest.approx(16.5 * MEGABIT, rel=0.1)
    assert statistics.median(device.down for device in devices) == pytest.approx(80 * MEGABIT, rel=0.1)
    assert sample_devices(5, seed=1) == devices[:5]


def test_small_messages_preempt_large_ones() -> None:
    line = Link(rate=100.0)
    assert line.transmit(1000, 0.0, large=True) == 10.0
    assert line.transmit(100, 2.0, large=False) == 3.0
    assert line.transmit(1000, 2.0, large=True) == 21.0


def test_simulation_matches_the_analytical_model() -> None:
    devices, job = [HOME] * 4, Job(parameters=250_000, samples=1000)
    driven = scale.simulate(devices, job, steps=2)
    computed = scale.compute(devices, job)
    assert driven.seconds == pytest.approx(computed.seconds, rel=0.1)
    assert driven.useful == pytest.approx(computed.useful, rel=0.1)
    assert statistics.median(driven.sent) == pytest.approx(statistics.median(computed.sent), rel=0.1)


def test_oversized_messages_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> bytes:
        raise FrameTooLargeError("everything is too large")

    monkeypatch.setattr(virtual_swarm, "encode_header", refuse)
    with pytest.raises(StalledError, match="Status"):
        Swarm([HOME] * 2, Job()).run(1, timeout=60)


def test_binary_search_finds_the_maximum() -> None:
    assert [computed_swarm.find_max(upper.__ge__, 32) for upper in (1, 27, 32)] == [1, 27, 32]


def test_a_trainer_costs_the_same_gas_however_long_the_job_is() -> None:
    table = gas.table()
    assert gas.training_job(trainers=10, validators=3, segments=5).transactions == 48
    per_trainer = table["join a job"] + table["claim, first"] + table["release a trainer's stake"]
    for segments in (5, 500):
        assert gas.training_job(11, 3, segments).gas - gas.training_job(10, 3, segments).gas == per_trainer
