"""False updates that make a model degenerate are rolled back and unpaid; correct ones never are."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import msgspec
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
from hydra_validator.audit.carryover import Carryover
from tests.support.validator.audit_rounds import RATE, Audits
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
    return f"a false update in step {step} made the model degenerate"


def carryover(audits: Audits) -> Carryover:
    return msgspec.msgpack.decode(audits.files[audits.document.carryover], type=Carryover)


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
def spiked(name: str, step: int = 14) -> Saboteur:
    """Return a trainer that has killed its hidden layers with one update."""
    trainer = Saboteur(job(SGD if name == "sgd" else ADAMW | {"lr": 0.015}), DATA)
    trainer.train_until(step)
    trainer.spike(hidden_layers)
    trainer.train_until(STEPS)
    return trainer


@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
@pytest.mark.parametrize("step", [14, 2 * SEGMENT - 1])
def test_one_false_update_does_not_earn_the_remaining_reward(optimizer: str, step: int) -> None:
    trainer = spiked(optimizer, step)
    last = vectors.from_bytes(trainer.swarm.entries[trainer.peer][-1].result)
    assert np.count_nonzero(last) < len(last) / 3
    audits = trainer.post(Audits.of(trainer.swarm))
    result = audits.settle()
    assert (audits.document.steps, audits.document.rollback) == (step, reason(step))
    assert result.rollback
    assert not result.penalties
    assert not audits.document.ejected
    assert audits.pay(trainer.peer) <= step * BATCH * RATE
    assert carryover(audits).collapsed


@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_momentum_from_the_last_step_is_judged_with_its_own_segment(optimizer: str) -> None:
    trainer = spiked(optimizer, 2 * SEGMENT - 1)
    audits = trainer.post(Audits.of(trainer.swarm), [0])
    assert not audits.settle().rollback
    assert trainer.post(audits, [SEGMENT]).audit().found.cause == reason(2 * SEGMENT - 1)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("edit", [narrow(0), narrow(32), tiny_gain, duplicated, constant_features, linear, overflow])
def test_each_kind_of_degenerate_model_is_rolled_back(edit: Edit) -> None:
    trainer = Saboteur(job(), DATA)
    trainer.train_until(12)
    trainer.change(edit)
    trainer.train_until(2 * SEGMENT)
    assert trainer.post(Audits.of(trainer.swarm)).audit().found.cause == reason(12)


def test_restoring_the_model_before_the_end_of_each_segment_is_detected() -> None:
    trainer = Saboteur(job(), DATA)
    for stop in range(SEGMENT, STEPS + 1, SEGMENT):
        healthy = trainer.swarm.state.parameters.copy()
        trainer.change(narrow(0))
        trainer.train_until(stop - 2)
        trainer.steer(healthy)
    assert "degenerate" in trainer.post(Audits.of(trainer.swarm)).audit().found.cause


@cache
def narrowed_slowly() -> Saboteur:
    """Return a trainer that has removed a few neurons in each segment of four steps."""
    model = {"family": "mlp", "hidden": (WIDTHS[0], WIDTHS[0])}
    trainer = Saboteur(job(model=model, steps=4 * len(WIDTHS), round_steps=4), DATA)
    for live in WIDTHS:
        trainer.change(narrow(live))
        trainer.swarm.train(2)
    return trainer


@pytest.mark.parametrize("seed", range(2))
def test_a_slow_attack_is_stopped_soon_after_the_floor(seed: int) -> None:
    trainer = narrowed_slowly()
    (audits := trainer.post(Audits.of(trainer.swarm, seed))).settle()
    assert audits.document.rollback == reason(audits.document.steps)
    assert WIDTHS[audits.document.steps // 4] >= WIDTHS[0] / 4


@pytest.mark.xfail(strict=True, reason="a collapse in a later segment is not attributed (decision 0091)")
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


def test_a_second_collapse_ejects_the_trainers() -> None:
    trainer = spiked("sgd")
    audits = trainer.post(Audits.of(trainer.swarm))
    audits.settle()
    start = TrainState.from_bytes(audits.spec, bytearray(audits.files[audits.document.checkpoint]))
    again = Saboteur(audits.spec, DATA, swarm=audits.facts.swarm, start=start, rollbacks=1)
    audits.update(ruling=Ruling(anchor=frozenset([again.peer])), view=frozenset([again.peer]))
    again.train_until(16)
    again.spike(hidden_layers)
    again.train_until(2 * SEGMENT)
    assert not again.post(audits, [14]).settle().penalties
    assert (audits.document.rollback, audits.document.ejected) == (reason(16), (wallet_of(again.peer),))


def test_a_long_post_is_probed_like_several(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(job(), DATA, identities(1))
    swarm.train(STEPS)
    audits = Audits.of(swarm).post_all(swarm)
    probes = counting(monkeypatch, capacity, "measure")
    audits.audit()
    assert len(probes) == 2 * STEPS // SEGMENT


def test_a_false_state_does_not_exempt_the_steps_before_it() -> None:
    trainer = Saboteur(job(), DATA)
    trainer.train_until(12)
    trainer.change(narrow(0))
    trainer.swarm.state.parameters[0] += 1
    trainer.train_until(2 * SEGMENT)
    audits = trainer.post(Audits.of(trainer.swarm))
    assert not audits.settle().penalties
    assert audits.document.rollback == reason(12)


def test_an_audit_rate_of_zero_disables_the_check() -> None:
    trainer = spiked("sgd")
    audits = trainer.post(Audits.of(trainer.swarm, audit_rate=0.0))
    assert not audits.settle().rollback
    assert audits.pay(trainer.peer) == (STEPS - 1) * BATCH * RATE


@pytest.mark.parametrize("optimizer", [SGD | {"lr": 0.6}, ADAMW | {"lr": 0.08}])
def test_an_honest_collapse_is_paid_and_lowers_the_floor(optimizer: dict[str, Any]) -> None:
    swarm = Swarm(job(optimizer), DATA, identities(2))
    swarm.train(STEPS)
    audits = Audits.of(swarm).post_all(swarm, 0, SEGMENT - 1)
    assert not audits.settle().rollback
    assert carryover(audits).halvings > 0
    assert not audits.post_all(swarm, SEGMENT).settle().rollback
    assert sum(map(audits.pay, swarm.peers)) == STEPS * BATCH * RATE


@pytest.mark.parametrize("kind", ["sign-flip", "scale", "random", "inflate"])
@pytest.mark.parametrize("optimizer", [SGD, ADAMW], ids=["sgd", "adamw"])
def test_a_clipped_minority_causes_no_rollback(kind: str, optimizer: dict[str, Any]) -> None:
    members = identities(4)
    swarm = Swarm(job(optimizer), DATA, members, cheats={str(members[1].peer_id): Adversary(kind)}, clip=4)
    swarm.train(2 * SEGMENT)
    audits = Audits.of(swarm).post_all(swarm, 0, SEGMENT - 1).post_all(swarm, SEGMENT, 2 * SEGMENT - 1)
    assert not audits.audit().found.cause


def test_clipping_does_not_make_a_result_false() -> None:
    swarm = Swarm(job(), DATA, identities(4), clip=0.4)
    swarm.train(2)
    audits = Audits.of(swarm).post_all(swarm, 0, 1)
    steps = audits.audit().found.new
    audits.auditor.select("", steps)
    assert max(steps[0].record.clip_factors) < 1
    assert not audits.auditor.is_false(0, b"", lambda: None)


def counting(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[object]:
    calls: list[object] = []
    function: Callable[..., object] = getattr(owner, name)

    def counted(*args: object) -> object:
        calls.append(args)
        return function(*args)

    monkeypatch.setattr(owner, name, counted)
    return calls


def test_healthy_training_costs_two_probes_per_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = Saboteur(job(ADAMW), DATA)
    trainer.train_until(STEPS)
    audits = trainer.post(Audits.of(trainer.swarm))
    probes, checks = counting(monkeypatch, capacity, "measure"), counting(monkeypatch, audits.auditor, "is_false")
    assert not audits.audit().found.cause
    assert (len(probes), len(checks)) == (2 * STEPS // SEGMENT, 0)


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


@pytest.mark.parametrize("size", [BATCH, 0], ids=["retraining", "probing"])
def test_invalid_samples_do_not_block_the_round(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    trainer, draw = spiked("sgd"), Samples.draw
    audits = trainer.post(Audits.of(trainer.swarm))

    def failing(self: Samples, order: Any, ranges: Any) -> Samples:
        if ranges[0][0] >= size:
            raise InvalidSamplesError("a label is out of range")
        return draw(self, order, ranges)

    monkeypatch.setattr(Samples, "draw", failing)
    assert audits.audit().found.steps == STEPS
