"""How far gradients of one job differ between machines: `python -m benchmarks.numeric_profile [--json PATH]`.

The same gradients are computed in float32 with several instruction sets, thread counts and splits of the batch, and
in lower precision; each is compared with the gradient in float64. The tolerance of an audit must lie between the
largest distance of honest float32 and the smallest of low precision. Graphics cards and other makers' processors are
not shown.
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
from sklearn.datasets import load_digits

from benchmarks import result
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine import compute
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.optim.optimizers import Vector
from hydra_validator.audit.fp64_reference import ExactModel
from hydra_validator.audit.replay import distance

METRIC = "relative_error"
# What limits the kernels of torch, oneDNN and MKL.
INSTRUCTIONS = {
    "sse4": ("default", "SSE41", "SSE4_2"),
    "avx2": ("avx2", "AVX2", "AVX2"),
    "all": ("", "", ""),
}
LIMITS = ("ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS")
MACHINES = (("sse4", 1), ("avx2", 2), ("all", 1), ("all", 2))  # instructions and threads
STAGES = (0, 100)  # steps of training before the gradient
SHARES = (4, 256)  # samples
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
            rows += _elsewhere(Path(folder), instructions, threads)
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
    """Write the points to be compared at: parameters as `JOB-STEPS.npy`, from the start of each job and later."""
    for name, spec in _jobs().items():
        data = _data(spec)
        for steps in STAGES:
            shorter = spec.model_copy(update={"steps": steps})
            np.save(folder / f"{name}-{steps}.npy", train_single(shorter, data, data).parameters)


def _elsewhere(points: Path, instructions: str, threads: int) -> list[dict[str, Any]]:
    """The rows of a process that is held to these instructions."""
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
    """Relative distances from the gradient in float64, by size of the share and arithmetic."""
    spec, parameters = _jobs()[point.stem.split("-")[0]], np.load(point)
    data, rng = _data(spec), np.random.default_rng(1)
    model, exact = compute.FlatModel.of(spec), ExactModel(spec)
    found: dict[int, dict[str, list[float]]] = {}
    for share in SHARES:
        errors = found.setdefault(share, {name: [] for name in ARITHMETICS})
        for _ in range(BATCHES):
            batch = data.take(rng.choice(len(data), share, replace=False))
            truth = exact.gradient(parameters, batch)
            for name, arithmetic in ARITHMETICS.items():
                errors[name].append(distance(arithmetic(model, parameters, batch), truth))
    return found


def _whole(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
    return compute.gradient(model, parameters, batch).vector


def _split(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
    """In four parts, as a machine with little memory would."""
    parts = [batch.take(indices) for indices in np.array_split(np.arange(len(batch)), 4)]
    gradients = [_whole(model, parameters, part) * np.float32(len(part) / len(batch)) for part in parts]
    return np.sum(gradients, axis=0, dtype=np.float32)


def _short(bits: int) -> Callable[[compute.FlatModel, Vector, Samples], Vector]:
    """From parameters and features with only `bits` bits after the leading one: 10 are those of TF32, 7 of bfloat16."""

    def cut(numbers: Vector) -> Vector:
        kept = np.uint32(2**32 - 2 ** (23 - bits))
        return (numbers.view(np.uint32) & kept).view(np.float32)

    def arithmetic(model: compute.FlatModel, parameters: Vector, batch: Samples) -> Vector:
        return _whole(model, cut(parameters), replace(batch, features=cut(batch.features)))

    return arithmetic


ARITHMETICS: dict[str, Callable[[compute.FlatModel, Vector, Samples], Vector]] = {
    "float32": _whole,
    "float32 in 4 parts": _split,
    "tf32 inputs": _short(10),
    "bfloat16 inputs": _short(7),
}


if __name__ == "__main__":
    raise SystemExit(main())
