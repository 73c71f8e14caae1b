"""Real runs of the default speech job with any batch and number of trainers, which a folder keeps and resumes."""

import hashlib
import math
import sys
import time
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, Self

import joblib
import msgspec

from benchmarks.support import lockstep_swarm
from harness import recognizers
from harness.single_process import EvalResult
from hydra_node.compute.engine.model import score_samples
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState, checkpoint_buffers
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.readers import ReadOptions
from hydra_node.evaluation.comparison import evaluate_on_test_set
from hydra_node.evaluation.holdout import Holdout
from hydra_node.evaluation.results import Validation
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import plan
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.trained_model import TrainedModel
from hydra_node.models.options import TrainingOptions
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.system import filesystem

_SAVE_SECONDS = 60


class Run(NamedTuple):
    """A finished job, with its validation `loss`."""

    spec: TrainingSpec
    checkpoint: str
    loss: float


class LocalPlan(NamedTuple):
    """What `job create --local` has planned for so many `clips`, of which it trains on `train`."""

    spec: TrainingSpec
    validation: Validation
    clips: int
    train: int
    input_bytes: int
    seconds: float


@dataclass
class SpeechRuns:
    """The jobs on the recordings in `data`. All share one program, and one cache of its frozen layers in `folder`."""

    ipfs: Blocks
    data: Path
    folder: Path
    planned: LocalPlan

    @classmethod
    def open(cls, ipfs: Blocks, folder: Path, archive: Path, clips: int | None, model: str) -> Self:
        """Plan a job on the first `clips` of an archive, with this base `model`, unless `folder` has one."""
        record, unpacked = folder / "plan", folder / "data"
        if not record.exists():
            filesystem.discard(unpacked)
            train = recognizers.unpack(archive, unpacked) / "train"
            recognizers.keep_first(train, clips)
            asked = JobRequest(model=model, data=str(train), training=TrainingOptions(min_trainers=1))
            started = time.process_time()
            made = plan(asked, JobInputs({str(train): str(train)}, []), ipfs, _ignore, publishes=False)
            count = len(recognizers.list_recordings(train).paths)
            kept = LocalPlan(
                made.spec, made.validation, count, made.train, made.input_bytes, time.process_time() - started
            )
            filesystem.write_private(record, msgspec.msgpack.encode(kept))
        data = next(unpacked.glob("**/train/metadata.csv")).parents[1]
        return cls(ipfs, data, folder, msgspec.msgpack.decode(record.read_bytes(), type=LocalPlan))

    @cached_property
    def program(self) -> Program:
        return open_program(self.ipfs, self.planned.spec)

    def train(self, spec: TrainingSpec, trainers: int) -> Run:
        """Run a job with so many `trainers`, or as much of it as an earlier call has left."""
        path = self._path("run", spec, trainers)
        if not (path / "result").exists():
            run = self._train(spec, trainers, KeptCheckpoints(path))
            filesystem.write_private(path / "result", msgspec.json.encode(run))
        return msgspec.json.decode((path / "result").read_bytes(), type=Run)

    def character_error(self, run: Run) -> float:
        """Return the error of a run's export on the archive's test clips."""
        record = self._path("error", run.checkpoint)
        if not record.exists():
            trained = TrainedModel(None, run.spec, Cid.parse(run.checkpoint), validation=self.planned.validation)
            holdout = Holdout(str(self.data / "test"), (), ReadOptions())
            with open_candidates(self.ipfs, trained, wants_trained=True) as found:
                contenders = found.contenders(with_alternative=False)
                [outcome] = evaluate_on_test_set(self.ipfs, contenders, holdout, _ignore)
            filesystem.write_private(record, msgspec.json.encode(outcome))
        return msgspec.json.decode(record.read_bytes())["overall"]["score"]["value"]

    def _path(self, kind: str, *identity: object) -> Path:
        return self.folder / f"{kind}-{hashlib.sha256(msgspec.json.encode(identity)).hexdigest()[:16]}"

    def _train(self, spec: TrainingSpec, trainers: int, saved: KeptCheckpoints) -> Run:
        program = Program(spec, self.program.manifest, self.program.graphs, self.program.files)
        train, validation = open_samples(self.ipfs, program).split(spec)
        if not len(validation):
            sys.exit("there are too few clips to hold any out")
        states = StateCache(self.folder / "states")
        model = build_model_within_memory(program, threads=joblib.cpu_count(), states=states)  # which change no bit
        state = saved.load_intact(program, saved.steps()[-1]) if saved.steps() else TrainState.start(spec, model)
        name = f"{trainers} cores, {spec.steps} steps of {spec.global_batch} at {spec.optimizer.lr:g}, {spec.codec}"
        saved_at = time.monotonic()
        for _ in lockstep_swarm.train(model, train, [trainers] * spec.steps, state):
            if time.monotonic() > saved_at + _SAVE_SECONDS or state.step == spec.steps:
                saved.keep_only(state)
                saved_at = time.monotonic()
            if state.step % math.ceil(spec.steps / 10) == 0:
                print(f"{name}: step {state.step}", flush=True)
        loss = EvalResult.of(score_samples(model, validation)).loss
        print(f"{name}: validation loss {loss:.4f}", flush=True)
        return Run(spec, str(self.ipfs.add(checkpoint_buffers(program, model.parameters, spec.steps))), loss)


def _ignore(_: object) -> None:
    """Drop a note that is meant for a sponsor."""
