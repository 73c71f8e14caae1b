"""How much less a job learns from each sample if trainers compute while the last step is still being exchanged.

    python -m benchmarks.late_update DATA [--model M] [--quick] [--steps N] [--batch N] [--seeds N] [--muon]
        [--json OUT]

DATA is whatever `job create` takes. One trainer runs the planned job in this process, with exact arithmetic. A seed
decides the order of the samples, and has three runs:

- `on time` is the job as it is.
- `shorter` takes two thirds of its steps, with the whole schedule of its learning rate.
- `late` computes each gradient at the weights from before the last update.

`loss` is measured on the held-out rows. `worth` is the share of the steps in which a job that is on time would reach
the loss of `late`, if its loss is linear in the logarithm of its steps. So a late job needs 1 / `worth` times the
samples. With `--muon`, the same runs follow with Muon, at the planned learning rate.
"""

import argparse
import math
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support import lockstep_swarm, result
from harness.offline import offline_ipfs
from harness.single_process import EvalResult
from hydra_node.compute.engine.model import score_samples
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import plan
from hydra_node.jobs.request import JobRequest
from hydra_node.models.hyperparameters import MUON
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.system import allocator

MODE = result.Mode.LOCAL
SHORTER = 2 / 3


def worth(on_time: float, shorter: float, late: float) -> float:
    """Return the share of a job's steps that reaches the loss `late`, or NaN if its last third has taught nothing."""
    return SHORTER ** ((late - on_time) / (shorter - on_time)) if shorter > on_time else math.nan


def figures(folder: Path, arguments: argparse.Namespace) -> Iterator[tuple[str, str, str, float]]:
    """Yield a case, a contender, a metric and its value."""
    ipfs, data = offline_ipfs(folder), str(arguments.data)
    options = TrainingOptions(min_trainers=1, steps=arguments.steps, batch=arguments.batch, quick=arguments.quick)
    request = JobRequest(model=arguments.model, data=data, training=options)
    planned = plan(request, JobInputs({data: data}, []), ipfs, lambda _: None, publishes=False).spec
    program, states = open_program(ipfs, planned), StateCache(folder / "states")
    train, held_out = open_samples(ipfs, program).split(planned)

    def loss(spec: TrainingSpec, *, is_late: bool = False) -> float:
        model = build_model_within_memory(Program(spec, program.manifest, program.graphs, program.files), states=states)
        for _ in lockstep_swarm.train(model, train, [1] * spec.steps, is_late=is_late):
            pass
        return EvalResult.of(score_samples(model, held_out)).loss

    usual = planned.to_dict()["optimizer"]
    for optimizer in [usual, usual | MUON][: 1 + arguments.muon]:
        for seed in range(arguments.seeds):
            spec = TrainingSpec.make(**planned.to_dict() | {"optimizer": optimizer, "seed": seed})
            case = f"{spec.optimizer.name}, {spec.steps} steps of {spec.global_batch}, seed {seed}"
            losses = {
                "on time": loss(spec),
                "shorter": loss(spec.replace(steps=round(SHORTER * spec.steps))),
                "late": loss(spec, is_late=True),
            }
            yield from ((case, contender, "loss", value) for contender, value in losses.items())
            yield case, "late", "worth", worth(*losses.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=AUTO_MODEL)
    parser.add_argument("--quick", action="store_true", help="the quick job for speech")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--batch", type=int)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--muon", action="store_true")
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for case, contender, metric, value in figures(Path(folder), arguments):
            print(f"{case}: {contender}: {metric} {value:.4f}", flush=True)
            rows.append(result.row(case, contender, metric, "nats" if metric == "loss" else "", [value]))
            result.write(arguments.json, "late_update", rows, ("transformers",), mode=MODE, data=arguments.data.name)


if __name__ == "__main__":
    main()
