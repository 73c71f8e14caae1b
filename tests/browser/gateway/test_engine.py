"""Gradients of exported graphs in real Chromium, compared with torch."""

import gzip
import json
import subprocess
from concurrent.futures import CancelledError
from contextvars import copy_context
from dataclasses import replace

import numpy as np
import psutil
import pytest
from playwright.sync_api import Error as PageError

from benchmarks.browser_speed import builtin_job, pretrained_job
from benchmarks.support.browser_engine import browser_engine
from hydra_node.errors import UnsupportedModelError
from hydra_node.gateway import graph, tracing
from hydra_node.gateway.graph import export_graph
from hydra_node.training.config.spec import LocalSteps
from hydra_node.training.engine.compute import FlatModel, cancellation_check
from hydra_node.training.engine.verification import relative_error
from hydra_node.training.models.dropout import MissingRngKeysError
from hydra_node.training.tasks.registry import load_task
from tests.support.browser import require_browser
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow
TRANSFORMER = {"layers": 1, "width": 16, "heads": 2}
FAMILIES = {
    "cnn": ((3, 9, 7), {"channels": (4, 8)}),
    "gpt": ((12,), TRANSFORMER | {"dropout": 0.6}),
}


@pytest.fixture(scope="module")
def engine():
    with browser_engine(require_browser()) as engine:
        yield engine


@pytest.fixture(scope="module")
def mlp(tmp_path_factory):
    task, samples = builtin_job((8, 8), 10, 70, family="mlp", hidden=(512, 16), dropout=0.2)
    folder = tmp_path_factory.mktemp("mlp")
    return export_graph(task, samples, folder), samples, folder


@pytest.fixture
def in_process(monkeypatch):
    """Trace in this process, which saves seconds of imports for each model."""

    def trace(task, samples, scratch):
        return tracing.trace(task, samples.take(np.arange(3)), scratch / "graph.onnx")

    monkeypatch.setattr(graph, "_trace", trace)


def assert_matches_torch(engine, exported, samples):
    engine.load(exported)
    model = FlatModel(exported.task)
    model.load(model.vector() + np.random.default_rng(0).normal(0, 0.02, model.size).astype(np.float32))
    for count in (1, 7, len(samples)):
        batch = samples.take(np.arange(count))
        found, expected = engine.gradient(model.vector(), batch), model.gradient(batch)
        assert relative_error(found.vector, expected.vector) < 1e-5
        assert found.loss == pytest.approx(expected.loss, rel=1e-5)


@pytest.mark.smoke
def test_mlp_with_dropout_matches_torch(engine, mlp):
    assert_matches_torch(engine, *mlp[:2])


@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize("family", FAMILIES)
def test_builtin_family_matches_torch(engine, tmp_path, family):
    shape, settings = FAMILIES[family]
    task, samples = builtin_job(shape, 10, 67, family=family, **settings)
    exported = export_graph(task, samples, tmp_path)
    assert_matches_torch(engine, exported, samples if "dropout" in settings else replace(samples, keys=None))


@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize(
    ("kind", "options"),
    [("bert", {"head_only": True}), ("vit", {"head_only": True}), ("gpt2", {"lora": 2})],
    ids=["bert", "vit", "gpt2-lora"],
)
def test_pretrained_model_matches_torch(engine, tmp_path, kind, options):
    name = {"bert": "text-classification", "vit": "image-classification", "gpt2": "causal-lm"}[kind]
    task, samples = pretrained_job(str(save_model(kind, tmp_path / kind)), name, 30, tmp_path, **options)
    assert kind == "vit" or len(list(task.micro_batches(samples, 64))) > 1, "several length buckets"
    assert_matches_torch(engine, export_graph(task, samples, tmp_path / "graph"), samples)


def test_model_that_branches_on_values_is_refused(tmp_path):
    rope = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 100.0}
    model = save_model("llama", tmp_path / "llama", rope_parameters=rope)
    task, samples = pretrained_job(str(model), "causal-lm", 8, tmp_path)
    with pytest.raises(UnsupportedModelError, match=r"cannot export.*data-dependent.*without browsers"):
        export_graph(task, samples, tmp_path / "graph")


def test_only_synchronous_jobs_are_exported(tmp_path):
    task, samples = builtin_job((4,), 2, 4, family="mlp")
    with pytest.raises(UnsupportedModelError, match="only jobs without local steps"):
        export_graph(load_task(task.spec.model_copy(update={"local": LocalSteps()})), samples, tmp_path)


def test_dropout_needs_rng_keys(mlp):
    with pytest.raises(MissingRngKeysError):
        mlp[0].encode(replace(mlp[1], keys=None))


def test_restart_reuses_the_export(mlp, monkeypatch):
    exported, samples, folder = mlp
    monkeypatch.delattr(subprocess, "Popen")
    assert export_graph(exported.task, samples, folder) == exported


def test_interrupted_export_leaves_no_process_and_is_repeated(mlp, tmp_path, request):
    def cancel():
        raise CancelledError

    exported, samples, _ = mlp
    context = copy_context()
    context.run(cancellation_check.set, cancel)
    with pytest.raises(CancelledError):
        context.run(export_graph, exported.task, samples, tmp_path)
    children = [child for child in psutil.Process().children() if child.status() != psutil.STATUS_ZOMBIE]
    assert not [child for child in children if tracing.__name__ in child.cmdline()]
    (next(tmp_path.glob("graph-*")) / "partial").touch()
    request.getfixturevalue("in_process")
    assert export_graph(exported.task, samples, tmp_path).manifest["parameters"] == exported.manifest["parameters"]
    assert not list(tmp_path.glob("*/partial"))


def test_export_reveals_no_local_path(mlp):
    exported = mlp[0]
    model = b"".join(gzip.decompress(exported.files[part["name"]].read_bytes()) for part in exported.manifest["model"])
    assert b".py" not in model
    assert "/" not in json.dumps(exported.manifest)


def test_pixels_take_one_byte_and_other_values_are_exact(engine, mlp):
    exported, samples, _ = mlp
    assert len(exported.encode(samples)) < 1.5 * samples.features.size
    values = np.random.default_rng(0).normal(size=samples.features.shape).astype(np.float32)
    assert_matches_torch(engine, exported, replace(samples, features=values))


def test_files_are_downloaded_once_and_other_jobs_are_evicted(engine, mlp):
    exported = mlp[0]
    engine.load(exported)
    progress = engine.load(exported)
    assert not engine.downloads
    assert progress == sorted(progress)
    assert progress[-1] == exported.manifest["download_bytes"]

    missing = {"name": "0" * 64 + ".bin", "bytes": 1}
    with pytest.raises(PageError, match="HTTP 404"):
        engine.load(replace(exported, manifest=exported.manifest | {"model": [missing]}))
    engine.load(exported)
    assert engine.downloads == [part["name"] for part in exported.manifest["model"]]


def test_engine_loads_without_storage_and_rejects_damaged_files(engine, mlp, tmp_path):
    exported = mlp[0]
    engine.load(exported, storage=False)
    assert sorted(engine.downloads) == sorted(exported.files)

    name = exported.manifest["model"][0]["name"]
    (tmp_path / name).write_bytes(exported.files[name].read_bytes()[::-1])
    with pytest.raises(PageError, match="damaged"):
        engine.load(replace(exported, files=exported.files | {name: tmp_path / name}), storage=False)


def test_memory_does_not_grow_over_thousands_of_calls(engine, mlp):
    exported, samples, _ = mlp
    engine.load(exported)
    engine.gradient(FlatModel(exported.task).vector(), samples.take(np.arange(2)))
    before = engine.call("memory")
    engine.call("run", 2000)  # 330 MB of parameters, and as much of gradients
    assert 0 < engine.call("memory") == before
