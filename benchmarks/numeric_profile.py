"""Audit margins across machines: `python -m benchmarks.numeric_profile [--model M --data PATH] [--json PATH]`.

Subprocesses with different instruction sets and micro-batch sizes compute the same gradients at several stages of
training. These and several cheats are compared with the float64 reference. `error_over_accept` must stay below 1 for
honest gradients; a cheat is slashed if `error_over_reject` exceeds 1. `threshold_difference` is how far the thresholds
of two auditors with different instruction sets are apart. GPUs and other vendors' CPUs are not covered.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gzip
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor
from pathlib import Path

import numpy as np
import torch

from benchmarks.support import result
from benchmarks.support.machines import INSTRUCTION_SETS, start_machine
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import Tolerance
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.calibration import calibrate
from hydra_node.training.engine.compute import FlatModel, gradient, single_threaded
from hydra_node.training.engine.verification import ACCEPT_MARGIN, REJECT_MARGIN, Reference, relative_error
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.base import Task
from hydra_node.training.tasks.registry import load_task

_worker_model: list[FlatModel] = []

Measurement = tuple[str, str, float]  # contender, metric, value


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.numeric_profile")
    parser.add_argument("--model", default="cnn", help="cnn, mlp (2800 x 2800), a folder or a hub name")
    parser.add_argument("--data", help="as for job create; for cnn and mlp, a folder with MNIST (default: digits)")
    parser.add_argument("--lora", type=int, default=0, help="LoRA rank")
    parser.add_argument("--stages", type=int, nargs="+", default=[0, 30, 300], help="training steps before measuring")
    parser.add_argument("--sizes", type=int, nargs="+", default=[1, 64], help="local batch sizes")
    parser.add_argument("--batches", type=int, default=10, help="batches per stage and size")
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    options = parser.parse_args()
    single_threaded()
    values: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        builtin = options.model in {"cnn", "mlp"}
        task, data = _builtin(options) if builtin else asyncio.run(_pretrained(options, Path(folder)))
        machines = {name: stack.enter_context(start_machine(name)) for name in INSTRUCTION_SETS}
        for machine in machines.values():
            machine.submit(_build, task).result()
        for contender, metric, value in _profile(FlatModel(task), data, machines, options):
            values[metric, contender].append(value)
    rows = [result.row(options.model, who, metric, "", found) for (metric, who), found in sorted(values.items())]
    print(f"{'metric':22}{'contender':20}{'min':>10}{'median':>10}{'max':>10}{'n':>6}")
    for row in rows:
        print("{metric:22}{contender:20}{min:10.2g}{median:10.2g}{max:10.2g}{n:6}".format(**row))
    result.write(options.json, "numeric_profile", rows, ("torch", "numpy"))
    return int(max(values["error_over_accept", "honest"]) > 1)


def _builtin(options: argparse.Namespace) -> tuple[Task, Samples]:
    from sklearn.datasets import load_digits

    spec = digits_spec("digits", seed=1, scale=1 / 16, steps=max(options.stages) + 1, global_batch=max(options.sizes))
    features, labels = load_digits(return_X_y=True)
    if options.data:
        images, names = (gzip.decompress(file.read_bytes()) for file in sorted(Path(options.data).glob("*t10k*.gz")))
        features = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28)
        labels = np.frombuffer(names, np.uint8, offset=8)
        spec = spec.model_copy(update={"shape": (28, 28), "scale": 1 / 255})
    if options.model == "mlp":
        spec = spec.model_copy(update={"model": MlpSpec(family="mlp", hidden=(2800, 2800))})
    return load_task(spec), for_spec(spec, features, labels)


async def _pretrained(options: argparse.Namespace, folder: Path) -> tuple[Task, Samples]:
    """Prepare the model and data as `job create` does."""
    from hydra_node.datasets import local
    from hydra_node.datasets.readers import ReadOptions
    from hydra_node.host import Host
    from hydra_node.jobs.job import open_samples
    from hydra_node.jobs.planning import planner
    from hydra_node.jobs.planning.options import TrainingOptions
    from hydra_node.storage.ipld.cid import Cid
    from hydra_node.storage.kubo.client import IpfsClient

    def prepare(ipfs: IpfsClient) -> tuple[Task, Samples]:
        dataset = local.create(ipfs, options.data, ReadOptions(), license_name="other", report=print)
        steps = max(options.stages) + options.batches
        training = TrainingOptions(lora=options.lora, steps=steps, batch=max(options.sizes), validation_split=0)
        spec = planner.draft(ipfs, options.model, dataset, training, print)
        ipfs.get(Cid.parse(spec.weights), folder / "weights", max_bytes=1 << 40)
        task = load_task(spec, (folder / "weights").iterdir())
        samples = open_samples(ipfs, task)
        return task, samples.take(np.arange(len(samples)))

    async with Host.start(folder / "node") as host:
        return await asyncio.to_thread(prepare, host.ipfs)


def _build(task: Task) -> None:
    single_threaded()
    _worker_model.append(FlatModel(task))


def _load(parameters: Vector) -> None:
    _worker_model[0].load(parameters)


def _gradient(batch: Samples, parts: int) -> Vector:
    _worker_model[0].micro_batch_size = -(-len(batch) // parts)
    return _worker_model[0].gradient(batch).vector


def _sensitivity(batch: Samples, seed: bytes) -> float:
    return Reference(_worker_model[0], batch, seed).sensitivity(1)


def _profile(
    model: FlatModel, data: Samples, machines: Mapping[str, Executor], options: argparse.Namespace
) -> Iterator[Measurement]:
    spec, started = model.task.spec, time.process_time()
    tolerance = calibrate(model, data)
    yield "calibration", "cpu_seconds", time.process_time() - started
    yield "calibration", "accept", tolerance.accept
    parameters, optimizer = model.vector(), optimizers.build(spec, model.size)
    sampler, random = Sampler(spec.seed, len(data)), np.random.default_rng(1)
    for step in range(max(options.stages) + 1):
        if step:
            batch = data.draw(sampler, [((step - 1) * spec.global_batch, step * spec.global_batch)])
            optimizer.update(step - 1, parameters, gradient(model, parameters, batch).vector)
        if step not in options.stages:
            continue
        print(f"measuring after {step} steps", flush=True)
        model.load(parameters)
        for machine in machines.values():
            machine.submit(_load, parameters).result()
        for size in options.sizes * options.batches:
            batch, seed = data.take(random.choice(len(data), size, replace=False)), random.bytes(8)
            reference = Reference(model, batch, seed)
            yield from _margins(model, batch, reference, machines, tolerance)
        elsewhere = machines["avx2"].submit(_sensitivity, batch, seed).result()
        yield "auditors", "threshold_difference", abs(elsewhere - reference.sensitivity(1))


def _margins(
    model: FlatModel, batch: Samples, reference: Reference, machines: Mapping[str, Executor], tolerance: Tolerance
) -> Iterator[Measurement]:
    accept = tolerance.accept + ACCEPT_MARGIN * reference.sensitivity()
    reject = tolerance.reject + REJECT_MARGIN * reference.sensitivity()
    yield "auditors", "reject", reject
    others = [machine.submit(_gradient, batch, parts) for parts, machine in enumerate(machines.values(), 1)]
    for vector in (model.gradient(batch).vector, *(other.result() for other in others)):
        error = relative_error(vector, reference.gradient)
        yield "honest", "relative_error", error
        yield "honest", "error_over_accept", error / accept
    if len(batch) == 1:
        return
    kept = {"half batch": len(batch) // 2, "one sample dropped": len(batch) - 1}
    cheats = {name: model.gradient(batch.take(np.arange(count))).vector for name, count in kept.items()}
    with torch.autocast("cpu", torch.bfloat16):
        cheats["bf16"] = model.gradient(batch).vector
    for name, vector in cheats.items():
        yield name, "error_over_reject", relative_error(vector, reference.gradient) / reject


if __name__ == "__main__":
    raise SystemExit(main())
