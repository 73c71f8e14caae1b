"""Margins and cost of auditing local steps: `python -m benchmarks.local_audits [--outer-steps 32] [--json PATH]`.

Four trainers with different instruction sets, threads and micro-batches train four models with DiLoCo and 4-bit
vectors, and every contribution is audited. `error_over_accept` is verified below 1; the sensitivity of a batch can only
raise that threshold. `error_over_reject` includes the sensitivity and is slashed above 1. The cheats are measured in
the first, the middle and the last but one outer step.

`within tolerance` repeats the job with all four trainers pushing the held-out loss up as far as `reject` allows.
`auditor_share` is the auditor's processor time over the trainers', extrapolated to a long job with default terms.
Exits with status 1 if an honest contribution is not verified.
"""

import argparse
import contextlib
import functools
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor
from pathlib import Path
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits

from benchmarks.support import result
from benchmarks.support.machines import INSTRUCTION_SETS, start_machine
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.jobs.planning.links import LOCAL_AUDIT_RATE, with_local_steps
from hydra_node.testing.adversaries.gradients import ATTACKS, Adversary
from hydra_node.testing.adversaries.members import PROTOCOL_ATTACKS
from hydra_node.training.config.deterrence import period_steps
from hydra_node.training.config.spec import TrainingSpec, make
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.calibration import calibrate
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.engine.diloco import contribution
from hydra_node.training.engine.evaluate import evaluate
from hydra_node.training.engine.randomness import forbid_randomness
from hydra_node.training.engine.verification import REJECT_MARGIN, Reference, Submission, verify, within_range
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit import capacity
from hydra_validator.audit.sampling import draw_post

TRAINERS = (("sse4", 1, 1024), ("avx2", 1, 5), ("native", 2, 1024), ("native", 1, 4))  # kernels, threads, micro-batch
BATCH, ROW, ROUND_STEPS = 8, 33, 20
MODELS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "mlp": ({"family": "mlp", "hidden": (128, 128)}, {}),
    "cnn": ({"family": "cnn", "channels": (16, 24)}, {}),
    "resnet": ({"family": "resnet", "channels": (8, 16), "depth": 1}, {}),
    "gpt": ({"family": "gpt", "width": 32, "layers": 2, "heads": 4}, {"name": "muon", "momentum": 0.6}),
}
CHEATS = sorted(set(ATTACKS) - {"slow", *PROTOCOL_ATTACKS})
INT4 = CODECS["int4"]

Measurement = tuple[str, str, float]  # contender, metric, value


def build_job(name: str, options: argparse.Namespace) -> tuple[TrainingSpec, Samples, Samples]:
    """Return a model's calibrated spec and its training and validation samples."""
    features, labels = load_digits(return_X_y=True)
    data: dict[str, Any] = {"shape": (8, 8), "classes": 10, "scale": 1 / 16}
    if name == "gpt":
        letters, tokens = np.unique(np.frombuffer(options.text.read_bytes(), np.uint8), return_inverse=True)
        features = tokens[: len(tokens) // ROW * ROW].reshape(-1, ROW)
        labels, data = np.zeros(len(features), np.int64), {"shape": (ROW,), "classes": len(letters)}
    (model, optimizer), steps = MODELS[name], options.outer_steps * options.local_steps
    settings = {"name": "adamw", "lr": 2e-3, "weight_decay": 0.01, "schedule": "linear", "warmup": steps // 10}
    terms = {"seed": 1, "round_steps": 1, "audit_rate": 1, "min_trainers": len(TRAINERS), "max_grad_norm": 1}
    spec = make(
        dataset=name, model=model, optimizer=settings, global_batch=len(TRAINERS) * BATCH, steps=steps, **data, **terms
    )
    fields: dict[str, Any] = with_local_steps(spec, options.local_steps).model_dump() | {"codec": "int4"}
    spec = make(**fields | {"optimizer": fields["optimizer"] | optimizer})
    train, held_out = for_spec(spec, features, labels).split(spec.model_copy(update={"validation_split": 0.1}))
    tolerance = calibrate(FlatModel(load_task(spec)), train)
    return spec.model_copy(update={"tolerance": tolerance}), train.read_all(), held_out.head(256).read_all()


@functools.lru_cache(maxsize=1)
def _model(spec: TrainingSpec) -> FlatModel:
    return FlatModel(load_task(spec))


def _contribute(spec: TrainingSpec, parameters: Vector, batch: Samples, step: int, trainer: int) -> Vector:
    model = _model(spec)
    _, threads, model.micro_batch_size = TRAINERS[trainer]
    torch.set_num_threads(threads)
    model.load(parameters)
    try:
        return contribution(model, batch, step).vector
    finally:
        single_threaded()


def steps_of(
    model: FlatModel, train: Samples, parameters: Vector, sent: list[Vector]
) -> Iterator[tuple[int, int, Samples, int]]:
    """Yield each step, trainer, batch and rounding key, and apply the vectors that the caller appends to `sent`."""
    spec = model.task.spec
    optimizer, sampler = optimizers.build(spec, model.size), Sampler(spec.seed, len(train))
    for step in range(spec.steps):
        model.load(parameters)
        for trainer in range(len(TRAINERS)):
            start = (step * len(TRAINERS) + trainer) * (size := spec.global_batch // len(TRAINERS))
            ranges = [(start, start + size)]
            yield step, trainer, train.draw(sampler, ranges), rounding_key(step, ranges)
        optimizer.update(step, parameters, quantize(np.mean(sent, axis=0), INT4, rounding_key(step)))
        sent.clear()


def audit_job(
    spec: TrainingSpec, train: Samples, held_out: Samples, machines: Mapping[str, Executor]
) -> Iterator[Measurement]:
    model, sent = FlatModel(load_task(spec)), list[Vector]()
    parameters = model.vector()
    for step, trainer, batch, key in steps_of(model, train, parameters, sent):
        work = functools.partial(_contribute, spec, parameters, batch, step, trainer)
        machine = machines.get(TRAINERS[trainer][0])
        sent.append(quantize(machine.submit(work).result() if machine else work(), INT4, key))
        verdict, error = verify(model, batch, Submission(sent[-1], INT4, key), b"%d" % key, step=step)
        yield "honest", "verified", verdict == "verified"
        yield "honest", "error_over_accept", error / spec.tolerance.accept
        yield "honest", "needed_probes", error > spec.tolerance.accept / 2
        if not trainer and step in {0, spec.steps // 2, spec.steps - 2}:
            yield from _cheats(model, batch, step, key)
            yield "auditor", "auditor_share", drawn_fraction() * _audit_cost(model, train, batch, step)
    yield "honest", "loss", evaluate(model.task, parameters, held_out).loss


def _cheats(model: FlatModel, batch: Samples, step: int, key: int) -> Iterator[Measurement]:
    parameters, reference = model.vector(), Reference(model, batch, b"%d" % key, step)
    reject = model.task.spec.tolerance.reject + REJECT_MARGIN * reference.sensitivity()
    for kind in CHEATS:
        adversary = Adversary(kind, step)
        if kind == "stale":  # it needs the weights of an earlier step, for which one outer step further on stands in
            model.load((parameters - reference.gradient).astype(np.float32))
            adversary.contribution(model, batch.take(np.arange(0)), step)
            model.load(parameters)
        submitted = Submission(quantize(adversary.contribution(model, batch, step).vector, INT4, key), INT4, key)
        model.load(parameters)
        yield kind, "error_over_reject", submitted.error(reference.gradient) / reject


def _audit_cost(model: FlatModel, train: Samples, batch: Samples, step: int) -> float:
    """Return the processor time of an audit that verifies a contribution, over that of computing it."""
    started = time.process_time()
    sent = Submission(quantize(contribution(model, batch, step).vector, INT4, 0), INT4)
    computed = time.process_time()
    with forbid_randomness(), within_range(model):
        replayed = contribution(model, batch, step).vector
    verify(model, batch, sent, b"", replayed, step=step)
    capacity.measure(model, train, b"")
    return (time.process_time() - computed) / (computed - started)


@functools.cache
def drawn_fraction(periods: int = 200) -> float:
    """Return the fraction of a trainer's contributions that are drawn in a long job."""
    firsts = range(0, period_steps(LOCAL_AUDIT_RATE), ROUND_STEPS)
    posts = [(seed, at, dict.fromkeys(range(at, at + ROUND_STEPS), 1)) for seed in range(periods) for at in firsts]
    draws = sum(len(draw_post(b"%d" % seed, "", at, post, LOCAL_AUDIT_RATE)) for seed, at, post in posts)
    return draws / (len(posts) * ROUND_STEPS)


def sabotage_job(spec: TrainingSpec, train: Samples, held_out: Samples) -> Iterator[Measurement]:
    model, sent = FlatModel(load_task(spec)), list[Vector]()
    parameters = model.vector()
    for step, _, batch, key in steps_of(model, train, parameters, sent):
        delta, ascent = contribution(model, batch, step).vector, model.gradient(held_out).vector
        delta -= ascent * np.float32(spec.tolerance.reject * np.linalg.norm(delta) / np.linalg.norm(ascent))
        sent.append(quantize(delta, INT4, key))
    yield "within tolerance", "loss", evaluate(model.task, parameters, held_out).loss


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.local_audits")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--text", type=Path, default=Path("../shared/data/tinyshakespeare.txt"), help="for gpt")
    parser.add_argument("--outer-steps", type=int, default=32)
    parser.add_argument("--local-steps", type=int, default=30)
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    options = parser.parse_args()
    if "gpt" in options.models and not options.text.is_file():
        parser.error(f"{options.text} does not exist; pass any text file with --text")
    single_threaded()
    rows: list[result.Row] = []
    with contextlib.ExitStack() as stack:
        machines = {name: stack.enter_context(start_machine(name)) for name in INSTRUCTION_SETS}
        for name in options.models:
            job, values = build_job(name, options), defaultdict[tuple[str, str], list[float]](list)
            for contender, metric, value in (*audit_job(*job, machines), *sabotage_job(*job)):
                values[metric, contender].append(float(value))
            for (metric, contender), found in sorted(values.items()):
                rows.append(row := result.row(name, contender, metric, "", found))
                print("{case:8}{metric:19}{contender:18}{min:10.3g}{median:10.3g}{max:10.3g}{n:6}".format(**row))
            result.write(options.json, "local_audits", rows, ("torch", "numpy"))
    return int(any(row["metric"] == "verified" and not row["min"] for row in rows))


if __name__ == "__main__":
    raise SystemExit(main())
