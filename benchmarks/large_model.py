"""The memory and time of a dry run and of a paid job on a model with the shapes of Llama-3.1-8B.

    python -m benchmarks.large_model [--layers N] [--tiny] [--parts dry-run job] [--json OUT] [OPTIONS]

OPTIONS are those of `job create`. The weights take 4 bits and the trainers' `memory` is in proportion to the layers, so
that a model with few layers runs as the whole one would.

`dry-run` plans LoRA on texts of 1,024 tokens from the config alone. `meta` builds the same model with transformers on
torch's meta device, which is the least that knowing its shapes takes. Both include their imports.

`job` writes a checkpoint of random weights, a shard at a time, into a `.checkpoint` folder beside the results, where
the next run finds it. A job of two short steps is then planned, trained, replayed in full by a validator, scored and
exported, on a private devnet. `peak_bytes` is the most that any one process of a participant has had resident, with
the files that it has mapped. All 32 layers need about 80 GB of disk, and 16 GB of memory for all participants together.

Exits with status 1 if a check fails.
"""

import argparse
import asyncio
import contextlib
import json
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import psutil

from benchmarks.support import process_cost, result
from examples.demo import program, workspace
from examples.demo.cluster import SPONSOR, Cluster, Node, with_defaults, with_keys
from hydra_node.compute.engine import serialization
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.system.supervisor import Event

MODE = result.Mode.PAID
LLAMA_8B = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "dtype": "bfloat16",
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131_072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500_000.0,
    "rope_scaling": {
        "rope_type": "llama3",
        "factor": 8.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    },
    "tie_word_embeddings": False,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
TINY = {"vocab_size": 512, "hidden_size": 256, "intermediate_size": 384}
META_MODEL = """
import sys, torch, transformers
with torch.device("meta"):
    transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(sys.argv[1]))
"""
MAX_DRY_RUN_BYTES, MAX_DRY_RUN_RATIO, MAX_PROCESS_BYTES = 1.5e9, 2, 8e9
BASE_GIGABYTES, LAYER_GIGABYTES, LONG_TEXT_GIGABYTES = 5.3, 0.25, 16
STEPS, ROWS = 2, 5
SLAB = 1 << 22
BFLOAT16_ONE = 0x3F80
KEPT_BITS, SET_BITS = 0x80FF, 0x3C00  # of a random bfloat16, whose magnitude then lies between 1/128 and 1/32

Figures = dict[str, dict[str, float]]
Shapes = dict[str, tuple[int, ...]]


def write_settings(folder: Path, config: dict) -> Path:
    """Write a model's config, and a tokenizer with one token for each byte."""
    import tokenizers

    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config), encoding="utf-8")
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({each: n for n, each in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    tokenizer.add_special_tokens(["</s>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "</s>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings), encoding="utf-8")
    return folder


def shards_of(config: dict) -> list[Shapes]:
    """Return the shapes of a Llama's tensors: each layer as one shard, and all others as another."""
    width, inner = config["hidden_size"], config["intermediate_size"]
    keys = width * config["num_key_value_heads"] // config["num_attention_heads"]
    layer = {
        **dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (width,)),
        **dict.fromkeys(("self_attn.q_proj", "self_attn.o_proj"), (width, width)),
        **dict.fromkeys(("self_attn.k_proj", "self_attn.v_proj"), (keys, width)),
        **dict.fromkeys(("mlp.gate_proj", "mlp.up_proj"), (inner, width)),
        "mlp.down_proj": (width, inner),
    }
    outer = dict.fromkeys(("model.embed_tokens.weight", "lm_head.weight"), (config["vocab_size"], width))
    layers = range(config["num_hidden_layers"])
    inner_shards = [{f"model.layers.{n}.{name}.weight": shape for name, shape in layer.items()} for n in layers]
    return [outer | {"model.norm.weight": (width,)}, *inner_shards]


def write_checkpoint(folder: Path, config: dict) -> Path:
    """Write a model with random weights in bfloat16. Shards that the folder has already are kept."""
    write_settings(folder, config)
    files = {}
    for number, shapes in enumerate(shards_of(config)):
        path = folder / f"model-{number:05}.safetensors"
        files |= dict.fromkeys(shapes, path.name)
        if not path.exists():
            print(f"writing {path}", file=sys.stderr, flush=True)
            write_shard(path, shapes, np.random.PCG64(number))
    index = {"metadata": {}, "weight_map": files}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index), encoding="utf-8")
    return folder


def write_shard(path: Path, shapes: Shapes, random: np.random.BitGenerator) -> None:
    layouts = {name: serialization.TensorHeader("bfloat16", 2, shape) for name, shape in shapes.items()}
    header, order = serialization.file_header(layouts, {"format": "pt"})
    with atomic_write(path) as file:
        file.write(header)
        for shape in map(shapes.__getitem__, order):
            size = math.prod(shape)
            for start in range(0, size, SLAB):
                codes = random.random_raw(min(SLAB, size - start) // 4).view(np.uint16) & KEPT_BITS | SET_BITS
                file.write((codes if len(shape) > 1 else np.full_like(codes, BFLOAT16_ONE)).data)


def write_sums(path: Path, rows: int, padding: int = 0) -> Path:
    sums = ({"prompt": f"{'.' * padding}{n} + 7 =", "completion": f" {n + 7}"} for n in range(rows))
    path.write_text("\n".join(map(json.dumps, sums)), encoding="utf-8")
    return path


def measure_dry_run(folder: Path, config: dict, options: Sequence[str]) -> Figures:
    model = write_settings(folder / "config-only", config)
    data = write_sums(folder / "long.jsonl", 100, padding=1010)
    home = {"HYDRA_HOME": str(folder / "home")}
    request = ["job", "create", "--dry-run", "--details", f"--model={model}", f"--data={data}", "--lora=8", *options]
    return {
        "meta": process_cost.of_python(["-c", META_MODEL, model], {}),
        "dry-run": process_cost.of_python(["-m", "hydra_node", *request], home),
    }


def peak_bytes(process: psutil.Process) -> int:
    """Return the most that a process has had resident so far. Only Linux remembers that; elsewhere it is sampled."""
    status = Path(f"/proc/{process.pid}/status")
    found = re.search(r"VmHWM:\s*(\d+)", status.read_text(encoding="utf-8")) if sys.platform == "linux" else None
    return 1024 * int(found[1]) if found else process.memory_info().rss


async def watch_memory(cluster: Cluster, peaks: Counter[str]) -> None:
    while True:
        for name, participant in list(cluster.participants.items()):
            with contextlib.suppress(psutil.NoSuchProcess, OSError):
                root = psutil.Process(participant.process.pid)
                peaks[name] = max(peaks[name], *map(peak_bytes, (root, *root.children(recursive=True))))
        await asyncio.sleep(0.5)


async def measure_job(folder: Path, model: Path, options: Sequence[str], checks: dict[str, bool]) -> Figures:
    reached: dict[str, float] = {}

    def observe(name: str, event: Event) -> None:
        seconds = time.monotonic() - started
        reached[event["event"]] = seconds
        if event.get("message"):
            print(f"{seconds:5.0f} s {name}: {event['message']}", file=sys.stderr, flush=True)

    out = folder / "trained"
    request = [f"--model={model}", f"--data={write_sums(folder / 'sums.jsonl', ROWS)}", f"--out={out}", "--lora=8"]
    request += [f"--steps={STEPS}", "--batch=1", "--reward=100 HYDRA", *options]
    peaks = Counter[str]()
    started = time.monotonic()
    async with Cluster.start(folder, [Node("trainer")], [Node("validator")], observe, cleanup=True) as cluster:
        cluster.stall_seconds = 3600
        watching = asyncio.create_task(watch_memory(cluster, peaks))
        try:
            await cluster.open_job(*request, audit_rate=1, min_trainers=1)
            plan = await cluster.event(SPONSOR, "plan")
            outcome = await cluster.finish()
        finally:
            watching.cancel()

    account = outcome.accounts["trainer"]
    checks["all steps are certified and paid"] = len(outcome.steps) == STEPS and account.paid == account.owed > 0
    checks["the model is exported"] = (out / "model.safetensors").is_file()
    checks[f"no process has more than {MAX_PROCESS_BYTES / 1e9:g} GB"] = max(peaks.values()) <= MAX_PROCESS_BYTES
    job = {"frozen_bytes": plan["spec"]["frozen_bytes"], "seconds": time.monotonic() - started}
    job |= {"seconds_to_plan": reached["plan"], "seconds_to_last_step": reached["step"]}
    return {"job": job} | {name: {"peak_bytes": peaks[name]} for name in (SPONSOR, "trainer", "validator")}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--layers", type=int, default=LLAMA_8B["num_hidden_layers"])
    parser.add_argument("--tiny", action="store_true", help="narrow layers and a small vocabulary, to try the command")
    parser.add_argument("--parts", nargs="+", choices=("dry-run", "job"), default=("dry-run", "job"))
    parser.add_argument("--json", type=Path, default=Path("build/bench-large-model.json"), help="result file")
    arguments, options = parser.parse_known_args()
    MODE.announce()
    config = LLAMA_8B | {"num_hidden_layers": arguments.layers} | (TINY if arguments.tiny else {})
    options = with_defaults(options, "--weight-bits=4")
    memory = BASE_GIGABYTES + LAYER_GIGABYTES * arguments.layers
    figures: Figures = {}
    checks: dict[str, bool] = {}

    def save() -> None:
        rows = [
            result.row(f"{arguments.layers} layers", name, metric, "B" if "bytes" in metric else "s", [value])
            for name, metrics in figures.items()
            for metric, value in metrics.items()
        ]
        packages = ("torch", "transformers", "peft")
        result.write(arguments.json, "large_model", rows, packages, mode=MODE, checks=checks, config=config)

    with workspace.locked(arguments.json) as folder:
        if "dry-run" in arguments.parts:
            figures |= measure_dry_run(folder, config, with_keys(folder, options, memory=LONG_TEXT_GIGABYTES))
            cost, least = figures["dry-run"], figures["meta"]["cpu_seconds"]
            checks[f"a dry run takes at most {MAX_DRY_RUN_BYTES / 1e9:g} GB"] = cost["peak_bytes"] <= MAX_DRY_RUN_BYTES
            checks["a dry run takes at most twice the CPU time"] = cost["cpu_seconds"] <= MAX_DRY_RUN_RATIO * least
            save()
        if "job" in arguments.parts:
            checkpoints = arguments.json.absolute().with_suffix(".checkpoint")
            model = write_checkpoint(checkpoints / f"{config['hidden_size']}x{arguments.layers}", config)
            figures |= program.run(measure_job(folder, model, with_keys(folder, options, memory=memory), checks))
            save()
    for name, metrics in figures.items():
        parts = (
            f"{key} {each / 1e9:.2f} GB" if "bytes" in key else f"{key} {each:.1f}" for key, each in metrics.items()
        )
        print(f"{name:<10}", *parts, sep="  ")
    for name, passed in checks.items():
        print(f"{'passed' if passed else 'FAILED'}: {name}")
    return 0 if all(checks.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
