"""The simulated machines, links and prices on which the benchmarks of scale and cost rest."""

import statistics

import pytest

from benchmarks import computed_swarm, cost, gas, scale, virtual_swarm
from benchmarks.devices import MEGABIT, Device, draw
from benchmarks.virtual_swarm import Job, Line, StalledError, Swarm
from hydra_node.p2p.errors import FrameTooLargeError

HOME = Device(down=10 * MEGABIT, up=MEGABIT, last_mile=0.02, place=0, per_sample=0.001)


def test_machines_are_as_the_measurements_say() -> None:
    devices = draw(2000, seed=1)
    assert statistics.median(device.up for device in devices) == pytest.approx(16.5 * MEGABIT, rel=0.1)
    assert statistics.median(device.down for device in devices) == pytest.approx(80 * MEGABIT, rel=0.1)
    assert draw(5, seed=1) == devices[:5]


def test_small_messages_overtake_large_ones_and_hold_them_up() -> None:
    line = Line(rate=100.0)
    assert line.carry(1000, 0.0, large=True) == 10.0
    assert line.carry(100, 2.0, large=False) == 3.0
    assert line.carry(1000, 2.0, large=True) == 21.0


def test_a_driven_swarm_takes_as_long_as_computed() -> None:
    devices, job = [HOME] * 4, Job(samples=1000)
    driven = scale.drive(devices, job, steps=2)
    computed = scale.compute(devices, job)
    assert driven.seconds == pytest.approx(computed.seconds, rel=0.1)
    assert driven.useful == pytest.approx(computed.useful, rel=0.1)
    assert statistics.median(driven.sent) == pytest.approx(statistics.median(computed.sent), rel=0.1)


def test_what_a_node_would_not_send_does_not_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> bytes:
        raise FrameTooLargeError("everything is too large")

    monkeypatch.setattr(virtual_swarm, "encode_head", refuse)
    with pytest.raises(StalledError, match="Hello"):
        Swarm([HOME] * 2, Job()).run(1, patience=60)


def test_the_largest_number_that_works_is_found() -> None:
    assert [computed_swarm.largest(most.__ge__, 32) for most in (1, 27, 32)] == [1, 27, 32]


def test_a_settlement_round_is_a_post_for_each_trainer_and_attestations_of_two_thirds() -> None:
    table = gas.table()
    bill = gas.settlement(trainers=10, validators=3)
    assert bill.transactions == 12
    assert bill.gas == 10 * table["record"] + table["attestation"] + table["attestation that settles a round"]


def test_a_server_sends_and_takes_one_vector_after_the_other() -> None:
    server = Device(down=4 * MEGABIT, up=4 * MEGABIT, last_mile=0.0, place=0, per_sample=1.0)
    job = Job(size=round(MEGABIT), samples=1000)
    # a second to compute, a second up; the server takes a quarter of one for each of the others and for each sum
    assert cost.serve([HOME] * 4, server, job) == pytest.approx(1 + 1 + 3 / 4 + 4 / 4, abs=0.05)


def test_a_million_samples_cost_what_the_demo_pays() -> None:
    prices = cost.prices(members=8, job=Job(size=1_000_000, samples=64))
    assert prices.trainers == 10_000
    assert prices.auditors == pytest.approx(1_000_000 / 512 / 30 * 3 * 5)
    assert prices.audited == pytest.approx(1_000_000 / 512 * 3 * (1 + 8 * 0.19) / 1000)
