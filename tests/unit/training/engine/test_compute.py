"""Gradient computation, training state and checkpoints."""

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.training.config.model_config import CnnSpec, MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.data import samples
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.engine.compute import FlatModel, InvalidVectorError, gradient
from hydra_node.training.engine.evaluate import accuracy, checkpoint, load_exported, read_checkpoint
from hydra_node.training.engine.serialization import save
from hydra_node.training.engine.state import InvalidStateError, TrainState
from hydra_node.training.tasks.registry import load_task

SPEC = digits_spec("x", seed=3, scale=1 / 16)
MLP = SPEC.model_copy(update={"model": MlpSpec(family="mlp", hidden=(32, 16))})
BIG = SPEC.model_copy(update={"shape": (1, 28, 28), "model": CnnSpec(family="cnn", channels=(8, 16, 16), hidden=(32,))})


def random_samples(spec: TrainingSpec, count: int) -> samples.Samples:
    random = np.random.default_rng(count)
    return samples.for_spec(spec, random.uniform(0, 16, (count, *spec.shape)), random.integers(0, 10, count))


@pytest.mark.parametrize("spec", [SPEC, MLP, BIG])
def test_output_shape_and_parameter_count(spec: TrainingSpec) -> None:
    model = FlatModel(load_task(spec))
    assert model.size == parameter_count(spec)
    assert model.module(torch.from_numpy(random_samples(spec, 5).features)).shape == (5, 10)


def test_initialization_depends_only_on_the_spec_seed() -> None:
    torch.manual_seed(1)
    first = FlatModel(load_task(SPEC)).vector()
    torch.manual_seed(2)
    assert (FlatModel(load_task(SPEC)).vector() == first).all()
    other = SPEC.model_copy(update={"seed": 4})
    assert (FlatModel(load_task(other)).vector() != first).mean() > 0.9


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(1, 40), min_size=1, max_size=5))
def test_weighted_mean_of_local_gradients_is_the_global_gradient(sizes: list[int]) -> None:
    sampler, data = Sampler(5, 150), random_samples(SPEC, 150)
    model = FlatModel(load_task(SPEC))
    parameters = model.vector()
    whole = gradient(model, parameters, data.take(sampler.indices(0, sum(sizes))))
    mean, start = np.zeros(model.size), 0
    for size in sizes:
        part = gradient(model, parameters, data.take(sampler.indices(start, start + size)))
        mean += part.vector.astype(np.float64) * size / sum(sizes)
        start += size
    assert np.linalg.norm(mean - whole.vector) <= 1e-6 * np.linalg.norm(whole.vector)


def test_micro_batch_size_does_not_change_the_gradient() -> None:
    model, data = FlatModel(load_task(SPEC)), random_samples(SPEC, 100)
    whole = gradient(model, model.vector(), data)
    parts = gradient(FlatModel(load_task(SPEC), micro_batch_size=7), model.vector(), data)
    # The float32 summation order varies by processor, so compare norms instead of elements.
    assert np.linalg.norm(parts.vector - whole.vector) <= 1e-6 * np.linalg.norm(whole.vector)
    assert parts.loss == pytest.approx(whole.loss, rel=1e-5)


def test_empty_batch_has_zero_gradient() -> None:
    model = FlatModel(load_task(SPEC))
    nothing = random_samples(SPEC, 4).take(np.zeros(0, np.int64))
    assert not gradient(model, model.vector(), nothing).vector.any()


def test_rejects_vector_of_wrong_size() -> None:
    with pytest.raises(InvalidVectorError):
        FlatModel(load_task(SPEC)).load(np.zeros(3, np.float32))


def trained() -> TrainState:
    state = TrainState.start(SPEC, FlatModel(load_task(SPEC)))
    planned = state.sampler_state.plan({"a": 100, "b": 28})
    vector = FlatModel(load_task(SPEC)).gradient(random_samples(SPEC, 20)).vector
    state.apply(vector, state.sampler_state.after(planned, {"a"}, 128))
    return state


def test_state_serialization_round_trip() -> None:
    state = trained()
    again = TrainState.from_bytes(SPEC, state.to_bytes())
    assert (again.step, again.sampler_state) == (state.step, state.sampler_state)
    assert again.digest() == state.digest()
    assert again.to_bytes() == state.to_bytes()
    vector = np.ones_like(state.parameters)
    for one in (state, again):
        one.apply(vector, one.sampler_state)
    assert again.digest() == state.digest()


def test_digest_covers_all_state() -> None:
    digests = {TrainState.start(SPEC, FlatModel(load_task(SPEC))).digest(), trained().digest()}
    for change in ("parameters", "optimizer", "step", "sampler_state"):
        state = trained()
        if change == "parameters":
            state.parameters[7] += 1
        elif change == "optimizer":
            next(iter(state.optimizer.slots.values()))[7] += 1
        elif change == "step":
            state.step += 1
        else:
            state.sampler_state = state.sampler_state.closed()
        digests.add(state.digest())
    assert len(digests) == 6


@pytest.mark.parametrize("damage", ["empty", "torn", "other model", "no header"])
def test_rejects_invalid_serialized_state(damage: str) -> None:
    data = {
        "empty": b"",
        "torn": trained().to_bytes()[:-9],
        "other model": TrainState.start(MLP, FlatModel(load_task(MLP))).to_bytes(),
        "no header": bytes(save({"parameters": np.zeros(3, np.float32)}, {})),
    }[damage]
    with pytest.raises(InvalidStateError):
        TrainState.from_bytes(SPEC, data)


def test_checkpoint_is_deterministic_and_loadable() -> None:
    parameters = trained().parameters
    data = checkpoint(load_task(SPEC), parameters, 1)
    assert data == checkpoint(load_task(SPEC), parameters, 1)
    assert (read_checkpoint(load_task(SPEC), data) == parameters).all()
    with pytest.raises(InvalidStateError):
        read_checkpoint(load_task(MLP), data)


def test_exported_model_is_self_contained(tmp_path: Path) -> None:
    parameters, given = trained().parameters, random_samples(SPEC, 20)
    file = tmp_path / "model.safetensors"
    file.write_bytes(checkpoint(load_task(SPEC), parameters, 1))
    with torch.no_grad():
        correct = load_exported(file)(torch.from_numpy(given.features)).argmax(dim=1).numpy() == given.labels
    assert correct.mean() == accuracy(load_task(SPEC), parameters, given)
    file.write_bytes(save({"weights": np.zeros(3, np.float32)}, {}))
    with pytest.raises(InvalidStateError, match=r"model\.safetensors has no training spec"):
        load_exported(file)


def test_accuracy_is_the_fraction_of_correct_predictions() -> None:
    data = random_samples(SPEC, 50)
    parameters = np.zeros(parameter_count(SPEC), np.float32)
    assert accuracy(load_task(SPEC), parameters, data) == pytest.approx((data.labels == 0).mean())


@pytest.mark.parametrize(
    ("features", "labels"),
    [
        (np.zeros((0, 8, 8)), np.zeros(0, int)),
        (np.zeros((2, 8, 8)), np.zeros(3, int)),
        (np.zeros((2, 7, 8)), np.zeros(2, int)),
        (np.full((2, 8, 8), np.nan), np.zeros(2, int)),
        (np.zeros((2, 8, 8)), np.array([0, 10])),
        (np.zeros((2, 8, 8)), np.array([-1, 0])),
    ],
)
def test_rejects_samples_that_do_not_match_the_spec(features: np.ndarray, labels: np.ndarray) -> None:
    with pytest.raises(samples.InvalidSamplesError):
        samples.for_spec(SPEC, features, labels)
