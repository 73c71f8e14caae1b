"""Real Chromium computes the same bits as the CPU executor."""

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Error as PageError

from harness.browser_engine import BrowserEngine, browser_engine
from harness.browser_jobs import MODELS, cnn_program, pretrained_program, random_samples
from hydra_node.compute.engine.model import FlatModel, add_gradients
from hydra_node.compute.engine.program import Program
from hydra_node.compute.optim import optimizers
from hydra_node.web.gateway.download import prepare_download
from hydra_node.web.gateway.protocol import result_digest
from tests.support.browser import require_browser
from tests.support.hub import require_model
from tests.support.training.programs import mlp_program

pytestmark = pytest.mark.slow
STEPS = 3


@pytest.fixture(scope="module")
def engine() -> Iterator[BrowserEngine]:
    with browser_engine(require_browser()) as started:
        yield started


def mlp() -> Program:
    return mlp_program((8, 8), (130, 17), 10, dropout=0.2)


def assert_trains_alike(engine: BrowserEngine, program: Program, samples_per_step: int) -> None:
    """Take a few optimizer steps, and compare the digests of every micro-batch's gradient and loss."""
    engine.load(prepare_download(program))
    model = FlatModel.of(program)
    optimizer = optimizers.build(program.spec)
    random = np.random.default_rng(1)
    for step in range(STEPS):
        terms = []
        for batch in program.micro_batches(random_samples(program, samples_per_step, random)):
            started = time.monotonic()
            found = engine.digest(model.parameters, batch)
            halfway = time.monotonic()
            terms.append(model.micro_gradient(batch))
            times = f"Chromium {halfway - started:.2f} s, CPU executor {time.monotonic() - halfway:.2f} s"
            print(f"step {step}, bucket {batch.bucket}: {found[:18]}, loss {terms[-1].loss:.4g}; {times}")
            assert found == result_digest(terms[-1])
        gradient = add_gradients(model.size, terms).vector
        assert 0 < optimizers.norm(gradient) < np.inf, "zeros or NaN would agree trivially"
        optimizer.update(step, model.parameters, gradient)


@pytest.mark.smoke
def test_a_perceptron_with_dropout_has_the_same_digests(engine: BrowserEngine) -> None:
    assert_trains_alike(engine, mlp(), 23)


def test_a_small_cnn_has_the_same_digests(engine: BrowserEngine, tmp_path: Path) -> None:
    assert_trains_alike(engine, cnn_program(tmp_path, (3, 9, 7)), 23)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_a_pretrained_model_has_the_same_digests(engine: BrowserEngine, tmp_path: Path, name: str) -> None:
    pretrained = MODELS[name]
    require_model(pretrained.source)
    assert_trains_alike(engine, pretrained_program(tmp_path, pretrained), pretrained.micro_batch + 1)


@pytest.mark.parametrize("scale", [1e-42, 1e-20, 1e19, np.inf, np.nan])
def test_extreme_weights_give_the_same_digest(engine: BrowserEngine, scale: float) -> None:
    program = mlp()
    engine.load(prepare_download(program))
    model = FlatModel.of(program)
    model.parameters *= np.float32(scale)
    (batch,) = program.micro_batches(random_samples(program, 5, np.random.default_rng(1)))
    assert engine.digest(model.parameters, batch) == result_digest(model.micro_gradient(batch))


def test_a_browser_that_rounds_differently_refuses_to_work(
    engine: BrowserEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = "/static/exact/elementwise.js"
    without_rounding = engine.served[path].replace(b"fround(result * value)", b"result * value")  # as if fused
    monkeypatch.setitem(engine.served, path, without_rounding)
    with pytest.raises(PageError, match="fails the arithmetic self-test"):
        engine.load(prepare_download(mlp()))


def test_files_are_downloaded_once_and_other_jobs_are_evicted(engine: BrowserEngine) -> None:
    download = prepare_download(mlp())
    engine.load(download)
    progress = engine.load(download)
    assert not engine.downloads
    assert progress == sorted(progress)
    assert progress[-1] == download.summary.download_bytes

    other = prepare_download(mlp_program((8, 8), (5,), 10))
    engine.load(other)
    engine.load(download)
    assert set(engine.downloads) == download.parts.keys() - other.parts.keys()


def test_the_engine_loads_without_storage_and_rejects_damaged_or_missing_files(engine: BrowserEngine) -> None:
    download = prepare_download(mlp())
    engine.load(download, storage=False)
    assert set(engine.downloads) == download.parts.keys()

    name, part = next(iter(download.parts.items()))
    damaged = download.parts | {name: memoryview(bytes(part) + b"\0")}
    with pytest.raises(PageError, match="damaged"):
        engine.load(replace(download, parts=damaged), storage=False)
    with pytest.raises(PageError, match="HTTP 404"):
        engine.load(replace(download, parts={}), storage=False)


def test_webassembly_memory_does_not_grow_with_the_number_of_gradients(engine: BrowserEngine) -> None:
    program = mlp()
    engine.load(prepare_download(program))
    (batch,) = program.micro_batches(random_samples(program, 2, np.random.default_rng(1)))
    engine.digest(program.read_parameters(), batch)
    before = engine.call("memory")
    engine.call("run", 200)
    assert 0 < engine.call("memory") == before
