"""Exact training against float32 torch: time, memory and held-out results.

    python -m benchmarks.exact --model M --data PATH [--threads N] [--steps N] [--json OUT]
    python -m benchmarks.exact --model facebook/w2v-bert-2.0 [--repeats N] [--json OUT]

The data determines the task. An archive or folder with one folder of photos for each class, or a CSV file with the
columns `text` and `label`, trains a classifier in full. A text file, or JSON Lines whose strings are joined, trains a
language model with LoRA. `--model gpt` is a small GPT-2 on bytes, trained from scratch.

Each contender runs in a process of its own, from the same weights and on the same batches. `plain` is eager torch with
fused AdamW, its fastest attention kernel, channels-last convolutions and no more padding than each batch needs.
`exact` pads to a multiple of 8, and its time includes tracing. Dropout is off unless `--dropout` is given: different
masks move the held-out results more than the arithmetic does, and torch is slow at drawing them. Batch normalization
is frozen. Memory is the peak resident size of the process. `gradient_error` is the distance of the first gradient
from float32's, relative to its length.

Without data, the model must be a w2v-BERT. Two of its layers are timed on one thread, beside transformers' own in
bfloat16 and in float32: the forward pass when they are frozen, and the gradient with LoRA on every linear module. The
clips are 3 and 25 seconds of random states. Each figure is the CPU time for one layer, without tracing.
"""

import argparse
import csv
import gzip
import io
import json
import multiprocessing
import random
import resource
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import peft
import torch
import transformers
from PIL import Image
from torch.nn import functional

from benchmarks.support import result, speech_encoder
from harness.exact_trainer import ExactTrainer
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.spec import AdamWSpec

MODE = result.Mode.LOCAL
SCRATCH = "gpt"
SPEECH = "wav2vec2-bert"
UNITS = {"seconds": "s", "memory": "MB", "loss": "nats", "accuracy": ""}
IMAGE_SUFFIXES = (".jpg", ".jpeg", ".png")
MAX_TOKENS = 128
PADDING_STEP = 8
WEIGHT_DECAY = 0.01
MAX_GRAD_NORM = 1.0


@dataclass
class Task:
    """A model with its samples, and defaults that suit them."""

    model: torch.nn.Module
    samples: list[dict]
    batch: int
    steps: int
    lr: float
    held_out: int


def open_text(path: Path):
    opener = gzip.open if path.suffix == ".gz" else open
    return opener(path, "rt", encoding="utf-8", newline="")


def read_photos(path: Path) -> Iterator[tuple[str, bytes]]:
    if path.is_dir():
        files = sorted(each for each in path.rglob("*") if each.suffix.lower() in IMAGE_SUFFIXES)
        yield from ((each.parent.name, each.read_bytes()) for each in files)
        return
    with tarfile.open(path) as archive:
        for member in archive:
            file = archive.extractfile(member)
            if file and member.name.lower().endswith(IMAGE_SUFFIXES):
                yield Path(member.name).parent.name, file.read()


def classifier(auto_class, name: str, labels: list[str]):
    classes = sorted(set(labels))
    options = {"num_labels": len(classes), "ignore_mismatched_sizes": True, "dtype": torch.float32}
    return auto_class.from_pretrained(name, **options), [classes.index(label) for label in labels]


def photo_task(options) -> Task:
    names, photos = zip(*read_photos(options.data), strict=True)
    model, labels = classifier(transformers.AutoModelForImageClassification, options.model, list(names))
    samples = [{"photo": photo, "label": label} for photo, label in zip(photos, labels, strict=True)]
    is_convolutional = any(isinstance(layer, torch.nn.BatchNorm2d) for layer in model.modules())
    return Task(model, samples, batch=8, steps=40, lr=1e-4 if is_convolutional else 1e-5, held_out=300)


def text_task(options) -> Task:
    with open_text(options.data) as file:
        rows = list(csv.DictReader(file))
    auto_class = transformers.AutoModelForSequenceClassification
    model, labels = classifier(auto_class, options.model, [row["label"] for row in rows])
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    tokens = tokenizer([row["text"] for row in rows], truncation=True, max_length=MAX_TOKENS)["input_ids"]
    samples = [{"tokens": each, "label": label} for each, label in zip(tokens, labels, strict=True)]
    return Task(model, samples, batch=16, steps=200, lr=2e-4, held_out=1000)


def language_task(options) -> Task:
    with open_text(options.data) as file:
        texts = [file.read()]
    if ".jsonl" in options.data.suffixes:
        texts = ["\n".join(map(str, json.loads(line).values())) for line in texts[0].splitlines()]
    if options.model == SCRATCH:
        config = transformers.GPT2Config(vocab_size=256, n_positions=64, n_embd=128, n_layer=2, n_head=4)
        samples = windows([list(text.encode()) for text in texts], config.n_positions)
        return Task(transformers.GPT2LMHeadModel(config), samples, batch=16, steps=2000, lr=2e-3, held_out=1000)
    model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    samples = windows(transformers.AutoTokenizer.from_pretrained(options.model)(texts)["input_ids"], MAX_TOKENS)
    return Task(model, samples, batch=2, steps=30, lr=5e-4, held_out=32)


def windows(texts: list[list[int]], length: int) -> list[dict]:
    stream = [token for text in texts for token in text]
    return [{"tokens": stream[start : start + length]} for start in range(0, len(stream) - length + 1, length)]


def load(options) -> Task:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(options.threads)
    with seeded(options.seed):
        if options.data.is_dir() or tarfile.is_tarfile(options.data):
            task = photo_task(options)
        elif ".csv" in options.data.suffixes:
            task = text_task(options)
        else:
            task = language_task(options)
    for parameter in task.model.parameters():
        if parameter.data_ptr() % 64:
            parameter.data = parameter.data.clone()  # a mapped file leaves it unaligned, which slows torch down
    random.Random(options.seed).shuffle(task.samples)
    task.batch = options.batch or task.batch
    task.steps = options.steps or task.steps
    task.held_out = min(task.held_out, len(task.samples) // 5)
    for layer in task.model.modules():
        layer.training = options.dropout and not isinstance(layer, torch.nn.BatchNorm2d)
    return task


def collate(samples: list[dict], side: int, multiple: int = 1) -> dict[str, torch.Tensor]:
    if "photo" in samples[0]:
        photos = [Image.open(io.BytesIO(each["photo"])).convert("RGB").resize((side, side)) for each in samples]
        pixels = (torch.from_numpy(np.array(photos)) - 115.0) * (1 / 58)
        batch = {"pixel_values": pixels.permute(0, 3, 1, 2)}
    else:
        lengths = torch.tensor([len(each["tokens"]) for each in samples])
        width = -(-int(lengths.max()) // multiple) * multiple
        ids = torch.tensor([each["tokens"] + [0] * (width - len(each["tokens"])) for each in samples])
        batch = {"input_ids": ids, "attention_mask": (torch.arange(width) < lengths[:, None]).long()}
    if "label" in samples[0]:
        batch["label"] = torch.tensor([each["label"] for each in samples])
    return batch


def training_batches(task: Task, side: int, multiple: int = 1) -> Iterator[dict[str, torch.Tensor]]:
    samples = task.samples[task.held_out :]
    for step in range(task.steps):
        positions = range(step * task.batch, (step + 1) * task.batch)
        yield collate([samples[position % len(samples)] for position in positions], side, multiple)


def scores(model, batch) -> dict[str, torch.Tensor]:
    inputs = {name: tensor for name, tensor in batch.items() if name != "label"}
    if "label" in batch:
        logits = model(**inputs).logits
        losses = functional.cross_entropy(logits, batch["label"], reduction="none")
        return {"loss": losses, "accuracy": (logits.argmax(1) == batch["label"]).float()}
    logits = model(**inputs, use_cache=False).logits
    targets = functional.pad(batch["input_ids"][:, 1:], (0, 1), value=-100)
    losses = functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none")
    return {"loss": losses.view_as(targets).sum(1) / (targets.shape[1] - 1)}


def exact_trainer(task: Task, options) -> ExactTrainer:
    optimizer = AdamWSpec(lr=task.lr, weight_decay=WEIGHT_DECAY, schedule="linear", warmup=task.steps // 10)
    return ExactTrainer.of(task.model, scores, optimizer, steps=task.steps, max_grad_norm=MAX_GRAD_NORM)


def train_exact(task: Task, options) -> None:
    trainer = exact_trainer(task, options)
    for batch in training_batches(task, options.side, PADDING_STEP):
        trainer.step(batch)


def train_plain(task: Task, options) -> None:
    for layer in task.model.modules():
        if isinstance(layer, torch.nn.Conv2d):
            layer.weight.data = layer.weight.data.to(memory_format=torch.channels_last)
    parameters = [each for each in task.model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(parameters, task.lr, weight_decay=WEIGHT_DECAY, fused=True)
    warmup = task.steps // 10
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(1, (step + 1) / (warmup + 1)) * (1 - step / task.steps)
    )
    for batch in training_batches(task, options.side):
        scores(task.model, batch)["loss"].mean().backward()
        torch.nn.utils.clip_grad_norm_(parameters, MAX_GRAD_NORM, foreach=True)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


def measure(train, options) -> dict[str, float]:
    """Train in this process, and then evaluate the weights with torch."""
    task = load(options)
    started = time.perf_counter()
    train(task, options)
    seconds = time.perf_counter() - started
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)

    task.model.eval()
    held_out = task.samples[: task.held_out]
    with torch.no_grad():
        starts = range(0, len(held_out), task.batch)
        parts = [scores(task.model, collate(held_out[start : start + task.batch], options.side)) for start in starts]
    means = {name: torch.cat([part[name] for part in parts]).mean().item() for name in parts[0]}
    return {"seconds": seconds, "memory": peak / 1e6, **means}


def gradient_error(options) -> float:
    task = load(options)
    task.model.eval()
    batch = next(training_batches(task, options.side))
    parameters = [each for each in task.model.parameters() if each.requires_grad]
    gradients = torch.autograd.grad(scores(task.model, batch)["loss"].mean(), parameters, materialize_grads=True)
    plain = torch.cat([each.flatten() for each in gradients]).double()
    trainer = exact_trainer(task, options)
    trainer.step(batch)
    return float((torch.from_numpy(trainer.gradient) - plain).norm() / plain.norm())


def in_new_process(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", required=True, help=f"a model's name or folder, or {SCRATCH!r}")
    parser.add_argument("--data", type=Path)
    parser.add_argument("--repeats", type=int, default=3, help="of each pass of a speech encoder")
    parser.add_argument("--threads", type=int, default=torch.get_num_threads())
    parser.add_argument("--steps", type=int, help="default: depends on the task")
    parser.add_argument("--batch", type=int, help="default: depends on the task")
    parser.add_argument("--side", type=int, default=128, help="of a photo, in pixels")
    parser.add_argument("--dropout", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    MODE.announce()
    if options.data is None:
        if options.model == SCRATCH or transformers.AutoConfig.from_pretrained(options.model).model_type != SPEECH:
            parser.error("--data is required for any model but w2v-BERT")
        rows = speech_encoder.measure(options.model, options.repeats, options.seed)
        result.write(options.json, "exact", rows, ("torch", "numba"), model=options.model, threads=1, mode=MODE)
        return

    # This comes first, so that the download and the one-time compilation of the kernels are not timed.
    error = in_new_process(gradient_error, options)
    print(f"the first gradient is {error:.2%} from float32's", flush=True)
    rows = [result.row("train", "exact", "gradient_error", "", [error])]
    figures = {}
    for contender, train in (("exact", train_exact), ("plain", train_plain)):
        figures[contender] = in_new_process(measure, train, options)
        print(contender, *(f"{name} {value:.5g}" for name, value in figures[contender].items()), sep="  ", flush=True)
        rows += [
            result.row("train", contender, name, UNITS[name], [value]) for name, value in figures[contender].items()
        ]
    ratios = (f"{name} {figures['exact'][name] / figures['plain'][name]:.2f}x" for name in ("seconds", "memory"))
    print("exact / plain", *ratios, sep="  ")
    result.write(
        options.json, "exact", rows, ("torch", "numba"), model=options.model, threads=options.threads, mode=MODE
    )


if __name__ == "__main__":
    main()
