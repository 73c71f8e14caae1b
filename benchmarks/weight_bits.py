"""What frozen weights in 8 or 4 bits cost a language model, beside 16 bits and beside QLoRA's NF4.

    python -m benchmarks.weight_bits [--model MODEL] [--steps N] [--batch N] [--test-rows N] [--json OUT] DATA

One trainer runs the same job, in this process, on each form of the frozen weights. So all contenders start from the
same adapters, and take the same steps. `loss` is in nats for each token of the held-out responses, with the adapter
not yet merged. `cpu_seconds` is the time of the gradients.

- `start` is the published model.
- `16`, `8` and `4` are jobs with so many bits.
- `nf4` has the weights of QLoRA: linear layers in NF4 with blocks of 64, whose scales are not even rounded, and the
  embeddings and the output layer as published.
- `4-on-published` and `nf4-on-published` are those two adapters on the published weights instead of the rounded ones.
"""

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch

from benchmarks.support import lockstep_swarm, result
from harness.offline import offline_ipfs
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import load_program
from hydra_node.compute.exact.weights import Encoding, widen
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.models import compiler
from hydra_node.models.draft import Draft
from hydra_node.models.memory_plan import Budget
from hydra_node.models.options import TrainingOptions

MODE = result.Mode.LOCAL
Figure = tuple[str, str, float]
"""A contender, a metric and its value."""


def round_to_nf4(weight: torch.Tensor) -> torch.Tensor:
    """Return a matrix as QLoRA reads it (Dettmers et al. 2023, arXiv 2305.14314)."""
    outermost = 1 - (1 / 30 + 1 / 32) / 2
    below, above = (torch.special.ndtri(torch.linspace(0.5, outermost, count)) for count in (8, 9))
    levels = torch.cat([-below.flip(0), above[1:]]) / above[-1]
    blocks = weight.reshape(-1, 64)
    peaks = blocks.abs().amax(1, keepdim=True).clamp(min=1e-30)
    return (levels[torch.bucketize(blocks / peaks, (levels[1:] + levels[:-1]) / 2)] * peaks).view_as(weight)


def with_nf4(traced: compiler.TracedProgram) -> compiler.TracedProgram:
    """Return the program with NF4 in the layers that a job would store in 4 bits. They then take 32 bits each."""
    encodings = traced.fastest_plan(Budget(weight_bits=4)).encodings
    layers = [name for name, encoding in encodings.items() if encoding is Encoding.BLOCK4]
    rounded = {name: round_to_nf4(torch.tensor(widen(traced.frozen[name]))).numpy() for name in layers}
    return traced._replace(frozen={**traced.frozen, **rounded})


def load(drafted: Draft, traced: compiler.TracedProgram, bits: int, folder: Path) -> FlatModel:
    folder.mkdir()
    counts = traced.write(folder, traced.fastest_plan(Budget(weight_bits=bits)), drafted.targets_per_sample)
    spec = EngineSpec.make(dataset=str(drafted.dataset), **counts._asdict(), **drafted.schedule)
    return FlatModel.of(load_program(spec, folder.iterdir()))


def figures(folder: Path, arguments: argparse.Namespace) -> Iterator[Figure]:
    ipfs = offline_ipfs(folder)
    reading = ReadOptions(keep_unused=False, personal_data="keep")
    dataset = importing.create(ipfs, str(arguments.data), reading, license_name="none", report=lambda _: None)
    options = TrainingOptions(steps=arguments.steps, batch=arguments.batch, lora=8)
    drafted = compiler.draft_model(ipfs, arguments.model, dataset, options, lambda _: None)
    lengths = np.unique(np.quantile(drafted.lengths, [0.5, 0.9, 1], method="higher")).tolist()
    traced = compiler.trace(drafted.module, drafted.loss, drafted.feeds, [Bucket.of(each, 1) for each in lengths])
    published = load(drafted, traced, 16, folder / "published")
    train, validation = open_samples(ipfs, published.program).split(published.program.spec)
    held_out = next(iter(validation.batches(arguments.test_rows)))

    def loss(model: FlatModel) -> float:
        scores = list(model.score_each(held_out))
        return sum(each.loss for each in scores) / sum(each.targets for each in scores)

    yield "start", "loss", loss(published)
    for contender, bits in {"16": 16, "4": 4, "nf4": 16, "8": 8}.items():
        program = with_nf4(traced) if contender == "nf4" else traced
        model = published if contender == "16" else load(drafted, program, bits, folder / contender)
        yield contender, "cpu_seconds", sum(map(sum, lockstep_swarm.train(model, train, [1] * arguments.steps)))
        yield contender, "loss", loss(model)
        if contender in ("4", "nf4"):
            published.load(model.vector())
            yield f"{contender}-on-published", "loss", loss(published)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="chats, or prompts and responses")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--test-rows", type=int, default=100)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    rows = []
    about = {name: getattr(arguments, name) for name in ("model", "steps", "batch", "test_rows")}
    with tempfile.TemporaryDirectory() as folder:
        for contender, metric, value in figures(Path(folder), arguments):
            print(f"{contender:>18}: {metric} {value:.4f}", flush=True)
            rows.append(
                result.row(arguments.data.name, contender, metric, "nats" if metric == "loss" else "s", [value])
            )
            result.write(arguments.json, "weight_bits", rows, ("transformers",), mode=MODE, **about)


if __name__ == "__main__":
    main()
