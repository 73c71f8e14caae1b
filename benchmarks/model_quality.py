"""How good a default job's model is, beside what scikit-learn gives for nothing.

    python -m benchmarks.model_quality DATA... --rows N --seeds K --json OUT

Each file or folder is a case. For each seed, its distinct rows are shuffled, a test set is put aside, and N of the rest
are the user's data. The planner makes a default job for home links from them, and equal trainers run it in this
process, in exact arithmetic. The metric is that of the task, on the test set: `accuracy`, `rmse`, `bits_per_byte` or
`character_error`. DATA may be several files joined by a plus sign, which are one case.

- `baseline` is the best free model, from `support.free_baselines`: gradient boosting for tables, and otherwise frozen
  embeddings or character n-grams. It learns from all N rows. For a model that writes text, it is the untrained one.
- `start` is the job's model before its first step.
- `two` is what a job with two trainers exports: its best checkpoint, or its own baseline.
- `trained` is the best checkpoint of that job, even if the job exports its baseline.
- `crowd` has 16 volunteers, of whom as many train as the job has seats. Its plan equals that of `two`, so if both are
  asked for, only the crowd's run is made and counts for both. They would differ by clipping and rounding:
  `--separately` runs each.
"""

import argparse
import functools
import itertools
import math
import tempfile
import textwrap
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.support import free_baselines, lockstep_swarm, result
from harness.offline import offline_ipfs
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.row_keys import row_key
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.comparison import evaluate_on_test_set
from hydra_node.evaluation.curve import ValidationCurve, checkpoint_spacing
from hydra_node.evaluation.holdout import Holdout
from hydra_node.evaluation.results import Validation
from hydra_node.evaluation.validation_text import describe_assessment, describe_examples
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.drafting import gather
from hydra_node.jobs.planning.plan import JobPlan, plan
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.trained_model import TrainedModel
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.models.saving import save_model

MODE = result.Mode.PAID
VOLUNTEERS = 16
TEST_ROWS, CHAT_TEST_ROWS = 2000, 100
EVALUATIONS = 10
UNITS = {
    "accuracy": "share",
    "character_error": "share",
    "bits_per_byte": "bits",
}


class Contender(StrEnum):
    BASELINE = "baseline"
    START = "start"
    TWO = "two"
    TRAINED = "trained"
    CROWD = "crowd"


DEFAULT_CONTENDERS = (Contender.BASELINE, Contender.START, Contender.TWO, Contender.CROWD)


class Figure(NamedTuple):
    contender: str
    metric: str
    value: float


@dataclass
class Trial:
    """One case with one seed."""

    ipfs: Blocks
    columns: Sequence[Column]
    train: list[Row]
    test: list[Row]
    seed: int
    arguments: argparse.Namespace

    def figures(self) -> Iterator[Figure]:
        """Run the contenders that were asked for."""
        wanted = self.arguments.contenders
        if Contender.BASELINE in wanted:
            yield Figure(Contender.BASELINE, *self._baseline())
        if Contender.START in wanted:
            yield Figure(Contender.START, *self._score(parameters=None))
        shares_a_run = Contender.CROWD in wanted and not self.arguments.separately
        two = self._crowd_score if shares_a_run else None
        if Contender.TWO in wanted:
            two = two or self._score(self._two)
            yield Figure(Contender.TWO, *two)
        if Contender.TRAINED in wanted:
            parameters = self._crowd if shares_a_run else self._two
            yield Figure(Contender.TRAINED, *self._score(parameters, wants_trained=True))
        if Contender.CROWD in wanted:
            yield Figure(Contender.CROWD, *self._crowd_score)

    @functools.cached_property
    def _crowd(self) -> Vector:
        return self._run(VOLUNTEERS)

    @functools.cached_property
    def _crowd_score(self) -> tuple[str, float]:
        return self._score(self._crowd)

    @functools.cached_property
    def _two(self) -> Vector:
        return self._run(2)

    def _store(self, rows: Sequence[Row]) -> str:
        return str(sharded.write(self.ipfs, self.columns, rows, license_name="none"))

    @functools.cached_property
    def _plan(self) -> JobPlan:
        # Anew, so that no statistic of a column knows the test set.
        data = _import(self.ipfs, self._store(self.train), number=self.arguments.regress)
        options = TrainingOptions(seed=self.seed, image_size=self.arguments.image_size)
        request = JobRequest(model=self.arguments.model, data=str(data.cid), links="home", training=options)
        planned = plan(request, JobInputs({"data": str(data.cid)}, []), self.ipfs, _ignore)
        spec = planned.spec
        steps = f"{spec.steps} steps of {spec.global_batch}"
        print(f"  {steps}, lr {spec.optimizer.lr:g}, {spec.codec}, {spec.seats} seats", flush=True)
        return planned

    def _run(self, volunteers: int) -> Vector:
        """Train the job, and return the parameters of its best checkpoint."""
        spec = self._plan.spec
        program = open_program(self.ipfs, spec)
        train, validation = open_samples(self.ipfs, program).split(spec)
        model = build_model_within_memory(program)
        steps = lockstep_swarm.train(model, train, [min(volunteers, spec.seats)] * spec.steps)
        milestones = {math.ceil(spec.steps * part / EVALUATIONS) for part in range(EVALUATIONS + 1)}
        spacing = checkpoint_spacing(spec, len(validation), stops_early=True)
        scorer = CheckpointScorer.of(self.ipfs, model)
        checkpoints = ValidationCurve()
        exported = model.vector()
        for done in range(spec.steps + 1):
            if done:
                next(steps)
            if done % spacing == 0 or done == spec.steps:
                checkpoints = scorer.extend(checkpoints, model.vector(), done)
                if checkpoints.best == checkpoints.points[-1]:
                    exported = model.vector()
            if done in milestones:
                print(f"  step {done} of {spec.steps}", flush=True)
            if checkpoints.has_plateaued:  # as a default job stops
                break
        return exported

    def _score(self, parameters: Vector | None, *, wants_trained: bool = False) -> tuple[str, float]:
        """Return the name and the value of the test metric for a job's export, or else for its initial weights."""
        planned = self._plan
        program = open_program(self.ipfs, planned.spec)
        validation = planned.validation
        if parameters is None or wants_trained:
            validation = Validation()  # without held-out rows, nothing is compared or chosen
        checkpoint = self.ipfs.add(
            checkpoint_buffers(program, program.read_parameters() if parameters is None else parameters, step=0)
        )
        holdout = Holdout(self._store(self.test), (), ReadOptions())
        with open_candidates(self.ipfs, TrainedModel(None, planned.spec, checkpoint, validation=validation)) as found:
            if found.assessment:
                lines = [*describe_assessment(found.assessment), *describe_examples(found.assessment)]
                print(textwrap.indent("\n".join(lines), "  "), flush=True)
            [outcome] = evaluate_on_test_set(self.ipfs, found.contenders(with_alternative=False), holdout, _ignore)
        return outcome.metric.name.lower(), outcome.overall.score.value

    def _baseline(self) -> tuple[str, float]:
        labels = with_role(self.columns, "label")
        if not labels:
            return self._score(parameters=None)
        metric = "rmse" if labels[0].kind == "number" else "accuracy"
        if not any(column.kind in ("text", "image") for column in with_role(self.columns, "input")):
            return metric, free_baselines.table_score(self.columns, self.train, self.test)
        # The untrained job's export has the pretrained weights, and a processor with the job's image size.
        program = open_program(self.ipfs, self._plan.spec)
        with tempfile.TemporaryDirectory() as folder:
            save_model(program, program.read_parameters(), Path(folder), is_own=True)
            return metric, free_baselines.pretrained_score(folder, self.columns, self.train, self.test)


def split(data: sharded.DatasetReader, rows: int, test_rows: int | None, seed: int) -> tuple[list[Row], list[Row]]:
    """Return at most `rows` random rows (0 for all), and a test set that shares no input with them."""
    inputs = [column for column in data.columns if column.role in ("input", "prompt")] or data.columns
    distinct = list({row_key(inputs, row): row for row in data}.values())
    shuffled = [distinct[index] for index in np.random.default_rng(seed).permutation(len(distinct))]
    rows = rows or len(shuffled)
    limit = test_rows or (TEST_ROWS if with_role(data.columns, "label") else CHAT_TEST_ROWS)
    held_out = min(limit, max(len(shuffled) // 5, len(shuffled) - rows))
    return shuffled[held_out : held_out + rows], shuffled[:held_out]


def _import(ipfs: Blocks, *sources: str, number: str = "") -> sharded.DatasetReader:
    options = ReadOptions(keep_unused=False, keep_speakers=True, personal_data="keep")
    if number:
        options = replace(options, label=number, label_kind="number")
    if len(sources) == 1:  # `gather` would take a dataset as it is
        cid = importing.create(ipfs, sources[0], options, license_name="none", report=_ignore)
    else:
        cid = gather(ipfs, {each: each for each in sources}, options, license_name="none", report=_ignore)
    return sharded.open_dataset(ipfs, cid)


def _ignore(_: object) -> None:
    """Drop a note that is meant for a sponsor."""


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="+", type=Path)
    parser.add_argument("--rows", type=int, default=1000, help="rows to learn from; 0 for all but the test set")
    parser.add_argument("--test-rows", type=int, help=f"default: up to {TEST_ROWS}, or {CHAT_TEST_ROWS} chats")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--model", default=AUTO_MODEL, help="a job that names its model never exports a baseline")
    parser.add_argument("--regress", default="", metavar="COLUMN", help="predict this column, as a number")
    parser.add_argument("--image-size", type=int, help="for all contenders; half the side takes a quarter of the time")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=DEFAULT_CONTENDERS)
    parser.add_argument("--separately", action="store_true")
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args(argv)
    MODE.announce()

    values = defaultdict(list)
    for path, seed in itertools.product(arguments.data, range(1, arguments.seeds + 1)):
        with tempfile.TemporaryDirectory() as folder:
            ipfs = offline_ipfs(Path(folder))
            data = _import(ipfs, *([str(path)] if path.exists() else str(path).split("+")), number=arguments.regress)
            train, test = split(data, arguments.rows, arguments.test_rows, seed)
            print(f"{path.name}, seed {seed}: {len(train):,} rows, and {len(test):,} to test", flush=True)
            for contender, metric, value in Trial(ipfs, data.columns, train, test, seed, arguments).figures():
                print(f"{contender:>10}: {metric} {value:.4f}", flush=True)
                values[path.name, contender, metric, UNITS.get(metric, "")].append(value)
                rows = [result.row(*key, each) | {"mean": float(np.mean(each))} for key, each in values.items()]
                result.write(arguments.json, "model_quality", rows, ["scikit-learn"], mode=MODE)


if __name__ == "__main__":
    main()
