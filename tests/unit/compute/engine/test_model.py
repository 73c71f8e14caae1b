"""Gradient computation, training state and checkpoints."""

import contextvars
import threading
from concurrent.futures import CancelledError
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional

from harness.single_process import evaluate
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import (
    FlatModel,
    Gradient,
    GradientMismatchError,
    add_gradients,
    check_first_gradient,
)
from hydra_node.compute.engine.serialization import save
from hydra_node.compute.engine.state import InvalidStateError, TrainState, checkpoint_buffers, read_checkpoint
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.errors import HydraError
from tests.support.training.digits import digits_samples, digits_spec, labeled
from tests.support.training.programs import (
    digits_program,
    mlp,
    spec_of,
    with_first_gradient,
    with_spec,
)

DATA = digits_samples(0, 150)


def test_gradient_and_evaluation_are_close_to_plain_torch() -> None:
    samples = DATA.first(37).read_all()  # the last micro-batch is mostly padding
    module = mlp([64, 64, 10], scale=1 / 16)
    logits, labels = module(torch.from_numpy(samples.tensors["X"])), torch.from_numpy(samples.tensors["y"]).long()
    loss = functional.cross_entropy(logits, labels)
    plain = torch.cat([part.reshape(-1) for part in torch.autograd.grad(loss, list(module.parameters()))]).numpy()

    model = FlatModel.of(digits_program())
    ours = model.gradient(samples)
    assert np.linalg.norm(ours.vector - plain) <= 1e-2 * np.linalg.norm(plain)
    assert ours.loss == pytest.approx(loss.item(), rel=1e-4)
    result = evaluate(model.program, model.parameters, samples)
    assert result == pytest.approx((loss.item(), (logits.argmax(1) == labels).float().mean().item()), rel=1e-4)


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(1, 40), min_size=1, max_size=5))
def test_weighted_mean_of_local_gradients_is_the_global_gradient_even_with_dropout(sizes: list[int]) -> None:
    sampler, model = Sampler(5, len(DATA)), FlatModel.of(digits_program(dropout=0.3))
    whole = model.gradient(DATA.draw(sampler, [(0, sum(sizes))]))
    mean, start = np.zeros(model.size), 0
    for size in sizes:
        part = model.gradient(DATA.draw(sampler, [(start, start + size)]))
        mean += part.vector.astype(np.float64) * size / sum(sizes)
        start += size
    # Matrix products round their operands to 12 bits, relative to the other samples of a micro-batch.
    assert np.linalg.norm(mean - whole.vector) <= 2e-3 * np.linalg.norm(whole.vector)


def test_dropout_differs_between_epochs_and_is_off_in_evaluation() -> None:
    model, one = FlatModel.of(digits_program(dropout=0.3)), DATA.first(1)
    first, second = (one.draw(Sampler(5, 1), [(epoch, epoch + 1)]) for epoch in range(2))
    assert not np.array_equal(model.gradient(first).vector, model.gradient(second).vector)
    without_dropout = list(FlatModel.of(digits_program()).score_each(first))
    assert list(model.score_each(first)) == list(model.score_each(second)) == without_dropout


def test_threads_the_reference_and_separate_micro_batches_give_the_same_bits() -> None:
    program = digits_program(dropout=0.3)
    samples = DATA.draw_first(program.spec, 70)
    model = FlatModel.of(program)
    reference = FlatModel.of(program, "reference")
    results = [
        model.gradient(samples),
        FlatModel.of(program, threads=3).gradient(samples),
        reference.gradient(samples),
        add_gradients(model.size, map(model.micro_gradient, program.micro_batches(samples))),
    ]
    assert len({(result.vector.tobytes(), result.loss, result.trace.tobytes()) for result in results}) == 1


@pytest.fixture
def computing_threads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Give even tiny micro-batches to threads, and return the list of the threads that have run one."""
    threads = []
    run = fused._run

    def record(*arguments: Any) -> None:
        threads.append(threading.get_ident())
        run(*arguments)

    monkeypatch.setattr("hydra_node.compute.engine.model.MIN_THREAD_OPERATIONS", 0)
    monkeypatch.setattr(fused, "_run", record)
    return threads


@pytest.mark.parametrize(("free_bytes", "takes_whole_ones"), [(1e9, True), (0, False)])
def test_threads_take_whole_micro_batches_if_memory_allows(
    computing_threads: list[int], free_bytes: float, takes_whole_ones: bool
) -> None:
    program = digits_program(dropout=0.3)
    samples = DATA.draw_first(program.spec, 70)
    alone, shared = FlatModel.of(program), FlatModel.of(program, threads=3, free_bytes=free_bytes)
    expected = alone.gradient(samples)
    computing_threads.clear()
    result = shared.gradient(samples)
    assert (threading.get_ident() not in computing_threads) is takes_whole_ones
    assert (result.vector.tobytes(), result.trace.tobytes()) == (expected.vector.tobytes(), expected.trace.tobytes())
    assert result.loss == expected.loss and list(shared.score_each(samples)) == list(alone.score_each(samples))


def test_a_cancellation_reaches_the_threads_that_take_whole_micro_batches(computing_threads: list[int]) -> None:
    model = FlatModel.of(digits_program(), threads=2)

    def cancel() -> None:
        raise CancelledError

    context = contextvars.copy_context()
    context.run(cancellation_check.set, cancel)
    computing_threads.clear()
    with pytest.raises(CancelledError):
        context.run(model.gradient, DATA.read_all())
    assert not computing_threads


def test_first_gradient_notices_one_wrong_bit_but_not_the_schedule() -> None:
    program = with_first_gradient(digits_program(), DATA)
    rescheduled = with_spec(program, steps=7, global_batch=3, codec="int4")
    check_first_gradient(FlatModel.of(rescheduled), DATA, spec_of(program).first_gradient)

    class Faulty(FlatModel):
        def gradient(self, samples: Samples) -> Gradient:
            computed = super().gradient(samples)
            computed.vector.view(np.int32)[100] ^= 1
            return computed

    with pytest.raises(GradientMismatchError, match="hydra-node doctor"):
        check_first_gradient(Faulty.of(program), DATA, spec_of(program).first_gradient)


def test_empty_batch_has_zero_gradient() -> None:
    assert not FlatModel.of(digits_program()).gradient(DATA.take(np.zeros(0, np.int64))).vector.any()


def test_rejects_vector_of_wrong_size() -> None:
    with pytest.raises(HydraError, match="the parameter vector has"):
        FlatModel.of(digits_program()).load(np.zeros(3, np.float32))


def test_training_and_validation_splits_are_disjoint() -> None:
    data = labeled(np.arange(40), np.zeros(40))
    train, validation = (part.read_all() for part in data.split(digits_spec(validation_split=0.25)))
    assert (len(train), len(validation)) == (30, 10)
    assert set(train.tensors["X"]) | set(validation.tensors["X"]) == set(range(40))


def initial(**options: Any) -> TrainState:
    program = digits_program(**options)
    return TrainState.start(program.spec, FlatModel.of(program))


def trained() -> TrainState:
    state = initial()
    planned = state.sampler_state.plan({"a": 100, "b": 28})
    vector = FlatModel.of(digits_program()).gradient(DATA).vector
    state.apply(vector, state.sampler_state.after(planned, {"a"}, 128))
    return state


@pytest.mark.parametrize("name", ["sgd", "adamw"])
def test_every_nan_leads_to_the_same_state(name: str) -> None:
    digests = set()
    for bits in (0x7FC00000, 0xFFC00000, 0x7FC12345):
        state = initial(optimizer={"name": name, "lr": 0.1})
        vector = np.ones_like(state.parameters)
        vector.view(np.uint32)[[3, -1]] = bits
        state.apply(vector, state.sampler_state)
        digests.add(state.digest())
    assert len(digests) == 1


def test_state_serialization_round_trip() -> None:
    state = trained()
    again = TrainState.from_bytes(digits_program(), state.to_bytes())
    assert (again.step, again.sampler_state) == (state.step, state.sampler_state)
    assert again.digest() == state.digest()
    assert again.to_bytes() == state.to_bytes()
    vector = np.ones_like(state.parameters)
    for one in (state, again):
        one.apply(vector, one.sampler_state)
    assert again.digest() == state.digest()


def test_digest_covers_all_state() -> None:
    digests = {initial().digest(), trained().digest()}
    for change in ("parameters", "optimizer", "step", "sampler_state"):
        state = trained()
        if change == "parameters":
            state.parameters[7] += 1
        elif change == "optimizer":
            next(iter(state.optimizer.slots.values()))[7] += 1
        elif change == "step":
            state.step += 1
        else:
            state.sampler_state = msgspec.structs.replace(state.sampler_state, retries=())
        digests.add(state.digest())
    assert len(digests) == 6


@pytest.mark.parametrize("damage", ["empty", "torn", "other model", "no header"])
def test_rejects_invalid_serialized_state(damage: str) -> None:
    data = {
        "empty": b"",
        "torn": trained().to_bytes()[:-9],
        "other model": initial(hidden=(48, 32)).to_bytes(),
        "no header": bytes(save({"parameters": np.zeros(3, np.float32)}, {})),
    }[damage]
    with pytest.raises(InvalidStateError):
        TrainState.from_bytes(digits_program(), data)


def test_checkpoint_is_deterministic_and_loadable() -> None:
    parameters = trained().parameters
    data = b"".join(checkpoint_buffers(digits_program(), parameters, 1))
    assert data == b"".join(checkpoint_buffers(digits_program(), parameters, 1))
    assert (read_checkpoint(digits_program(), data) == parameters).all()
    with pytest.raises(InvalidStateError):
        read_checkpoint(digits_program(hidden=(48, 32)), data)
