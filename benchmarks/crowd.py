"""How much sooner sixteen laptops reach the validation loss of one, for a speech recognizer.

    python -m benchmarks.crowd ARCHIVE [--epochs N] [--cases homes room] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`. All training is real, in exact arithmetic and in this process. Only the time
is simulated. Every machine has one core, and is a straggler now and then.

- The contender `one` is a single machine that takes `--epochs` passes with whisper-tiny. A short run chooses the best
  of AdamW and Muon, with batches of 8 and 16.
- `hydra` is the planner's job for 16 trainers, with its shares, codec and clipping. In the case `homes`, they have
  uplinks of 20 Mbit/s behind routers, and in `room` a wired LAN. One validator audits them, as on a hosted network.

The crowd first takes the passes that the planner expects it to need. Further runs take more or fewer, until two of them
enclose the loss of `one`, to which the figures are interpolated. A crowd that never reaches it has a speedup of 0.

- `speedup` is the ratio of the times until the last step, which for the crowd must be certified. It leaves out
  downloads and the settlement.
- `settled_speedup` includes the validator's last replays.
- `closed_speedup` is `speedup` if no router opens a port, so that one relay carries 30% of the traffic and not 13%.

Each case trains about three times as many samples as `one`. With enough cores, `one` and the cases run side by side.
"""

import argparse
import math
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import NamedTuple

import joblib
import numpy as np
import torch

from benchmarks.support import lockstep_swarm, result, swarm_time
from benchmarks.support.virtual_committee import Simulation
from harness import recognizers
from harness.offline import offline_ipfs
from harness.single_process import EvalResult
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.compute.engine.model import score_samples
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.readers import ReadOptions
from hydra_node.evaluation.comparison import evaluate_on_test_set
from hydra_node.evaluation.holdout import Holdout
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.hyperparameters import ADAMW, Defaults, finetuning_defaults, optimizer_fields
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import SMALL_SPEECH_MODEL, Task
from hydra_node.protocol.jobs.estimate import UNPUNCHED_SHARE
from hydra_node.roles.sponsor.jobs.candidates import open_candidates
from hydra_node.roles.sponsor.jobs.inputs import JobInputs
from hydra_node.roles.sponsor.jobs.planning.crowd import CROWD_SEATS, Crowd, LinkKind
from hydra_node.roles.sponsor.jobs.planning.plan import JobPlan, plan
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel
from hydra_node.system import allocator

MODE = result.Mode.PAID
CASES: dict[str, LinkKind] = {"homes": "home", "room": "lan"}
ADAPTERS = TrainingOptions(lora=16)  # the default for whisper-tiny
MUON_DEFAULTS = finetuning_defaults(Task.TRANSCRIPTION, ADAPTERS, width=384)
ADAMW_DEFAULTS = replace(MUON_DEFAULTS, lr=2e-3, optimizer=ADAMW)
SHORT_RUN = 0.15  # of the samples
LENGTH_FACTOR = 1.35  # between two successive runs of the crowd
MAX_RUNS = 3
JITTER = 0.05  # the standard deviation of a contribution's log time
STRAGGLER_CHANCE, STRAGGLER_SLOWDOWN = 0.01, 2.0
UNITS = {"seconds": "s", "loss": "nats", **dict.fromkeys(("speedup", "settled_speedup", "closed_speedup"), "x")}


class Run(NamedTuple):
    """A finished job, with its validation `loss` and the seconds that each trainer computed in each of its `steps`."""

    spec: TrainingSpec
    checkpoint: Cid
    loss: float
    steps: list[list[float]]

    @property
    def samples(self) -> int:
        return self.spec.steps * self.spec.global_batch


@dataclass
class Trial:
    """The jobs on one unpacked archive, `data`. All share the program that `job create --local` has `planned`."""

    ipfs: IpfsClient
    data: Path
    planned: JobPlan

    def train_alone(self) -> Run:
        """Run one machine's best job."""
        alone = self.planned.spec
        samples = alone.steps * alone.global_batch
        choices = [(defaults, batch) for defaults in (ADAMW_DEFAULTS, MUON_DEFAULTS) for batch in (8, 16)]
        losses = [
            self.train(resized(alone, defaults, batch, SHORT_RUN * samples), 1).loss for defaults, batch in choices
        ]
        defaults, batch = choices[int(np.argmin(losses))]
        return self.train(resized(alone, defaults, batch, samples), 1)

    def train_crowd(self, crowd: Crowd, reference: Callable[[], Run]) -> list[Run]:
        """Return the last two runs of a search for the length at which a crowd's job has the loss of `reference`."""
        spec = crowd.plan(self.planned.spec, MUON_DEFAULTS, TrainingOptions(), overrides={"seats": crowd.size})
        runs = [self.train(spec, spec.seats)]
        target = reference().loss
        is_too_short = runs[0].loss > target
        while len(runs) < MAX_RUNS and (runs[-1].loss > target) == is_too_short:
            samples = runs[-1].samples * (LENGTH_FACTOR if is_too_short else 1 / LENGTH_FACTOR)
            runs.append(self.train(resized(spec, MUON_DEFAULTS, spec.global_batch, samples), spec.seats))
        return runs[-2:]

    def compare(self, crowd: Crowd, runs: Sequence[Run], reference: Run) -> dict[str, float]:
        """Return a crowd's figures at the loss of one machine's `reference`, from two of the crowd's `runs`."""
        better, worse = sorted(runs, key=lambda run: run.loss)
        if better.loss > reference.loss:
            return {"speedup": 0.0, "loss": better.loss, "character_error": self.character_error(better)}
        # If even the shorter run is good enough, it counts as it is.
        position = min(1.0, (reference.loss - better.loss) / (worse.loss - better.loss))

        def at_equal_loss(figure: Callable[[Run], float]) -> float:
            return (1 - position) * figure(better) + position * figure(worse)

        def timing(run: Run, **links: float) -> Simulation:
            return swarm_time.simulate(run.spec, crowd, run.steps, HOSTED_CHAIN, **links)

        seconds_alone = float(np.sum(reference.steps))
        seconds = at_equal_loss(lambda run: timing(run).certified_at)
        closed_seconds = at_equal_loss(lambda run: timing(run, relayed_share=UNPUNCHED_SHARE).certified_at)
        return {
            "seconds": seconds,
            "epochs": at_equal_loss(lambda run: run.samples / self.planned.train),
            "speedup": seconds_alone / seconds,
            "settled_speedup": seconds_alone / at_equal_loss(lambda run: timing(run).now),
            "closed_speedup": seconds_alone / closed_seconds,
            "character_error": at_equal_loss(self.character_error),
        }

    def train(self, spec: TrainingSpec, trainers: int) -> Run:
        """Run a job with so many `trainers`."""
        random = np.random.default_rng(spec.seed)

        def slowdown() -> float:
            return random.lognormal(0, JITTER) * (STRAGGLER_SLOWDOWN if random.random() < STRAGGLER_CHANCE else 1)

        program = open_program(self.ipfs, spec)
        train, validation = open_samples(self.ipfs, program).split(spec)
        model = build_model_within_memory(program)
        model.gradient(train.draw_first(spec, spec.global_batch))  # loads the kernels
        optimizer = f"{spec.optimizer.name} at {spec.optimizer.lr:g}"
        name = f"{trainers} cores, {spec.steps} steps of {spec.global_batch}, {optimizer}, {spec.codec}"
        steps = []
        for seconds in lockstep_swarm.train(model, train, [trainers] * spec.steps, slowdown):
            steps.append(seconds)
            if len(steps) % math.ceil(spec.steps / 5) == 0:
                print(f"{name}: step {len(steps)}", flush=True)
        loss = EvalResult.of(score_samples(model, validation)).loss
        computed, waited_for = np.sum(steps), np.max(steps, axis=1).sum()
        print(f"{name}: validation loss {loss:.4f}; {computed:.0f} CPU s, {waited_for:.0f} s in turn", flush=True)
        return Run(spec, self.ipfs.add(checkpoint_buffers(program, model.parameters, spec.steps)), loss, steps)

    def character_error(self, run: Run) -> float:
        """Return the error of a run's export on the archive's test clips."""
        holdout = Holdout(str(self.data / "test"), (), ReadOptions())
        with open_candidates(self.ipfs, TrainedModel(None, run.spec, run.checkpoint)) as found:
            [outcome] = evaluate_on_test_set(self.ipfs, found.contenders(with_alternative=False), holdout, _ignore)
        return outcome.overall.score.value


def plan_alone(ipfs: IpfsClient, folder: Path, model: str, epochs: float) -> JobPlan:
    """Return the plan of `job create --local` for the recordings in a `folder`."""
    request = JobRequest(model=model, data=str(folder), training=replace(ADAPTERS, epochs=epochs))
    return plan(request, JobInputs({str(folder): str(folder)}, []), ipfs, _ignore, publishes=False)


def resized(spec: TrainingSpec, defaults: Defaults, batch: int, samples: float) -> TrainingSpec:
    """Return a job that trains on so many `samples`, with the optimizer and the rate that `defaults` give a `batch`."""
    fields = optimizer_fields(TrainingOptions(), defaults, batch, math.ceil(samples / batch))
    return TrainingSpec.make(**spec.to_dict() | fields)


def _ignore(_: object) -> None:
    """Drop a note that is meant for a sponsor."""


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--epochs", type=float, default=2, help="passes of one machine over the training clips")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--model", default=SMALL_SPEECH_MODEL, help="a folder with another Whisper, for a quick test")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(argv)
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows: list[result.Row] = []

    def report(case: str, contender: str, figures: dict[str, float]) -> None:
        for metric, value in figures.items():
            print(f"{case:<8}{contender:<8}{metric:<17}{value:10.3f}", flush=True)
            rows.append(result.row(case, contender, metric, UNITS.get(metric, ""), [value]))
        result.write(options.json, "crowd", rows, ("torch", "transformers"), mode=MODE)

    cores = joblib.cpu_count()
    with tempfile.TemporaryDirectory() as scratch, offline_ipfs(Path(scratch)) as ipfs, ThreadPool(cores) as pool:
        data = recognizers.unpack(options.archive, Path(scratch, "data"))
        trial = Trial(ipfs, data, plan_alone(ipfs, data / "train", options.model, options.epochs))
        crowds = {case: trial.planned.crowd._replace(links=CASES[case], size=CROWD_SEATS) for case in options.cases}
        # The pool works in order, so the crowds cannot occupy every thread while they wait for the reference.
        alone = pool.apply_async(trial.train_alone)
        searches = {case: pool.apply_async(trial.train_crowd, (crowd, alone.get)) for case, crowd in crowds.items()}
        reference = alone.get()
        figures = {"seconds": float(np.sum(reference.steps)), "loss": reference.loss}
        figures["character_error"] = trial.character_error(reference)
        for case, search in searches.items():
            report(case, "one", figures)
            report(case, "hydra", trial.compare(crowds[case], search.get(), reference))


if __name__ == "__main__":
    main()
