"""Real Chromium and Firefox compute the same bits as the CPU executor."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from harness.browser_engine import Brand, BrowserEngine, PageError, browser_engine
from harness.browser_jobs import MODELS, cnn_program, pretrained_program, random_samples
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel, add_gradients
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact.constants import LEVELS
from hydra_node.compute.optim import optimizers
from hydra_node.gateway.compute import image
from hydra_node.gateway.compute.download import prepare_download
from hydra_node.gateway.protocol import result_digest
from tests.support.browser import require_browser
from tests.support.hub import require_model
from tests.support.training.programs import mlp_program

pytestmark = pytest.mark.slow
STEPS = 3


@pytest.fixture(scope="module")
def started() -> Iterator[Callable[[Brand], BrowserEngine]]:
    """Start each browser once, when a test first needs it."""
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda brand: stack.enter_context(browser_engine(brand)))


@pytest.fixture(params=Brand)
def engine(request: pytest.FixtureRequest, started: Callable[[Brand], BrowserEngine]) -> BrowserEngine:
    require_browser(request.param)
    return started(request.param)


@pytest.fixture(scope="module", params=MODELS)
def pretrained(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Program:
    model = MODELS[request.param]
    require_model(model.source)
    return pretrained_program(tmp_path_factory.mktemp("program"), model)


def mlp() -> Program:
    return mlp_program((8, 8), (130, 17), 10, dropout=0.2)


def micro_batch(program: Program) -> MicroBatch:
    (batch,) = program.micro_batches(random_samples(program, 5, np.random.default_rng(1)))
    return batch


def assert_trains_alike(engine: BrowserEngine, program: Program, samples_per_step: int) -> None:
    """Take a few optimizer steps, and compare the digests of every micro-batch's gradient and loss."""
    engine.load(prepare_download(program))
    model = FlatModel.of(program)
    optimizer = optimizers.build(program.spec, program.shapes())
    random = np.random.default_rng(1)
    for step in range(STEPS):
        terms = []
        for batch in program.micro_batches(random_samples(program, samples_per_step, random)):
            terms.append(model.micro_gradient(batch))
            assert engine.digest(model.parameters, batch) == result_digest(terms[-1])
        gradient = add_gradients(model.size, terms).vector
        assert 0 < optimizers.norm(gradient) < np.inf, "zeros or NaN would agree trivially"
        optimizer.update(step, model.parameters, gradient)


@pytest.mark.parametrize(
    "engine", [pytest.param(Brand.CHROMIUM, marks=pytest.mark.smoke), Brand.FIREFOX], indirect=True
)
def test_a_perceptron_with_dropout_has_the_same_digests(engine: BrowserEngine) -> None:
    assert_trains_alike(engine, mlp(), 23)


def test_a_small_cnn_has_the_same_digests(engine: BrowserEngine, tmp_path: Path) -> None:
    assert_trains_alike(engine, cnn_program(tmp_path, (3, 9, 7)), 23)


@pytest.mark.timeout(900)
def test_a_pretrained_model_has_the_same_digests(engine: BrowserEngine, pretrained: Program) -> None:
    assert_trains_alike(engine, pretrained, pretrained.manifest.micro_batch + 1)


@pytest.mark.parametrize(("secure", "cores", "threads"), [(False, 8, 1), (True, 1, 1), (True, 8, image.MAX_THREADS)])
def test_simultaneous_calls_agree_on_as_many_threads_as_the_browser_allows(
    engine: BrowserEngine, secure: bool, cores: int, threads: int
) -> None:
    program = mlp()
    engine.load(prepare_download(program), secure=secure, cores=cores)
    assert engine.call("threads") == threads
    model = FlatModel.of(program)
    batch = micro_batch(program)
    engine.prepare(model.parameters, batch)
    engine.call("run", 100)
    assert engine.call("digests") == 100 * [result_digest(model.micro_gradient(batch))]


@pytest.mark.parametrize("address", [2**31 - 2**14, 3 * 2**30])
def test_addresses_are_unsigned(engine: BrowserEngine, monkeypatch: pytest.MonkeyPatch, address: int) -> None:
    monkeypatch.setattr(image, "_FIRST_ADDRESS", address)
    assert_trains_alike(engine, mlp(), 5)


def test_extreme_weights_give_the_same_digest_and_leave_nothing_behind(engine: BrowserEngine) -> None:
    program = mlp()
    engine.load(prepare_download(program))
    model = FlatModel.of(program)
    batch = micro_batch(program)
    usual = model.vector()
    scaled = [usual * np.float32(scale) for scale in (1e-42, 1e-20, 1e19, np.inf, np.nan)]
    nans_with_payloads = (usual.view(np.uint32) | 0x7F800001).view(np.float32)
    for parameters in (*scaled, nans_with_payloads, usual):
        model.load(parameters)
        assert engine.digest(parameters, batch) == result_digest(model.micro_gradient(batch))


def test_an_incomplete_micro_batch_is_refused_instead_of_using_old_values(engine: BrowserEngine) -> None:
    program = mlp()
    engine.load(prepare_download(program))
    batch = micro_batch(program)
    batch.inputs["weight"] = batch.inputs["weight"][:-1]
    with pytest.raises(PageError, match="does not match its model"):
        engine.digest(program.read_parameters(), batch)


def test_a_browser_that_rounds_differently_refuses_to_work(
    engine: BrowserEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = "/static/exact/machine-shared.wasm"
    levels = np.float32(LEVELS)
    one_bit_off = engine.served[path].replace(levels.tobytes(), np.nextafter(levels, np.float32(0)).tobytes())
    monkeypatch.setitem(engine.served, path, one_bit_off)
    with pytest.raises(PageError, match="fails the arithmetic self-test") as caught:
        engine.load(prepare_download(mlp()))
    assert not caught.value.retryable


def test_files_are_downloaded_once_and_other_jobs_are_evicted(engine: BrowserEngine) -> None:
    download = prepare_download(mlp())
    engine.load(download)
    progress = engine.load(download)
    assert not engine.downloads
    assert progress == sorted(progress)
    assert progress[-1] == [download.summary.download_bytes, 0]

    other = prepare_download(mlp_program((8, 8), (5,), 10))
    engine.load(other)
    *_, (_, fetched) = engine.load(download)
    assert set(engine.downloads) == download.parts.keys() - other.parts.keys()
    assert fetched == sum(len(download.parts[name]) for name in engine.downloads)


@pytest.mark.parametrize("secure", [False, True])
def test_the_engine_loads_without_storage_and_rejects_damaged_or_missing_files(
    engine: BrowserEngine, secure: bool
) -> None:
    download = prepare_download(mlp())
    engine.load(download, storage=False, secure=secure)
    assert set(engine.downloads) == download.parts.keys()

    name, part = next(iter(download.parts.items()))
    damaged = download.parts | {name: memoryview(bytes(part)[::-1])}
    for parts, message in ((damaged, "damaged"), ({}, "HTTP 404")):
        with pytest.raises(PageError, match=message) as caught:
            engine.load(replace(download, parts=parts), storage=False, secure=secure)
        assert caught.value.retryable


@pytest.mark.parametrize("name", ["machine-shared.wasm", "helper.js"])
def test_a_lost_connection_can_be_retried(engine: BrowserEngine, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setitem(engine.served, f"/static/exact/{name}", None)
    with pytest.raises(PageError, match="did not send") as caught:
        engine.load(prepare_download(mlp()))
    assert caught.value.retryable
