"""How much sooner sixteen laptops reach the validation loss of one, for a speech recognizer.

    python -m benchmarks.crowd ARCHIVE [--epochs N] [--cases homes room] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`. All training is real, in exact arithmetic and in this process. Only the time
is simulated. Every machine has one core, and is a straggler now and then.

- The contender `one` is a single machine that takes `--epochs` passes with whisper-tiny. A short run chooses the best
  of AdamW and Muon, with batches of 8 and 16.
- `hydra` is the planner's job for 16 trainers, with its shares, codec and clipping. In the case `homes`, they have
  uplinks of 20 Mbit/s behind routers, and in `room` a wired LAN. One validator audits them, as on a hosted network.

The crowd first takes the passes that the planner expects it to need. A second run takes more or fewer, and its figures
are interpolated to the loss of `one`. `speedup` is the ratio of the times until the last step, which for the crowd must
be certified. It leaves out downloads and the settlement. `settled_speedup` includes the validator's last replays.
"""

import argparse
import math
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.support import lockstep_swarm, result, swarm_time
from harness import recognizers
from harness.offline import offline_ipfs
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.compute.engine.evaluate import checkpoint_buffers, evaluate_model
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.readers import ReadOptions
from hydra_node.evaluation.comparison import measure
from hydra_node.evaluation.holdout import Holdout
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.hyperparameters import ADAMW, Defaults, finetuning_defaults, optimizer_fields
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import SPEECH_MODEL, Task
from hydra_node.roles.sponsor.jobs.candidates import open_candidates
from hydra_node.roles.sponsor.jobs.crowd import CROWD_SEATS, LinkKind
from hydra_node.roles.sponsor.jobs.inputs import JobInputs
from hydra_node.roles.sponsor.jobs.plan import JobPlan, plan
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel
from hydra_node.system import allocator

MODE = result.Mode.PAID
CASES: dict[str, LinkKind] = {"homes": "home", "room": "lan"}
ADAPTERS = TrainingOptions(lora=16)  # the default for whisper-tiny
MUON_DEFAULTS = finetuning_defaults(Task.TRANSCRIPTION, ADAPTERS, width=384)
ADAMW_DEFAULTS = replace(MUON_DEFAULTS, lr=2e-3, optimizer=ADAMW)
SHORT_RUN = 0.15  # of the samples
SECOND_RUN = 1.35  # the factor between the lengths of the crowd's two runs
JITTER = 0.05  # the standard deviation of a contribution's log time
STRAGGLER_CHANCE, STRAGGLER_SLOWDOWN = 0.01, 2.0
UNITS = {"seconds": "s", "speedup": "x", "settled_speedup": "x", "loss": "nats"}


class Run(NamedTuple):
    """A finished job, with its validation `loss` and the seconds that each trainer computed in each of its `steps`."""

    spec: TrainingSpec
    checkpoint: Cid
    loss: float
    steps: list[list[float]]


@dataclass
class Trial:
    """The jobs on one unpacked archive, `data`."""

    ipfs: IpfsClient
    data: Path
    epochs: float
    model: str

    @cached_property
    def planned(self) -> JobPlan:
        """The plan of `job create --local`, whose program all runs share."""
        folder = str(self.data / "train")
        options = replace(ADAPTERS, epochs=self.epochs)
        request = JobRequest(model=self.model, data=folder, training=options)
        return plan(request, JobInputs({folder: folder}, None, []), self.ipfs, _ignore, publishes=False)

    @cached_property
    def reference(self) -> Run:
        """One machine's best job."""
        alone = self.planned.spec
        samples = alone.steps * alone.global_batch
        choices = [(defaults, batch) for defaults in (ADAMW_DEFAULTS, MUON_DEFAULTS) for batch in (8, 16)]
        losses = [
            self.train(resized(alone, defaults, batch, SHORT_RUN * samples), 1).loss for defaults, batch in choices
        ]
        defaults, batch = choices[int(np.argmin(losses))]
        return self.train(resized(alone, defaults, batch, samples), 1)

    def figures(self, links: LinkKind) -> Iterator[tuple[str, str, float]]:
        """Yield the contender, the metric and the value of each figure for a crowd on these `links`."""
        reference = self.reference
        seconds_alone = float(np.sum(reference.steps))
        yield from (("one", "seconds", seconds_alone), ("one", "loss", reference.loss))
        yield "one", "character_error", self._reference_error

        crowd = self.planned.crowd._replace(links=links, size=CROWD_SEATS)
        spec = crowd.plan(self.planned.spec, MUON_DEFAULTS, TrainingOptions(), overrides={})
        first = self.train(spec, spec.seats)
        samples = spec.steps * spec.global_batch * (SECOND_RUN if first.loss > reference.loss else 1 / SECOND_RUN)
        second = self.train(resized(spec, MUON_DEFAULTS, spec.global_batch, samples), spec.seats)
        runs = (first, second)
        position = (first.loss - reference.loss) / (first.loss - second.loss)
        if not 0 <= position <= 1:
            print("the crowd's two losses do not enclose that of one machine, so its figures are extrapolated")

        def at_equal_loss(values: Sequence[float]) -> float:
            """The loss is about linear in the logarithm of the samples."""
            return float(values[0] * (values[1] / values[0]) ** position) if all(values) else max(values)

        timings = [swarm_time.simulate(run.spec, crowd, run.steps, HOSTED_CHAIN) for run in runs]
        seconds = at_equal_loss([timing.certified_at for timing in timings])
        passes = [run.spec.steps * run.spec.global_batch / self.planned.train for run in runs]
        yield "hydra", "seconds", seconds
        yield "hydra", "epochs", at_equal_loss(passes)
        yield "hydra", "speedup", seconds_alone / seconds
        yield "hydra", "settled_speedup", seconds_alone / at_equal_loss([timing.now for timing in timings])
        yield "hydra", "character_error", at_equal_loss([self.character_error(run) for run in runs])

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
        print(f"{trainers} cores: {spec.steps} steps of {spec.global_batch}, {optimizer}, {spec.codec}", flush=True)
        steps = []
        for seconds in lockstep_swarm.train(model, train, trainers, slowdown):
            steps.append(seconds)
            if len(steps) % math.ceil(spec.steps / 5) == 0:
                print(f"  step {len(steps)}", flush=True)
        loss = evaluate_model(model, validation).loss
        print(f"  validation loss {loss:.4f}", flush=True)
        return Run(spec, self.ipfs.add(checkpoint_buffers(program, model.parameters, spec.steps)), loss, steps)

    def character_error(self, run: Run) -> float:
        """Return the error of a run's export on the archive's test clips."""
        holdout = Holdout(str(self.data / "test"), (), ReadOptions())
        with open_candidates(self.ipfs, TrainedModel(None, run.spec, run.checkpoint)) as found:
            [outcome] = measure(self.ipfs, found.contenders(with_alternative=False), holdout, _ignore)
        return outcome.overall.score.value

    @cached_property
    def _reference_error(self) -> float:
        return self.character_error(self.reference)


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
    parser.add_argument("--model", default=SPEECH_MODEL, help="a folder with another Whisper, for a quick test")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(argv)
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows = []
    with tempfile.TemporaryDirectory() as scratch, offline_ipfs(Path(scratch)) as ipfs:
        trial = Trial(ipfs, recognizers.unpack(options.archive, Path(scratch, "data")), options.epochs, options.model)
        for case in options.cases:
            for contender, metric, value in trial.figures(CASES[case]):
                print(f"{case:<8}{contender:<8}{metric:<17}{value:10.3f}", flush=True)
                rows.append(result.row(case, contender, metric, UNITS.get(metric, ""), [value]))
                result.write(options.json, "crowd", rows, ("torch", "transformers"), mode=MODE)


if __name__ == "__main__":
    main()
