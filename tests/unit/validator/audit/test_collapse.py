"""Nobody is paid for the cheap gradients of a degenerate model, however it became so."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor import vectors
from hydra_node.testing.adversaries.gradients import Adversary
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import InvalidSamplesError, Samples
from hydra_node.training.engine.state import TrainState
from hydra_validator.audit import capacity
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.degenerate import Edit, Saboteur
from tests.support.validator.training_round import Swarm, Vector, identities, spec, wallet_of

DIGITS = load_digits()
DATA = Samples((DIGITS.data / 16).astype(np.float32), DIGITS.target.astype(np.int64))
STEPS, SEGMENT, BATCH, WIDTH = 30, 10, 32, 128
WIDTHS = range(256, 0, -12)
SGD, ADAMW = {"name": "sgd", "lr": 0.02}, {"name": "adamw", "lr": 3e-3}


def job(optimizer: dict[str, Any] = SGD, **changes: object) -> TrainingSpec:
    model = {"family": "mlp", "hidden": (WIDTH, WIDTH)}
    fields = {"shape": (64,), "classes": 10, "model": model, "global_batch": BATCH, "steps": STEPS}
    return spec(**{**fields, "optimizer": optimizer, "round_steps": SEGMENT, "audit_rate": 0.02, **changes})


def reason(step: int) -> str:
    return f"the model became degenerate in the segment from step {step}"


def narrow(live: int) -> Edit:
    def edit(tensors: list[Vector]) -> None:
        tensors[1][live:] = tensors[3][live:] = -100

    return edit


def tiny_gain(tensors: list[Vector]) -> None:
    tensors[2] *= 1e-7
    tensors[3][:] = 1e-7
    tensors[4] *= 1e-7


def duplicated(tensors: list[Vector]) -> None:
    copies = np.arange(WIDTH) % 8
    for layer in (0, 2):
        tensors[layer][:], tensors[layer + 1][:] = tensors[layer][copies], tensors[layer + 1][copies]
        tensors[layer + 2][:] = tensors[layer + 2][:, copies] / 4


def constant_features(tensors: list[Vector]) -> None:
    tensors[0] *= 1e-6
    tensors[1][:] = 1


def linear(tensors: list[Vector]) -> None:
    """Keep every ReLU active, which limits the gradient's rank to the number of classes."""
    tensors[0] /= 4
    tensors[2] /= 16
    tensors[1][:] = tensors[3][:] = 1
    tensors[4] -= tensors[4].mean(axis=1, keepdims=True)


def overflow(tensors: list[Vector]) -> None:
    tensors[0] *= 1e30
    tensors[2] *= 1e30


def hidden_layers(tensors: list[Vector]) -> None:
    for tensor in tensors[:4]:
        tensor[:] = 30


@cache
def spiked(name: str) -> Saboteur:
    """Return a trainer that has killed its hidden layers with one update."""
    trainer = Saboteur(job(SGD if name == "sgd" else ADAMW | {"lr": 0.02}), DATA)
    trainer.train_until(14)
    trainer.spike(hidden_layers)
    trainer.train_until(STEPS)
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "step"), [("sgd", SEGMENT), ("adamw", 2 * SEGMENT)])
def test_one_false_update_does_not_earn_the_remaining_reward(optimizer: str, step: int) -> None:
    trainer = spiked(optimizer)
    last = vectors.from_bytes(trainer.swarm.entries[trainer.peer][-1].result)
    assert np.count_nonzero(last) < len(last) / 3
    audits = trainer.post(Audits.of(trainer.swarm))
    result = audits.settle()
    assert (audits.document.steps, audits.document.rollback) == (step, reason(step))
    assert result.rollback and not (result.last or result.penalties or audits.document.ejected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("edit", [narrow(0), narrow(32), tiny_gain, duplicated, constant_features, linear, overflow])
def test_each_kind_of_degenerate_model_is_rolled_back(edit: Edit) -> None:
    trainer = Saboteur(job(), DATA)
    trainer.train_until(12)
    trainer.change(edit)
    trainer.train_until(2 * SEGMENT)
    assert trainer.post(Audits.of(trainer.swarm)).audit().found.cause == reason(SEGMENT)


@pytest.mark.slow
@pytest.mark.parametrize("late", [False, True], ids=["claimed at once", "claimed after the attestation"])
def test_restoring_the_model_before_the_end_of_each_segment_earns_nothing(late: bool) -> None:
    trainer = Saboteur(job(), DATA)
    for stop in range(SEGMENT, STEPS + 1, SEGMENT):
        healthy = trainer.swarm.state.parameters.copy()
        trainer.change(narrow(0))
        trainer.train_until(stop - 2)
        trainer.steer(healthy)
    audits = trainer.post(Audits.of(trainer.swarm))
    if late:
        audits.update(attested=dict.fromkeys(range(3), 0))
    assert audits.settle().rollback != late and not audits.settle(40 * DAY).total


@cache
def narrowed_slowly() -> Saboteur:
    """Return a trainer that has removed a few neurons in each segment of four steps."""
    model = {"family": "mlp", "hidden": (WIDTHS[0], WIDTHS[0])}
    trainer = Saboteur(job(model=model, steps=4 * len(WIDTHS), round_steps=4), DATA)
    for live in WIDTHS:
        trainer.change(narrow(live))
        trainer.swarm.train(2)
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_a_slow_attack_is_stopped_soon_after_the_floor(seed: int) -> None:
    trainer = narrowed_slowly()
    (audits := trainer.post(Audits.of(trainer.swarm, seed))).settle()
    assert audits.document.rollback == reason(audits.document.steps)
    assert WIDTHS[audits.document.steps // 4] >= WIDTHS[0] / 4


@pytest.mark.slow
def test_a_state_that_correct_steps_destroy_is_rolled_back() -> None:
    def unstable(tensors: list[Vector]) -> None:
        tensors[2] *= 30
        tensors[3] *= 30
        tensors[4] /= 30

    trainer = Saboteur(job(), DATA)
    trainer.train_until(SEGMENT - 2)
    trainer.change(unstable)
    trainer.train_until(STEPS)
    assert trainer.post(Audits.of(trainer.swarm)).audit().found.cause


@pytest.mark.slow
def test_a_second_collapse_ends_the_job() -> None:
    trainer = spiked("sgd")
    audits = trainer.post(Audits.of(trainer.swarm))
    audits.settle()
    start = TrainState.from_bytes(audits.spec, bytearray(audits.files[audits.document.checkpoint]))
    again = Saboteur(audits.spec, DATA, swarm=audits.facts.swarm, start=start, rollbacks=1)
    audits.update(ruling=Ruling(anchor=frozenset([again.peer])), view=frozenset([again.peer]))
    again.spike(hidden_layers)
    again.train_until(2 * SEGMENT)
    result = again.post(audits, [SEGMENT]).settle()
    assert result.last and not result.penalties and result.total == SEGMENT * BATCH * RATE
    assert audits.document.model and audits.document.ejected == (wallet_of(again.peer),)


@pytest.mark.slow
def test_a_long_post_is_probed_like_several(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(job(), DATA, identities(1))
    swarm.train(STEPS)
    audits = Audits.of(swarm).post_all(swarm)
    probes = counting(monkeypatch, capacity, "measure")
    draws = len(audits.audit().found.recomputed)
    assert STEPS // SEGMENT <= len(probes) <= STEPS // SEGMENT + draws


@pytest.mark.slow
def test_a_false_state_does_not_exempt_the_steps_before_it() -> None:
    trainer = Saboteur(job(), DATA)
    trainer.train_until(12)
    trainer.change(narrow(0))
    trainer.train_until(2 * SEGMENT)
    trainer.swarm.state.parameters[0] += 1
    trainer.train_until(STEPS)
    audits = trainer.post(Audits.of(trainer.swarm))
    assert not audits.settle().penalties
    assert audits.document.rollback == reason(SEGMENT)


@pytest.mark.parametrize("field", ["audit_rate", "min_capacity"])
def test_a_sponsor_can_disable_the_check(field: str) -> None:
    trainer = spiked("sgd")
    audits = trainer.post(Audits.of(trainer.swarm, **{field: 0.0}))
    assert not audits.settle().rollback
    assert audits.pay(trainer.peer) == (STEPS - 1) * BATCH * RATE


def test_attested_steps_are_neither_probed_again_nor_voided() -> None:
    trainer = spiked("sgd")
    audits = Audits.of(trainer.swarm)
    audits.post(trainer.swarm.segment(trainer.peer, 0, 12))
    trainer.post(audits.attest(), [13]).settle()
    assert audits.document.rollback == reason(13)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [SGD | {"lr": 0.1}, ADAMW | {"lr": 0.01}])
def test_training_at_a_high_learning_rate_is_paid(optimizer: dict[str, Any]) -> None:
    swarm = Swarm(job(optimizer), DATA, identities(2))
    swarm.train(STEPS)
    assert Audits.of(swarm).post_all(swarm).settle().total == STEPS * BATCH * RATE


@pytest.mark.slow
def test_an_unlucky_probe_does_not_roll_back_a_healthy_model() -> None:
    """One in ten probes of this model is below the floor, although their median is well above it."""
    model, optimizer = {"family": "mlp", "hidden": (512, 512)}, ADAMW | {"lr": 0.03}
    swarm = Swarm(job(optimizer, model=model, global_batch=12, min_capacity=0.45), DATA, identities(1))
    swarm.train(1)
    auditor = Audits.of(swarm).auditor
    floor = capacity.measure(auditor.model, DATA, b"") + math.log2(swarm.job.min_capacity)
    auditor.model.load(swarm.state.parameters)
    seeds = [bytes([seed]) for seed in range(40)]
    assert min(capacity.measure(auditor.model, DATA, seed) for seed in seeds) < floor
    assert min(capacity.margin(auditor.model, DATA, seed, floor) for seed in seeds) > 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sign-flip", "scale", "random", "inflate"])
@pytest.mark.parametrize("optimizer", [SGD, ADAMW], ids=["sgd", "adamw"])
def test_a_clipped_minority_causes_no_rollback(kind: str, optimizer: dict[str, Any]) -> None:
    members = identities(4)
    swarm = Swarm(job(optimizer), DATA, members, cheats={str(members[1].peer_id): Adversary(kind)}, clip=4)
    swarm.train(2 * SEGMENT)
    audits = Audits.of(swarm).post_all(swarm, 0, SEGMENT - 1).post_all(swarm, SEGMENT, 2 * SEGMENT - 1)
    assert not audits.audit().found.cause


def counting(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[object]:
    calls: list[object] = []
    function: Callable[..., object] = getattr(owner, name)

    def counted(*args: object) -> object:
        calls.append(args)
        return function(*args)

    monkeypatch.setattr(owner, name, counted)
    return calls


@pytest.mark.slow
def test_a_repeated_audit_computes_nothing_and_a_cold_one_agrees(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = spiked("adamw")
    audits = trainer.post(Audits.of(trainer.swarm))
    first = audits.audit().publish(audits.auditor, audits.add)
    gradients = counting(monkeypatch, audits.auditor.model, "backward")
    assert audits.audit().publish(audits.auditor, audits.add) == first
    assert not gradients
    audits.restart()
    audits.auditor.model.micro_batch_size = 5  # rounds differently, as another processor would
    assert audits.audit().publish(audits.auditor, audits.add) == first


def test_invalid_samples_do_not_block_the_round(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(*_: object) -> Samples:
        raise InvalidSamplesError("a label is out of range")

    trainer = spiked("sgd")
    audits = trainer.post(Audits.of(trainer.swarm))
    monkeypatch.setattr(Samples, "draw", failing)
    assert audits.audit().found.steps == STEPS
