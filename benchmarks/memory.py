"""Memory and time of a step with LoRA on a long text, against peft with gradient checkpointing.

    python -m benchmarks.memory --model M --tokens N [--memory GB] [--plan-only] [--json OUT]

M is a hub name or a folder. A folder may hold only a config.json, and the weights are then random. `hydra` runs the
program that takes the least memory. With
`--memory`, it runs the program that `job create` would choose for such a machine. `plain` computes in float32, which
is torch's fastest type on most CPUs.

Each contender takes AdamW steps on one text in a process of its own. `memory` is that process's peak resident size,
including the weights that it has mapped. `planned` is what the planner counts for the same process, and
`planned_trainer` adds the vectors that a trainer holds for the All-Reduce and its journal.
"""

import argparse
import multiprocessing
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np

from benchmarks.support import result
from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import MAX_OPERATIONS, describe_frozen, frozen_stream_bytes, load_program
from hydra_node.compute.optim.optimizers import Optimizer
from hydra_node.compute.spec import TrainingSpec
from hydra_node.system.filesystem import folder_on_disk

MODE = result.Mode.LOCAL

# torch is imported inside the functions that need it, because it would count toward the memory of `hydra`.

RANK = 8
LEARNING_RATE = 1e-4
RUNTIME_BYTES = 150_000_000  # the memory of Python, NumPy and the compiled kernels in one process
ADAMW_VECTORS = 2
UNITS = {"memory": "B", "planned": "B", "planned_trainer": "B", "seconds": "s", "loss": "nats", "operations": ""}
Figures = dict[str, list[float]]


def load(options: argparse.Namespace, dtype: str):
    """Return the language model. Its weights are random if it has only a config, and untouched for `--plan-only`."""
    import torch
    import transformers

    from hydra_node.models.huggingface import base_model

    torch.set_num_threads(options.threads)
    torch.manual_seed(0)
    folder, _ = base_model.locate(options.model, lambda _note: None, allow_untrained=True)
    if not base_model.is_untrained(folder):
        return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
    with torch.device("meta" if options.plan_only else "cpu"):
        dtype = "bfloat16" if dtype == "auto" else dtype
        model = transformers.AutoModelForCausalLM.from_config(base_model.read_config(folder), dtype=dtype)
    if options.plan_only:
        model.to_empty(device="cpu").tie_weights()
    return model


def text(tokens: int, vocabulary: int) -> np.ndarray:
    return np.random.default_rng(0).integers(vocabulary, size=(1, tokens), dtype=np.int32)


def prepare(options: argparse.Namespace, folder: Path) -> tuple[dict[str, int], Figures]:
    """Write the program into `folder`, and return its sizes and what the planner counts."""
    from hydra_node.models import compiler
    from hydra_node.models.huggingface import base_model
    from hydra_node.models.huggingface.tasks.language_modeling import language_loss
    from hydra_node.models.huggingface.tasks.text import PADDING, token_label_feed
    from hydra_node.models.memory_plan import Budget, candidate_plans
    from hydra_node.models.recipe import Task, TransformersRecipe

    model = load(options, "auto")
    vocabulary = model.get_input_embeddings().num_embeddings
    module = base_model.select_trainable(model, TransformersRecipe(Task.CAUSAL_LM, lora=RANK)).eval()
    tokens = Feed(name="input", dtype="int32", minimum=0, maximum=vocabulary - 1, padding=PADDING)
    feeds = [tokens, token_label_feed(vocabulary)]
    traced = compiler.trace(module, language_loss, feeds, [Bucket.of(options.tokens, rows=1)])
    if options.memory:
        plan = traced.fastest_plan(Budget(options.memory * 1e9))
    else:
        *_, plan = candidate_plans(traced.graphs, traced.frozen)

    parameters = sum(tensor.size for tensor in traced.trainable.values())
    operations = plan.graphs[options.tokens].gradient.operations
    stored_bytes = frozen_stream_bytes(describe_frozen(traced.frozen, plan.encodings))
    print(
        f"plan: frozen weights of {stored_bytes / 1e9:.2f} GB ({', '.join(sorted(set(plan.encodings.values())))})",
        "cached" if plan.cache_weights else "not cached",
        "activations recomputed" if plan.recomputed else "activations kept",
        f"{operations / MAX_OPERATIONS:.1%} of the most operations that trainers accept",
        sep="; ",
        flush=True,
    )
    fixed_bytes = RUNTIME_BYTES + plan.nbytes
    figures: Figures = {
        "planned": [fixed_bytes + profiler.vector_bytes(parameters, ADAMW_VECTORS)],
        "planned_trainer": [fixed_bytes + profiler.vector_bytes(parameters)],
        "operations": [operations],
    }
    if options.plan_only:
        return {}, figures
    return traced.write(folder, plan, options.tokens - 1)._asdict(), figures


def run_hydra(options: argparse.Namespace, folder: Path, counts: dict[str, int]) -> Figures:
    optimizer = {"name": "adamw", "lr": LEARNING_RATE}
    unused = {"dataset": "none", "program": "none", "first_gradient": UNKNOWN_DIGEST, "seed": 0, "audit_rate": 0}
    spec = TrainingSpec.make(optimizer=optimizer, global_batch=1, steps=options.steps, **unused, **counts)
    program = load_program(spec, folder.iterdir())
    model = FlatModel.of(program, options.device, options.threads)
    adamw = Optimizer(spec.optimizer, model.size, spec.steps)
    tokens = text(options.tokens, program.manifest.feeds[0].maximum + 1)
    samples = Samples({"input": tokens, "label": tokens}, lengths=np.array([options.tokens]))

    def step(number: int) -> float:
        gradient = model.gradient(samples)
        adamw.update(number, model.parameters, gradient.vector)
        return gradient.loss

    return measure(step, options.steps)


def run_plain(options: argparse.Namespace) -> Figures:
    import peft
    import torch

    settings = peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear")
    model = peft.get_peft_model(load(options, "float32"), settings)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    model.train()
    trainable = [each for each in model.parameters() if each.requires_grad]
    adamw = torch.optim.AdamW(trainable, lr=LEARNING_RATE, weight_decay=0, fused=True)
    tokens = torch.from_numpy(text(options.tokens, model.get_input_embeddings().num_embeddings)).long()

    def step(_number: int) -> float:
        loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        adamw.step()
        adamw.zero_grad()
        return loss.item()

    return measure(step, options.steps)


def measure(step: Callable[[int], float], steps: int) -> Figures:
    """Return the time of each step, the loss of the first, and this process's peak memory."""
    seconds, losses = [], []
    for number in range(steps):
        started = time.perf_counter()
        losses.append(step(number))
        seconds.append(time.perf_counter() - started)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return {"memory": [peak], "seconds": seconds, "loss": losses[:1]}


def in_new_process(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def show(contender: str, figures: Figures) -> None:
    parts = []
    for metric, values in figures.items():
        value = float(np.median(values))
        parts.append(f"{metric} {value / 1e9:.2f} GB" if UNITS[metric] == "B" else f"{metric} {value:.4g}")
    print(contender, *parts, sep="  ", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", required=True, help="a causal language model's name or folder")
    parser.add_argument("--tokens", type=int, default=1024)
    parser.add_argument("--memory", type=float, help="run the fastest plan for a machine with this many GB")
    parser.add_argument("--plan-only", action="store_true", help="count the memory, and run nothing")
    parser.add_argument("--without-plain", action="store_true", help="for models that do not fit in float32")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--device", default="cpu", help="of hydra")
    parser.add_argument("--threads", type=int, default=multiprocessing.cpu_count())
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    MODE.announce()

    with tempfile.TemporaryDirectory(prefix="hydra-", dir=folder_on_disk()) as folder:
        counts, planned = in_new_process(prepare, options, Path(folder))
        measured = {} if options.plan_only else in_new_process(run_hydra, options, Path(folder), counts)
    figures = {"hydra": measured | planned}
    show("hydra", figures["hydra"])
    if not (options.plan_only or options.without_plain):
        figures["plain"] = in_new_process(run_plain, options)
        show("plain", figures["plain"])
        for metric in ("memory", "seconds"):
            print(f"hydra / plain  {metric} {np.median(measured[metric]) / np.median(figures['plain'][metric]):.2f}x")
    rows = [
        result.row("lora", contender, metric, UNITS[metric], values)
        for contender, metrics in figures.items()
        for metric, values in metrics.items()
    ]
    settings = {"model": options.model, "tokens": options.tokens, "threads": options.threads}
    result.write(options.json, "memory", rows, ("torch", "peft", "numba"), mode=MODE, **settings)


if __name__ == "__main__":
    main()
