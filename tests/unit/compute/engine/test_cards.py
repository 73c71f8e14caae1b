"""A model on a GPU gives the CPU's bits whatever the card does, and only the CPU finds a trainer's work false."""

import pytest
from torch import nn

from hydra_node.compute.engine.model import FlatModel, GradientMismatchError, check_first_gradient, first_gradient
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.exact import devices, guard
from hydra_node.compute.exact.execution import WrongResultError
from hydra_node.gateway.protocol import result_digest
from hydra_node.runner.replay import Offense, replay, replay_contribution
from hydra_node.session.config import Config, InvalidConfigError, parse_setting, update
from hydra_node.session.session import Session
from hydra_node.system.sandbox.device_names import own_device
from tests.support.exact import fake_cards
from tests.support.exact.fake_cards import FAULTS, FakeCard
from tests.support.training.programs import classifier_feeds, trace_program
from tests.support.validator.scripted_swarm import DATA, MEMBERS, PEERS, Swarm, negated, program, spec

BATCH = DATA.draw_first(spec(), 40)


@pytest.fixture(autouse=True)
def repeat_only_first_runs(monkeypatch):
    monkeypatch.setattr(guard, "REPEATED_SHARE", 0)


def on_cards(monkeypatch, *cards):
    fake_cards.install(monkeypatch.setattr, *cards)
    return FlatModel.of(program(), ",".join(f"cuda:{number}" for number in range(len(cards))), threads=2)


def test_a_card_gets_all_micro_batches_of_a_step_at_once(monkeypatch):
    card = FakeCard()
    model = on_cards(monkeypatch, card)
    model.gradient(BATCH)
    started = model.cpu_seconds()
    assert result_digest(model.gradient(BATCH)) == result_digest(FlatModel.of(program()).gradient(BATCH))
    assert card.calls == [9, 10]
    assert model.cpu_seconds() - started >= 10, "each run keeps the fake card busy for a second"


def test_three_cards_give_the_bits_of_the_cpu(monkeypatch):
    model = on_cards(monkeypatch, FakeCard(), FakeCard(), FakeCard())
    assert result_digest(model.gradient(BATCH)) == result_digest(FlatModel.of(program()).gradient(BATCH))
    assert model.device == "cuda:0,cuda:1,cuda:2"


class RoundedStates(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Sequential(nn.Linear(6, 200), nn.ReLU(), nn.Linear(200, 8)).requires_grad_(False)
        self.head = nn.Linear(8, 3)

    def forward(self, features):
        return self.head((100 * self.frozen(features)).round().int().float() / 100)


def test_the_frozen_layers_results_of_a_card_that_proves_wrong_are_never_read(monkeypatch, tmp_path):
    job = trace_program(RoundedStates(), classifier_feeds((6,), 3), micro_batch=1)
    expected = result_digest(FlatModel.of(job).gradient(BATCH))
    good, bad = FakeCard(), FakeCard("always wrong")  # which no repetition reveals
    fake_cards.install(monkeypatch.setattr, good, bad)
    model = FlatModel.of(job, "cuda:0", states=StateCache(tmp_path))
    assert result_digest(model.gradient(BATCH)) == result_digest(model.gradient(BATCH)) == expected
    assert good.calls == [40, 40, 39, 40], (
        "only the first pass runs the frozen layers, and each half's runs go together"
    )

    accumulate = fake_cards.FakeExecutor._accumulate

    def fail_in_the_head(executor, graph, *arguments):
        if "loss" in graph.outputs:
            raise WrongResultError("a kernel is wrong")
        accumulate(executor, graph, *arguments)

    monkeypatch.setattr(fake_cards.FakeExecutor, "_accumulate", fail_in_the_head)
    model = FlatModel.of(job, "cuda:1", states=StateCache(tmp_path))
    assert result_digest(model.gradient(BATCH)) == expected and bad.runs == 80
    assert result_digest(FlatModel.of(job, states=StateCache(tmp_path)).gradient(BATCH)) == expected


@pytest.mark.parametrize("device", ["cuda:0", "cuda:0,cuda:1"])
def test_a_bit_that_flips_once_in_the_frozen_layers_is_not_kept(monkeypatch, tmp_path, device):
    job = trace_program(RoundedStates(), classifier_feeds((6,), 3), micro_batch=1)
    expected = result_digest(FlatModel.of(job).gradient(BATCH))
    fake_cards.install(monkeypatch.setattr, FakeCard("flipped bit", healthy_runs=3), FakeCard())
    model = FlatModel.of(job, device, states=StateCache(tmp_path))
    assert result_digest(model.gradient(BATCH)) == result_digest(model.gradient(BATCH)) == expected
    assert [fault.card for fault in devices.wrong_cards()] == ["cuda:0"]


def test_frozen_layers_whose_results_a_full_cache_cannot_keep_run_only_once(monkeypatch, tmp_path):
    job = trace_program(RoundedStates(), classifier_feeds((6,), 3), micro_batch=1)
    fake_cards.install(monkeypatch.setattr, card := FakeCard())
    model = FlatModel.of(job, "cuda:0", states=StateCache(tmp_path, max_bytes=0))
    model.gradient(BATCH)
    card.calls.clear()
    model.gradient(BATCH)
    assert card.calls == [40, 40]


def test_auto_leaves_a_tiny_job_on_the_cpu(monkeypatch):
    fake_cards.install(monkeypatch.setattr, FakeCard())
    assert FlatModel.of(program(), "auto").device == "cpu"
    monkeypatch.setattr(devices, "MIN_GPU_OPERATIONS", 1000)
    monkeypatch.setattr(devices, "MIN_GPU_RUN_OPERATIONS", 1000)
    assert FlatModel.of(program(), "auto").device == "cuda:0"


def test_a_card_that_misses_the_first_gradient_is_blamed_and_not_the_job(monkeypatch):
    model = on_cards(monkeypatch, FakeCard())
    with pytest.raises(GradientMismatchError):
        check_first_gradient(model, DATA, "0" * 64)
    assert model.device == "cuda:0"

    model = on_cards(monkeypatch, FakeCard("always wrong"))
    check_first_gradient(model, DATA, first_gradient(FlatModel.of(program()), DATA))
    assert model.device == "cpu" and "differs from the CPU's" in devices.fault_of("cuda:0")


@pytest.mark.parametrize("fault", ["", "always wrong", *FAULTS])
def test_no_card_convicts_an_honest_trainer_or_hides_a_cheat(monkeypatch, fault):
    swarm = Swarm(program(), DATA, MEMBERS)
    honest, false = swarm.step(), swarm.step({PEERS[1]: negated})

    def model():
        return on_cards(monkeypatch, FakeCard(fault, healthy_runs=2))

    replaying = model()
    assert replay(replaying, DATA, honest.before, honest.signed).culprits == {}
    assert replaying.device == ("cpu" if fault else "cuda:0")
    assert replay(model(), DATA, false.before, false.signed).culprits == {PEERS[1]: Offense.GRADIENT}
    replaying = model()
    found = [replay_contribution(replaying, DATA, false.before, false.record, peer).culprits for peer in PEERS[::-1]]
    assert found == [{}, {PEERS[1]: Offense.GRADIENT}, {}]


def test_the_setting_reaches_a_clients_operations(tmp_path, monkeypatch):
    async def read(_report):
        return own_device.get()()

    monkeypatch.delenv("HYDRA_DEVICE", raising=False)
    session = Session(Config(home=tmp_path), print, bool, None)
    assert session.run(read) == "cpu"
    update({"device": "auto"}, tmp_path)
    assert session.run(read) == "auto"
    with pytest.raises(InvalidConfigError, match="invalid device 'gpu'; expected auto, cpu"):
        parse_setting("device", "gpu")
