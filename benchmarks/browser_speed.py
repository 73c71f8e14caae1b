"""Gradients in Chromium against native torch: `python -m benchmarks.browser_speed [--models ...] [--json PATH]`.

Both compute the same batches of random samples on one thread, in alternating turns. Speeds are per CPU second; the
browser's includes all of Chromium's processes and decoding the samples. `speed_ratio` is browser over native. The
browser runs on the same processor as torch: no phone is measured. Random pixels are the worst case for `sample_bytes`.
`relative_error` is against torch, for pairs of samples and the whole batch; a ReLU input near zero can raise it.
"""

import argparse
import contextlib
import resource
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from benchmarks.support import result
from benchmarks.support.browser_engine import BrowserEngine, browser_engine
from hydra_node.datasets.columns import Column
from hydra_node.gateway.graph import export_graph
from hydra_node.training.config.model_config import PretrainedSpec, TaskName, vocabulary
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.engine.verification import relative_error
from hydra_node.training.tasks.base import Task, trainable_parameters
from hydra_node.training.tasks.registry import load_task

Job = tuple[Task, Samples]
JOBS: dict[str, Callable[[Path], Job]] = {
    "cnn": lambda _: builtin_job((28, 28), 10, 256, family="cnn"),
    "gpt": lambda _: builtin_job((64,), 256, 32, family="gpt", dropout=0.1),
    "minilm": lambda folder: pretrained_job(
        "sentence-transformers/all-MiniLM-L6-v2", "text-classification", 32, folder, head_only=True
    ),
    "dinov2": lambda folder: pretrained_job(
        "facebook/dinov2-small", "image-classification", 2, folder, head_only=True, pixels=224
    ),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.browser_speed")
    parser.add_argument("--models", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--turns", type=int, default=5, help="timed batches of each contender")
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    options = parser.parse_args()
    single_threaded()
    rows: list[result.Row] = []
    chromium = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if chromium is None:
        print("Chromium is not installed; on Debian: sudo apt-get install -y chromium")
        result.write(options.json, "browser_speed", rows, absent={"browser": "Chromium is not installed"})
        return
    with browser_engine(chromium) as engine:
        for name in options.models:
            with tempfile.TemporaryDirectory() as folder:
                for measured in _measure(engine, *JOBS[name](Path(folder)), Path(folder), options.turns):
                    rows.append(result.row(name, *measured))
                    print("{case:8}{contender:9}{metric:16}{median:12.4g} {unit}".format(**rows[-1]), flush=True)
    result.write(options.json, "browser_speed", rows, ("torch", "onnxscript"))


def _measure(
    engine: BrowserEngine, task: Task, samples: Samples, folder: Path, turns: int
) -> Iterator[tuple[str, str, str, list[float]]]:
    started = _export_seconds()
    graph = export_graph(task, samples, folder / "graph")
    yield "browser", "export_time", "CPU s", [_export_seconds() - started]
    yield "browser", "download", "MB", [graph.manifest["download_bytes"] / 1e6]
    yield "browser", "sample_bytes", "B", [len(graph.encode(samples)) / len(samples)]
    model = FlatModel(task)
    engine.load(graph)
    batches = [*samples.take(np.arange(min(len(samples), 8))).batches(2), samples]
    errors = [relative_error(engine.gradient(model.vector(), b).vector, model.gradient(b).vector) for b in batches]
    yield "browser", "relative_error", "", errors
    engine.call("run", 1)  # lets the optimizing compiler finish
    browser, native = [], []
    for _ in range(turns):
        browser.append(len(samples) / _seconds(_chromium_seconds, lambda: engine.call("run", 1)))
        native.append(len(samples) / _seconds(time.process_time, lambda: model.gradient(samples)))
    yield "browser", "speed", "samples/s", browser
    yield "torch", "speed", "samples/s", native
    yield "browser", "speed_ratio", "", [ours / theirs for ours, theirs in zip(browser, native, strict=True)]
    yield "browser", "wasm_memory", "MB", [engine.call("memory") / 1e6]
    yield "browser", "memory_estimate", "MB", [graph.manifest["memory_bytes"] / 1e6]


def _seconds(clock: Callable[[], float], work: Callable[[], object]) -> float:
    started = clock()
    work()
    return clock() - started


def _export_seconds() -> float:
    return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def _chromium_seconds() -> float:
    total = 0.0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4]) if "chrom" in process.name() else 0
    return total


def builtin_job(shape: tuple[int, ...], classes: int, count: int, **model: Any) -> Job:
    """Return the task of a built-in family and `count` random samples."""
    spec, random = _spec(shape, classes, model), np.random.default_rng(1)
    tokens = vocabulary(spec.model, classes)
    spec = spec.model_copy(update={"scale": 1.0 if tokens else 1 / 255})
    samples = for_spec(spec, random.integers(0, tokens or 256, (count, *shape)), random.integers(0, classes, count))
    return load_task(spec), _with_keys(samples)


def pretrained_job(
    model: str, task: TaskName, count: int, folder: Path, *, head_only: bool = False, lora: int = 0, pixels: int = 16
) -> Job:
    """Return the task of a hub model or folder, and `count` random images or texts of 4 to 60 tokens."""
    import torch
    import transformers

    from hydra_node.training.models import pretrained

    torch.manual_seed(1)
    config = transformers.AutoConfig.from_pretrained(model, num_labels=10)
    module = pretrained.architecture(task, config).from_pretrained(model, config=config)
    module.save_pretrained(folder / "weights")
    module = pretrained.select_trainable(module, lora, head_only, 1)
    size = sum(each.numel() for each in trainable_parameters(module).values())
    fields: dict[str, Any] = {"size": size, "frozen": sum(each.numel() for each in module.parameters()) - size}
    random, classes = np.random.default_rng(1), config.vocab_size if task == "causal-lm" else 10
    if images := task == "image-classification":
        fields |= {"pixel_mean": (123.7, 116.3, 103.5), "pixel_std": (58.4, 57.1, 57.4)}
        inputs = list(random.integers(0, 256, (count, 3, pixels, pixels), np.uint8))
    else:
        fields |= {"vocabulary": config.vocab_size}
        inputs = [random.integers(0, config.vocab_size, length) for length in random.integers(4, 61, count)]
    settings = PretrainedSpec(family="pretrained", task=task, head_only=head_only, lora=lora, **fields)
    job = load_task(_spec((3, pixels, pixels) if images else (60,), classes, settings), (folder / "weights").iterdir())
    rows = [{"input": each, "label": each if task == "causal-lm" else random.integers(10)} for each in inputs]
    columns = [
        Column("input", "array" if images else "tokens"),
        Column("label", "tokens" if task == "causal-lm" else "category", "label"),
    ]
    return job, _with_keys(job.collate(columns, rows))


def _spec(shape: tuple[int, ...], classes: int, model: object) -> TrainingSpec:
    fields = {"dataset": "random", "shape": shape, "classes": classes, "model": model, "seed": 1, "audit_rate": 0}
    schedule = {"optimizer": {"name": "sgd", "lr": 0.1}, "global_batch": 1, "steps": 1, "round_steps": 1}
    return TrainingSpec.model_validate(fields | schedule)


def _with_keys(samples: Samples) -> Samples:
    return replace(samples, keys=np.random.default_rng(2).integers(0, 1 << 64, len(samples), np.uint64))


if __name__ == "__main__":
    main()
