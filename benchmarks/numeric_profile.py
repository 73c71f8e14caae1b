"""Numerical variation of gradients across machines: `python -m benchmarks.numeric_profile [--json PATH]`.

The same gradients are computed in float32 with different instruction sets, thread counts and micro-batch splits, and in
reduced precision. Each is compared with a float64 reference. The audit tolerance must lie between the largest honest
float32 error and the smallest reduced-precision error. GPUs and other vendors' CPUs are not covered.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from hydra_validator.audit.fp64_reference import ExactModel
from sklearn.datasets import load_digits

from benchmarks.support import result
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine import compute
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.replay import distance

METRIC = "relative_error"
# Instruction set limits for torch, oneDNN and MKL.
INSTRUCTIONS = {
    "sse4": ("default", "SSE41", "SSE4_2"),
    "avx2": ("avx2", "AVX2", "AVX2"),
    "all": ("", "", ""),
}
LIMITS = ("ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS")
MACHINES = (("sse4", 1), ("avx2", 2), ("all", 1), ("all", 2))  # instructions and threads
STAGES = (0, 100)  # steps of training before the gradient
LOCAL_BATCHES = (4, 256)  # samples
BATCHES = 3


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.numeric_profile")
    parser.add_argument("--json", type=Path, help="Also write the rows to this file.")
    parser.add_argument("--points", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.points:
        json.dump({point.stem: _measure(point) for point in sorted(options.points.iterdir())}, sys.stdout)
        return 0
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        _train(Path(folder))
        for instructions, threads in MACHINES:
            rows += _measure_in_subprocess(Path(folder), instructions, threads)
    print(f"{'case':28} {'contender':28} {'min':>8} {'median':>8} {'max':>8}")
    for row in rows:
        print(f"{row['case']:28} {row['contender']:28} {row['min']:8.1e} {row['median']:8.1e} {row['max']:8.1e}")
    result.write(options.json, "numeric_profile", rows, ("torch", "numpy"))
    return 0


def _jobs() -> dict[str, TrainingSpec]:
    cnn = digits_spec("digits", seed=1, scale=1 / 16)
    return {"cnn": cnn, "mlp": cnn.model_copy(update={"model": MlpSpec(family="mlp", hidden=(64, 64))})}


def _data(spec: TrainingSpec) -> Samples:
    digits: Any = load_digits()
    return for_spec(spec, digits.data, digits.target)


def _train(folder: Path) -> None:
    """Save the parameters at which gradients are compared as `JOB-STEPS.npy`, for each of STAGES."""
    for name, spec in _jobs().items():
        data = _data(spec)
        for steps in STAGES:
            shorter = spec.model_copy(update={"steps": steps})
            np.save(folder / f"{name}-{steps}.npy", train_single(load_task(shorter), data, data).parameters)


def _measure_in_subprocess(points: Path, instructions: str, threads: int) -> list[dict[str, Any]]:
    """Measure in a subprocess restricted to an instruction set and thread count."""
    limits = {name: value for name, value in zip(LIMITS, INSTRUCTIONS[instructions], strict=True) if value}
    command = [sys.executable, "-m", "benchmarks.numeric_profile", "--points", str(points)]
    environment = {**os.environ, **limits, "OMP_NUM_THREADS": str(threads)}
    done = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=1200)
    return [
        result.row(f"{point}, {share} samples", f"{arithmetic}, {instructions}, {threads} threads", METRIC, "", errors)
        for point, by_share in json.loads(done.stdout).items()
        for share, by_arithmetic in by_share.items()
        for arithmetic, errors in by_arithmetic.items()
    ]


def _measure(point: Path) -> dict[int, dict[str, list[float]]]:
    """Return relative errors against the float64 gradient, by local batch size and precision."""
    spec, parameters = _jobs()[point.stem.split("-")[0]], np.load(point)
    data, rng = _data(spec), np.random.default_rng(1)
    model, exact = compute.FlatModel.of(load_task(spec)), ExactModel(load_task(spec))
    found: dict[int, dict[str, list[float]]] = {}
    for share in LOCAL_BATCHES:
        errors = found.setdefault(share, {name: [] for name in ARITHMETICS})
        for _ in range(BATCHES):
            batch = data.take(rng.choice(len(data), share, replace=False))
            truth = exact.gradient(parameters, batch)
            for name, arithmetic in ARITHMETICS.items():
                errors[name].append(distance(arithmetic(model, parameters, batch), truth))
    return found


def _full_batch(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
    return compute.gradient(model, parameters, batch).vector


def _micro_batched(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
    """Accumulate the gradient over four micro-batches, as a low-memory machine would."""
    parts = [batch.take(indices) for indices in np.array_split(np.arange(len(batch)), 4)]
    gradients = [_full_batch(model, parameters, part) * np.float32(len(part) / len(batch)) for part in parts]
    return np.sum(gradients, axis=0, dtype=np.float32)


def _truncated(bits: int) -> Callable[[compute.FlatModel, Vector, Samples], Vector]:
    """Return a gradient function that truncates its inputs to `bits` mantissa bits (TF32: 10, bfloat16: 7)."""

    def cut(numbers: Vector) -> Vector:
        kept = np.uint32(2**32 - 2 ** (23 - bits))
        return (numbers.view(np.uint32) & kept).view(np.float32)

    def arithmetic(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
        return _full_batch(model, cut(parameters), replace(batch, features=cut(batch.features)))

    return arithmetic


ARITHMETICS: dict[str, Callable[[compute.FlatModel, Vector, Samples], Vector]] = {
    "float32": _full_batch,
    "float32 in 4 parts": _micro_batched,
    "tf32 inputs": _truncated(10),
    "bfloat16 inputs": _truncated(7),
}


if __name__ == "__main__":
    raise SystemExit(main())
