"""A LoRA gradient on a GPU: exact arithmetic against transformers with PEFT in bfloat16.

    python -m benchmarks.gpu [--device D] [--cases CASE ...] [--contenders NAME ...] [--json OUT]
    python -m benchmarks.gpu --counts [--cases CASE ...] [--json OUT]

The models have published shapes and random weights. A case's name may end in another shape, as in `8b-1x512`.
It may then end in `-4bit`, `-8bit` or `-16bit`. Hydra then runs as a job would on a small card: with frozen weights in
so many bits, recomputed activations, and a loss in chunks. Compare `8b-1x1024-4bit` with `8b-1x1024-16bit`.

    135m     SmolLM2, 8 rows of 512 tokens      rank 16 on all linear layers
    1.5b     Qwen2.5, 4 rows of 1,024 tokens    the same
    8b       Llama 3, 2 rows of 1,024 tokens    the same
    speech   w2v-BERT, 8 rows of 250 frames     16 layers, with rank 4 on the upper half

`hydra` is Hydra's executor with frozen weights in bfloat16. Its time includes copying the batches and the LoRA weights
from the host, and the gradient back. `peft` has bfloat16 weights and autocast, and keeps everything on the device.
`compiled` is the same under `torch.compile`, which is applied to each layer and to the loss, so that the layers share
their code. `--whole-graph` compiles the model and its loss at once, which takes far longer. Neither recomputes
layers. With an OpenCL device, torch uses the first CUDA device.

`seconds` is the wall time of a step of four micro-batches with accumulated gradients, divided by four, after two
steps of warm-up. `first_step_seconds` is the whole first step, which compiles. `peak_bytes` is the memory that the
executor or torch's tensors hold on the device, and for `--device cpu` the peak resident size of the process.

Contenders get ready in parallel, and each is timed while the others are suspended. Their first steps compete for the
machine, and so does the tuning that `torch.compile` does then; `--processes 1` avoids both.

`--counts` needs no GPU. It reports the `launches` of one micro-batch, the `traffic_bytes` that they read and write in
the device's memory, the `arena_bytes` of their intermediate results, and the `device_bytes` of those with the weights
and the gradient.
"""

import argparse
import os
import statistics
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

from benchmarks.support import gpu_cases, gpu_trials, result
from benchmarks.support.gpu_cases import Case
from benchmarks.support.gpu_trials import Failure, Timing, Trial
from hydra_node.compute.exact.execution import CPU, DeviceError
from hydra_node.compute.exact.gpu import cards

MODE = result.Mode.LOCAL
CONTENDERS = ("hydra", "peft", "compiled")
PACKAGES = ("torch", "transformers", "peft", "cuda-bindings", "nvidia-cuda-nvrtc", "pyopencl")


def count(case: Case) -> list[result.Row]:
    """Plan a case for a GPU, and print and return what the plan asks of it."""
    from hydra_node.compute.exact.gpu import planner

    traced = gpu_cases.trace(case)
    plan = planner.plan(traced.graph, traced.encodings)
    device_bytes = plan.working_bytes + sum(buffer.nbytes for buffer in plan.placement.frozen)
    sizes = f"{plan.traffic_bytes / 1e9:.1f} GB of traffic, an arena of {plan.arena_bytes / 1e9:.1f} GB"
    print(
        f"{case.name} hydra: {len(plan.launches):,} launches, {sizes}, {device_bytes / 1e9:.2f} GB in all", flush=True
    )
    return [
        result.row(case.name, "hydra", "launches", "", [len(plan.launches)]),
        result.row(case.name, "hydra", "traffic_bytes", "B", [plan.traffic_bytes]),
        result.row(case.name, "hydra", "arena_bytes", "B", [plan.arena_bytes]),
        result.row(case.name, "hydra", "device_bytes", "B", [device_bytes]),
    ]


def choose_card(name: str | None) -> cards.Card:
    """Return the device of that name, or without one the first GPU. Raises DeviceError if there is none."""
    if name == CPU:
        return cards.Card(CPU, "CPU", "the CPU", psutil.virtual_memory().available, is_gpu=False)
    if name:
        return cards.find(name)
    for card in cards.all_cards():
        if card.is_gpu:
            return card
    raise DeviceError("this machine has no GPU", remedy="pass --counts, or --device cpu --cases 135m-1x64")


def rows_of(trial: Trial, timing: Timing) -> list[result.Row]:
    names = trial.case.name, trial.contender
    return [
        result.row(*names, "seconds", "s", timing.seconds),
        result.row(*names, "peak_bytes", "B", [timing.peak_bytes]),
        result.row(*names, "first_step_seconds", "s", [timing.first_step_seconds]),
    ]


def describe(timing: Timing) -> str:
    median, fastest, slowest = (1000 * each(timing.seconds) for each in (statistics.median, min, max))
    return (
        f"{median:.1f} ms ({fastest:.1f} to {slowest:.1f}), {timing.peak_bytes / 1e9:.1f} GB, "
        f"first step {timing.first_step_seconds:.1f} s, loss {timing.loss:.3f}"
    )


def ratios(rows: Sequence[result.Row]) -> Iterator[str]:
    """Yield a line for each case in which `hydra` and another contender were timed."""
    seconds = {(row["case"], row["contender"]): row["median"] for row in rows if row["metric"] == "seconds"}
    for (case, contender), taken in sorted(seconds.items()):
        if contender != "hydra" and (case, "hydra") in seconds:
            yield f"{case} hydra / {contender}: {seconds[case, 'hydra'] / taken:.2f}"


def compare(trials: Sequence[Trial], card: cards.Card, processes: int, path: Path | None) -> dict[str, str]:
    """Time the trials, print and store each result as it arrives, and return why each failed one did."""
    rows: list[result.Row] = []
    absent = {}
    for trial, outcome in gpu_trials.run(trials, card.memory_bytes, processes):
        label = f"{trial.case.name} {trial.contender}"
        if isinstance(outcome, Failure):
            absent[label] = outcome.reason
            print(f"{outcome.details}{label}: failed: {outcome.reason}", flush=True)
        else:
            rows += rows_of(trial, outcome)
            print(f"{label}: {describe(outcome)}", flush=True)
        about = {"device": card.description, "whole_graph": trial.whole_graph, "absent": absent}
        result.write(path, "gpu", rows, PACKAGES, mode=MODE, **about)
    for line in ratios(rows):
        print(line)
    return absent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", help="cuda:N, opencl:N or cpu (default: the first GPU)")
    parser.add_argument("--cases", nargs="+", default=list(gpu_cases.CASES), metavar="CASE")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--counts", action="store_true", help="count launches and bytes instead of timing")
    parser.add_argument("--whole-graph", action="store_true", help="compile the whole model, and not each layer")
    parser.add_argument("--repeats", type=int, default=3, help="timed steps")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="contenders that get ready at once")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if min(options.repeats, options.processes) < 1:
        parser.error("--repeats and --processes must be at least 1")
    try:
        cases = [gpu_cases.parse(name) for name in options.cases]
        card = None if options.counts else choose_card(options.device)
    except (ValueError, DeviceError) as error:
        parser.error(str(error))
    MODE.announce()
    if card is None:
        result.write(options.json, "gpu", [row for case in cases for row in count(case)], mode=MODE)
        return

    print(f"device: {card.name}, {card.description}", flush=True)
    trials = [
        Trial(case, contender, card.name, options.repeats, options.whole_graph)
        for case in cases
        for contender in options.contenders
    ]
    # Otherwise each contender's torch.compile would start a compiler for every core.
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", str(min(4, os.cpu_count() or 1)))
    if absent := compare(trials, card, options.processes, options.json):
        sys.exit(f"failed: {', '.join(absent)}")


if __name__ == "__main__":
    main()
