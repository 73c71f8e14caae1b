"""How much sooner sixteen laptops reach the validation loss of one, for the default speech job.

    python -m benchmarks.crowd ARCHIVE [--clips N] [--runs N] [--out FOLDER] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`. All training is real, in exact arithmetic and in this process. Only the time
is simulated, by `support.swarm_time`. A core takes 0.011 s for one layer's forward pass on a second of sound, and the
rest of a gradient in proportion to its operations. Every machine is a straggler now and then.

- The contender `one` is the job of `job create --local` on one core, with its cache. If its loss has stopped falling
  before its last step, as it may on few clips, a shorter job would do, and the speedup is too high.
- `hydra` is the planner's job for 16 trainers of one core, with its shares, codec and clipping. In the case `homes`,
  they have uplinks of 20 Mbit/s behind routers, and in `room` a wired LAN. One validator audits them, as on a hosted
  network. If both cases get the same batch, the runs with the homes' coarser codec also stand for the room.

The crowd first takes the passes that the planner expects it to need. Further runs take more or fewer, until two of them
enclose the loss of `one`, to which the figures are interpolated. A crowd that never reaches it has a speedup of 0.

- `speedup` is the ratio of the times from the first step to the last, which for the crowd must be certified.
- `worth` is the ratio of the samples, and `utilization` the part of the trainers' time that goes into gradients without
  their frozen layers. `first_times` counts how often those layers run for a clip.
- `whole_seconds` add the plan, as long as it took here, and the crowd's downloads, which pass from trainer to trainer.
- `closed_speedup` is `speedup` if no router opens a port, so that one relay carries 30% of the traffic and not 13%.

The cases that end in `10h` are predictions for ten hours of speech, in clips that vary in length as the archive's do,
around 5 s. Their `worth` follows the planner's formula, with a critical batch that is fitted to the runs above, and
`planned_worth` is the planner's own. Those that begin with `four` have four laptops of four cores, and their `one`
is one of them.

Each run takes one to two hours of a core for 1,200 clips. They resume from the folder `--out`, by default beside OUT.
"""

import argparse
import contextlib
import hashlib
import math
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch

from benchmarks.support import result, swarm_time
from benchmarks.support.speech_runs import Run, SpeechRuns
from benchmarks.support.virtual_crowd import LINKS, Clips, Laptop, seconds_alone
from harness.offline import offline_ipfs
from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.shares import SampleCosts
from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs.planning.crowd import CROWD_SEATS, Crowd, LinkKind
from hydra_node.models.hyperparameters import Defaults, ctc_defaults, optimizer_fields
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.protocol.jobs.estimate import UNPUNCHED_SHARE
from hydra_node.system import allocator

MODE = result.Mode.PAID
CASES: dict[str, LinkKind] = {"homes": "home", "room": "lan"}
LAYER_SECONDS = 0.011
FRAMES_PER_SECOND = 50
LONG_CLIPS, LONG_CLIP_SECONDS = 7200, 5
LENGTH_FACTOR = 1.25  # between two successive runs of the crowd
MAX_FITTED_WORTH = 0.95  # a crowd that has learned as much from each sample has had luck, which does not scale
UNITS = {"seconds": "s", "whole_seconds": "s", "loss": "nats", "speedup": "x", "closed_speedup": "x"}

Figures = dict[str, float]


@dataclass(frozen=True)
class Workload:
    """One machine's job `alone` on some `clips`, with the `defaults` from which it was made."""

    alone: TrainingSpec
    clips: Clips
    defaults: Defaults

    def for_crowd(self, links: LinkKind, trainers: int = CROWD_SEATS, cores: int = 1) -> TrainingSpec:
        """Return the planner's job for some trainers."""
        costs = self.clips.costs
        crowd = Crowd(links, cores / self.clips.seconds, trainers, cores * costs.costliest)
        crowd = crowd.with_caches(costs.frozen_share, samples(self.alone) / len(costs.units))
        return crowd.plan(self.alone, self.defaults, TrainingOptions(), overrides={"seats": trainers})

    def resized(self, spec: TrainingSpec, count: float) -> TrainingSpec:
        """Return a job like `spec` that trains on `count` samples."""
        fields = optimizer_fields(TrainingOptions(), self.defaults, spec.global_batch, round(count / spec.global_batch))
        return TrainingSpec.make(**spec.to_dict() | fields)

    def compare(self, spec: TrainingSpec, links: LinkKind, cores: int = 1) -> tuple[Figures, Figures]:
        """Simulate one machine's job and a crowd's, and return the figures of each."""

        def simulate(**relays: float) -> swarm_time.Timing:
            laptops = [Laptop(cores) for _ in range(spec.seats)]
            return swarm_time.simulate(spec, self.clips, laptops, links, HOSTED_CHAIN, **relays)

        alone, timing = seconds_alone(self.alone, self.clips, Laptop(cores)), simulate()
        figures = {"seconds": timing.certified, "speedup": alone / timing.certified}
        figures |= {"worth": samples(self.alone) / samples(spec), "utilization": timing.utilization}
        figures |= {"first_times": timing.first_times, "batch": spec.global_batch}
        if links == "home" and cores == 1:
            figures["closed_speedup"] = alone / simulate(relayed_share=UNPUNCHED_SHARE).certified
        return {"seconds": alone, "batch": self.alone.global_batch}, figures


def samples(spec: TrainingSpec) -> int:
    return spec.steps * spec.global_batch


def clips_of(program: Program, count: int) -> tuple[Clips, float]:
    """Return what a program's `count` training clips cost a simulated core, and the mean seconds that they last."""
    manifest, share = program.manifest, program.frozen_share()
    equal = SampleCosts(
        Samples({"units": np.full(count, UNITS_PER_SAMPLE)}), Sampler(program.spec.seed, count), 1, share
    )
    frames = np.mean([manifest.buckets[index].length for index in manifest.sample_buckets or [-1]])
    weights, tuned = (
        {found[0] for each in tensors if (found := re.search(r"encoder\.layers\.\d+", each.name))}
        for tensors in (manifest.frozen, manifest.parameters)
    )
    seconds = float(frames) / FRAMES_PER_SECOND
    return Clips(SampleCosts.of(program) or equal, seconds * len(weights - tuned) * LAYER_SECONDS / share), seconds


def ten_hours(measured: Workload, clip_seconds: float) -> Workload:
    """Return the default job for ten hours of clips like those of a `measured` job, which last `clip_seconds`."""
    defaults, costs = ctc_defaults(LONG_CLIPS, is_quick=False), measured.clips.costs
    count = LONG_CLIPS - defaults.max_validation
    units = Samples({"units": np.resize(costs.units.read_all().tensors["units"], count)})
    costs = replace(costs, units=units, sampler=Sampler(measured.alone.seed, count))
    long = Workload(measured.alone, Clips(costs, measured.clips.seconds * LONG_CLIP_SECONDS / clip_seconds), defaults)
    return replace(long, alone=long.resized(long.alone.replace(global_batch=defaults.batch), defaults.epochs * count))


def fitted_worth(measured: Workload, figures: Figures, long: Workload, batch: int) -> float:
    """Return the worth of a `batch` in the `long` job, given the `figures` of a crowd in the `measured` one."""
    small, large, worth = measured.alone.global_batch, figures["batch"], min(figures["worth"], MAX_FITTED_WORTH)
    critical = max(0, (worth * large - small) / (1 - worth)) * math.sqrt(samples(long.alone) / samples(measured.alone))
    return (critical + long.alone.global_batch) / (critical + batch)


def search(runs: SpeechRuns, job: Workload, spec: TrainingSpec, target: float, most: int) -> list[Run]:
    """Return the last two runs of a search for the length at which a crowd's job has the loss `target`."""
    found = [runs.train(spec, spec.seats)]
    is_too_short = found[0].loss > target
    while len(found) < most and (found[-1].loss > target) == is_too_short:
        count = samples(found[-1].spec) * (LENGTH_FACTOR if is_too_short else 1 / LENGTH_FACTOR)
        found.append(runs.train(job.resized(spec, count), spec.seats))
    return found[-2:]


def at_loss(target: float, found: Sequence[Run], figure: Callable[[Run], float]) -> float:
    """Interpolate a `figure` of one or two runs to the loss `target`. If both reach that, the shorter one counts."""
    reaching = [run for run in found if run.loss <= target]
    if len(reaching) == len(found):
        return figure(min(found, key=lambda run: samples(run.spec)))
    better, worse = sorted(found, key=lambda run: run.loss)
    position = (target - better.loss) / (worse.loss - better.loss)
    return (1 - position) * figure(better) + position * figure(worse)


def measure(runs: SpeechRuns, cases: Sequence[str], most_runs: int) -> Iterator[tuple[str, Figures, Figures]]:
    """Yield each case with the figures of one machine and of the crowd."""
    planned = runs.planned
    clips, clip_seconds = clips_of(runs.program, planned.train)
    job = Workload(planned.spec, clips, ctc_defaults(planned.clips, is_quick=False))
    long = ten_hours(job, clip_seconds)
    reference = runs.train(job.alone, 1)
    quality = {"loss": reference.loss, "character_error": runs.character_error(reference)}

    def with_start(links: LinkKind, scale: float, alone: Figures, crowd: Figures) -> tuple[Figures, Figures]:
        # Blocks are passed on as they arrive, so the slowest link carries everything once.
        data_bytes = planned.input_bytes - planned.spec.frozen_bytes
        download = (planned.spec.frozen_bytes + scale * data_bytes) / LINKS[links][1]
        alone["whole_seconds"] = alone["seconds"] + planned.seconds
        crowd["whole_seconds"] = crowd["seconds"] + planned.seconds + download
        return alone, crowd

    for case in cases:
        links = CASES[case]
        spec, coarse = job.for_crowd(links), job.for_crowd("home")
        trained = coarse if coarse.global_batch == spec.global_batch else spec
        found = search(runs, job, trained, reference.loss, most_runs)
        best = min(found, key=lambda run: run.loss)
        if best.loss > reference.loss:
            yield case, quality, {"speedup": 0.0, "loss": best.loss, "character_error": runs.character_error(best)}
            continue
        needed = at_loss(reference.loss, found, lambda run: samples(run.spec))
        alone, figures = with_start(links, 1, *job.compare(job.resized(spec, needed), links))
        figures["loss"] = at_loss(reference.loss, found, lambda run: run.loss)
        figures["character_error"] = at_loss(reference.loss, found, runs.character_error)
        yield case, alone | quality, figures

        scale = LONG_CLIPS * LONG_CLIP_SECONDS / (planned.clips * clip_seconds)
        for name, trainers, cores in ((f"{case} 10h", CROWD_SEATS, 1), (f"four {case} 10h", 4, 4)):
            spec = long.for_crowd(links, trainers, cores)
            fitted = long.resized(spec, samples(long.alone) / fitted_worth(job, figures, long, spec.global_batch))
            alone, predicted = with_start(links, scale, *long.compare(fitted, links, cores))
            yield name, alone, predicted | {"planned_worth": samples(long.alone) / samples(spec)}


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--clips", type=int, metavar="N", help="train on the first N rows")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--runs", type=int, default=3, metavar="N", help="the most runs of a crowd")
    parser.add_argument("--model", default=AUTO_MODEL, help="a folder with another w2v-BERT, for a quick test")
    parser.add_argument("--out", type=Path, help="keep the runs in this folder, and resume them from there")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(argv)
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows: list[result.Row] = []
    with contextlib.ExitStack() as stack:
        folder = options.out or (options.json and options.json.with_suffix(".files"))
        folder = Path(folder or stack.enter_context(tempfile.TemporaryDirectory())).absolute()
        with options.archive.open("rb") as file:
            folder /= (
                f"{hashlib.file_digest(file, 'sha256').hexdigest()[:12]}-{options.clips}-{Path(options.model).name}"
            )
        ipfs = offline_ipfs(folder)
        runs = SpeechRuns.open(ipfs, folder, options.archive, options.clips, options.model)
        for case, *both in measure(runs, options.cases, options.runs):
            for contender, figures in zip(("one", "hydra"), both, strict=True):
                for metric, value in figures.items():
                    print(f"{case:<16}{contender:<8}{metric:<17}{value:10.3f}", flush=True)
                    rows.append(result.row(case, contender, metric, UNITS.get(metric, ""), [value]))
            result.write(options.json, "crowd", rows, ("torch", "transformers"), mode=MODE)


if __name__ == "__main__":
    main()
