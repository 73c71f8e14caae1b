"""DPO on preference pairs as a local job, against TRL: the accuracy on held-out pairs, and the CPU time.

    python -m benchmarks.preferences PAIRS [--rows N] [--model M] [--epochs 1] [--batch 16] [--tuned] [--json OUT]

PAIRS is any file that Hydra reads. Of its first `--rows` pairs, a fifth of the prompts is held out. Both contenders
train the same initial adapters on the same full batches with the job's default hyperparameters. TRL reads the pairs as
`dataset pull` writes them, and is installed into build/trl when it is first needed.

`cpu_seconds` covers a process of one thread from its imports to the saved model, without any evaluation. For `hydra`,
that includes tracing the model and comparing it with PyTorch. `trl` computes in float32, and otherwise as it does by
default: on 8 padded pairs at once, with gradient checkpointing. With `--tuned` it takes one pair at a time and keeps
its activations, which spares a CPU the padding and a forward pass.

`accuracy` is the share of the held-out pairs on which the saved model favors the chosen answer more than the start
does. `longer` always chooses the longer answer. `margin_correlation` says how alike both models have changed on those
pairs. `gradient_distance` is the L2 distance between the first gradients on a few pairs, relative to TRL's norm.
Exits with status 1 if a check fails.
"""

import argparse
import importlib.util
import json
import subprocess
import sys
from itertools import islice
from pathlib import Path

import numpy as np
import safetensors.numpy

from benchmarks.support import process_cost, result
from benchmarks.workers import WORKERS
from examples.demo import workspace
from harness.offline import offline_ipfs
from harness.planning import store_program
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Row
from hydra_node.datasets.exporting.tables import export_parquet
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.splitting import split_dataset
from hydra_node.errors import HydraError
from hydra_node.evaluation import pairs, statistics
from hydra_node.evaluation.metrics import Metric, Verdict
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.compiler import draft_model
from hydra_node.models.draft import Draft
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.tasks.preference import DEFAULT_BETA
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import CHAT_MODEL, ranks_pairs

MODE = result.Mode.LOCAL
TRL_VERSION = "1.21.1"
TRL_FOLDER = Path(__file__).resolve().parents[1] / "build" / "trl" / TRL_VERSION
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "HYDRA_THREADS"), "1")
GRADIENT_PAIRS = 4
MAX_GRADIENT_DISTANCE = 0.02
MAX_CPU_RATIO = 0.5


def run_trl(folder: Path, *flags: str) -> dict[str, float]:
    """Run TRL on a folder that `hand_over` has filled, and return what that has cost."""
    if not TRL_FOLDER.exists():
        has_pip = importlib.util.find_spec("pip") is not None
        installer = [sys.executable, "-m", "pip"] if has_pip else [str(Path(sys.executable).with_name("uv")), "pip"]
        command = ["install", "--quiet", "--no-deps", f"--target={TRL_FOLDER}", f"trl=={TRL_VERSION}"]
        subprocess.run([*installer, *command], check=True)
    environment = ONE_THREAD | {"PYTHONPATH": str(TRL_FOLDER), "HF_HUB_OFFLINE": "1"}
    return process_cost.of_python([WORKERS / "preferences_trl.py", folder, *flags], environment)


def hand_over(ipfs: Blocks, folder: Path, model: Path, data: sharded.DatasetReader, options: TrainingOptions) -> Draft:
    """Write into a new `folder` what TRL needs in order to repeat the job on `data`, and return that job's draft."""
    folder.mkdir()
    export_parquet(data, folder / "pairs.parquet")
    drafted = draft_model(ipfs, str(model), data.cid, options, print)
    spec = EngineSpec.make(dataset=str(drafted.dataset), parameters=1, **drafted.schedule)
    rows, _ = Samples({"row": np.array(drafted.sample_rows)}).split(spec)
    order = rows.draw(Sampler(spec.seed, len(rows)), [(0, spec.steps * spec.global_batch)]).tensors["row"]
    optimizer = spec.optimizer
    config = {"learning_rate": optimizer.lr, "warmup_steps": optimizer.warmup, "weight_decay": optimizer.weight_decay}
    config |= {"beta": DEFAULT_BETA, "max_grad_norm": spec.max_grad_norm}
    assert ranks_pairs(drafted.recipe)
    job = {"model": str(model), "rank": drafted.recipe.lora, "batch": spec.global_batch, "order": order.tolist()}
    (folder / "job.json").write_text(json.dumps(job | {"config": config}), encoding="utf-8")
    adapters = {name: each.detach().numpy() for name, each in drafted.module.named_parameters() if each.requires_grad}
    safetensors.numpy.save_file(adapters, folder / "adapters.safetensors")
    return drafted


def gradient_distance(ipfs: Blocks, folder: Path, model: Path, data: sharded.DatasetReader) -> float:
    """Return how far the job's first gradient on all of `data` is from TRL's."""
    options = TrainingOptions(steps=1, batch=len(data), validation_split=0, min_trainers=1)
    program = open_program(ipfs, store_program(ipfs, hand_over(ipfs, folder, model, data, options), options))
    samples = open_samples(ipfs, program)
    found = program.unflatten(FlatModel.of(program).gradient(samples.take(np.arange(len(samples)))).vector)
    run_trl(folder, "--gradient", "--tuned")
    expected = safetensors.numpy.load_file(folder / "gradient.safetensors")
    assert found.keys() == expected.keys()
    ours, theirs = (np.concatenate([each[name].ravel() for name in found]) for each in (found, expected))
    return float(np.linalg.norm(ours - theirs) / np.linalg.norm(theirs))


def run_hydra(folder: Path, model: Path, options: TrainingOptions) -> dict[str, float]:
    """Run `job create --local` on the pairs in `folder`, and return what that has cost."""
    (folder / "job.toml").write_text("validation-split = 0\n", encoding="utf-8")
    paths = {"model": model, "data": folder / "pairs.parquet", "out": folder / "hydra", "file": folder / "job.toml"}
    flags = paths | {"epochs": options.epochs, "batch": options.batch}
    command = ["-m", "hydra_node", "job", "create", "--local", *(f"--{name}={value}" for name, value in flags.items())]
    return process_cost.of_python(command, ONE_THREAD | {"HYDRA_HOME": str(folder / "home"), "HYDRA_DEVICE": "cpu"})


def measure(folder: Path, arguments: argparse.Namespace) -> tuple[dict[str, dict[str, float]], dict[str, bool]]:
    """Return the figures of each contender, and the checks."""
    ipfs = offline_ipfs(folder)
    with open_table(arguments.pairs, ReadOptions(), print) as table:
        columns = table.infer_columns(keep_unused=False)
        if not table.has_pairs:
            raise HydraError(f"{arguments.pairs} has no preference pairs")
        rows = [row for _, row in islice(table.rows(columns), arguments.rows)]

    def store(chosen: list[Row]) -> sharded.DatasetReader:
        return sharded.open_dataset(ipfs, sharded.write(ipfs, list(columns.values()), chosen, license_name="none"))

    split = split_dataset(store(rows), arguments.held_out)
    training, held_out = ([rows[index] for index in part] for part in (split.training, split.validation))
    training = training[: len(training) - len(training) % arguments.batch] or training
    model, _ = base_model.locate(arguments.model, print)
    shortest = sorted(training, key=lambda row: len(str(row)))[:GRADIENT_PAIRS]
    distance = gradient_distance(ipfs, folder / "gradient", model, store(shortest))  # which also compiles the kernels

    job = folder / "job"
    options = TrainingOptions(epochs=arguments.epochs, batch=arguments.batch, validation_split=0, min_trainers=1)
    recipe = hand_over(ipfs, job, model, store(training), options).recipe
    assert ranks_pairs(recipe)
    figures = {"hydra": run_hydra(job, model, options), "trl": run_trl(job, *["--tuned"] * arguments.tuned)}

    start = pairs.score_rows(model, recipe, held_out)
    scores = {name: pairs.score_rows(job / name, recipe, held_out) for name in figures}
    read = [index for index, each in enumerate(start) if each]
    start, scores = [start[at] for at in read], {name: [each[at] for at in read] for name, each in scores.items()}
    ranked = {name: pairs.rank_by_gain(each, start) for name, each in scores.items()}
    for name, each in ranked.items():
        figures[name]["accuracy"] = statistics.estimate(Metric.ACCURACY, each).value
    change = statistics.compare(Metric.ACCURACY, ranked["hydra"], ranked["trl"])
    margins = [[pair.chosen - pair.rejected for pair in each if pair] for each in (start, *scores.values())]
    ratio = figures["hydra"]["cpu_seconds"] / figures["trl"]["cpu_seconds"]
    figures["hydra"] |= {
        "cpu_ratio": ratio,
        "gradient_distance": distance,
        "margin_correlation": float(np.corrcoef(np.subtract(margins[1:], margins[0]))[0, 1]),
        "training_pairs": len(training),
        "held_out_pairs": len(read),
    }
    figures["longer"] = {"accuracy": pairs.report_on_pairs(start, None, variance_factor=1).longer.value}
    return figures, {
        f"the first gradient is within {MAX_GRADIENT_DISTANCE:.0%} of TRL's": distance <= MAX_GRADIENT_DISTANCE,
        "no less accurate than TRL beyond the noise": change.verdict is not Verdict.WORSE,
        f"at most {MAX_CPU_RATIO} times the CPU time": ratio <= MAX_CPU_RATIO,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pairs", type=Path, help="a file of preference pairs")
    parser.add_argument("--rows", type=int, default=100, help="pairs to use, including the held-out ones")
    parser.add_argument("--held-out", type=float, default=0.2, help="share of the prompts")
    parser.add_argument("--model", default=CHAT_MODEL, help="hub name or folder of a model with a chat template")
    parser.add_argument("--epochs", type=float, default=1)
    parser.add_argument("--batch", type=int, default=16)
    parser.add_argument("--tuned", action="store_true", help="give TRL the fastest settings for a CPU")
    parser.add_argument("--json", type=Path, default=Path("build/bench-preferences.json"), help="result file")
    arguments = parser.parse_args()
    MODE.announce()
    with workspace.locked(arguments.json) as folder:
        figures, checks = measure(folder, arguments)

    rows = []
    for contender, metrics in figures.items():
        for metric, value in metrics.items():
            unit = "s" if "seconds" in metric else "B" if "bytes" in metric else ""
            rows.append(result.row(arguments.pairs.name, contender, metric, unit, [value]))
            print(f"{metric:<20} {contender:<7} {value:>10.5g} {unit}")
    settings = {name: getattr(arguments, name) for name in ("model", "epochs", "batch", "tuned")}
    packages = ("torch", "transformers", "peft")
    result.write(arguments.json, "preferences", rows, packages, mode=MODE, checks=checks, trl=TRL_VERSION, **settings)
    for name, passed in checks.items():
        print(f"{'passed' if passed else 'FAILED'}: {name}")
    return 0 if all(checks.values()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HydraError as error:
        sys.exit(f"preferences: {error}")
