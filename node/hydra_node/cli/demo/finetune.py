"""The fine-tuning demo: one paid job on a private devnet, and the model's outputs before and after it."""

import asyncio
import importlib
import itertools
import json
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import transformers

from hydra_node.cli.demo import finetune_job
from hydra_node.cli.demo.cluster import Cluster, Node
from hydra_node.cli.demo.facts import MissingDataError
from hydra_node.cli.demo.finetune_job import JobData
from hydra_node.cli.demo.screen import Screen
from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.roles.sponsor.recipe import Task

TRAINING_SECONDS = 30
REQUESTS = Path(__file__).with_name("requests.csv")
"""Support requests that share no template, so that the held-out ones are new to the model."""
REQUESTS_SCHEDULE = ("--steps=32", "--batch=32", "--lr=2e-3", "--validation-split=0.25")
UNSEEN = {
    "Two weeks and still no sign of the courier.": "delivery",
    "I changed my mind and expect to be reimbursed.": "refund",
    "There is a big crack across the screen.": "damage",
    "The site no longer recognizes my credentials.": "login",
    "Do you take Visa or PayPal?": "payment",
    "Wonderful service, five stars!": "praise",
}
"""Test sentences that are not among the requests."""


async def run(folder: Path, model: str, data: str, given: Sequence[str], screen: Screen) -> dict[str, Any]:
    """Run the job with two trainers and a validator.

    Args:
        folder: An empty directory for the logs and the exported `model`.
        model: A hub name or a folder.
        data: The value of `job create --data`, or "" for the bundled support requests.
        given: Further `job create` options.
        screen: Shows the progress.

    Returns:
        `outputs` (input, expected, before, after), the export's `metrics`, and the trainers' `accounts`.
    """
    kind, options = finetune_job.model_options(model, given, screen.stage, full=False)
    if kind == "vision" and not data:
        raise MissingDataError(f"{model} needs images", remedy="pass a folder with one subfolder per class as the data")
    source = data or _write_requests(folder / "requests.csv", as_prompts=kind == "decoder")
    trainers = [Node("trainer-a"), Node("trainer-b")]
    if kind == "encoder" and not data and not given:
        options += REQUESTS_SCHEDULE  # which saves measuring this machine's speed
    screen.stage("starting a private chain")
    async with Cluster.start(folder, trainers, [Node("validator")], screen.event, cleanup=True) as cluster:
        schedule, options = await finetune_job.fit_job(cluster, ["--data", source, *options], TRAINING_SECONDS)
        screen.stage(f"opening a job with {schedule.steps} steps of {schedule.batch} samples")
        # Planning occupies one core, so another is free for this slow import.
        await asyncio.gather(cluster.open_job(*options), asyncio.to_thread(importlib.import_module, "peft"))
        outcome = await cluster.finish()
        screen.stage("exporting and evaluating the model")
        used = await finetune_job.export(cluster, outcome)
    task = used.recipe.task
    examples = list(itertools.islice(_examples(used) if data else UNSEEN.items(), 3 if kind == "decoder" else 6))
    inputs, expected = zip(*examples, strict=True)
    answers = [await asyncio.to_thread(_predict, task, folder / name, inputs) for name in ("initial", "model")]
    return {
        "outputs": [[_shorten(cell) for cell in row] for row in zip(inputs, expected, *answers, strict=True)],
        "metrics": json.loads((folder / "model" / "metrics.json").read_bytes()),
        "accounts": {node.name: outcome.accounts[node.name] for node in trainers},
    }


def _write_requests(path: Path, *, as_prompts: bool) -> str:
    header, rows = REQUESTS.read_text(encoding="utf-8").split("\n", 1)
    if as_prompts:
        header = "prompt,completion"
    path.write_text(f"{header}\n{rows}", encoding="utf-8")
    return str(path)


def _examples(data: JobData) -> Iterator[tuple[Any, Any]]:
    """Yield the pipeline input and the expected output of each held-out row."""
    columns = with_role(data.columns, "prompt") or with_role(data.columns, "input")
    columns = [c for c in columns if c.kind == "image"] or [
        c for c in columns if c.kind in {"text", "words", "messages"}
    ]
    for row, _ in data.held_out:
        first, *more = (row[column.name] or "" for column in columns)
        labels = with_role(data.columns, "label")
        if data.recipe.task is Task.TOKEN_CLASSIFICATION:
            tags = [labels[0].names[index] for index in row[labels[0].name]]
            yield (
                " ".join(first),
                ", ".join(f"{word}: {tag}" for word, tag in zip(first, tags, strict=True) if tag != "O"),
            )
        elif not data.recipe.task.generates:
            text = {"text": first, "text_pair": more[0]} if more else first
            yield images.decode(first) if isinstance(first, bytes) else text, _label_text(labels[0], row)
        elif completions := with_role(data.columns, "completion"):
            yield "\n\n".join([first, *more]).strip() if more else first, row[completions[0].name]
        else:
            cut = -1 if isinstance(first, list) else min(100, len(first) // 2)
            yield _Prefix(first[:cut]) if isinstance(first, str) else first[:cut], first[cut:]


def _label_text(column: Column, row: Row) -> str:
    value = row[column.name]
    if column.kind == "number":
        return f"{value:g}"
    indices = value if column.kind == "categories" else [value]
    return ", ".join(column.names[index] for index in indices)


class _Prefix(str):
    """A text to continue, as opposed to a prompt to answer."""

    __slots__ = ()


def _predict(task: Task, folder: Path, inputs: Sequence[Any]) -> list[str]:
    if task is Task.SEQ2SEQ:
        return _translate(folder, inputs)
    name: Any = task.traits.pipeline
    pipeline = transformers.pipeline(name, model=str(folder), dtype="float32")
    if task is Task.TOKEN_CLASSIFICATION:
        found = (pipeline(text, aggregation_strategy="first") for text in inputs)
        return [", ".join(f"{each['word']}: {each['entity_group']}" for each in entities) for entities in found]
    if not task.generates:
        options = {} if task is Task.IMAGE_CLASSIFICATION else {"truncation": True, "top_k": None}
        return [_describe_scores(task, scores) for scores in pipeline(list(inputs), **options)]
    if type(inputs[0]) is str:
        chat = pipeline.tokenizer.chat_template
        inputs = [[{"role": "user", "content": text}] if chat else text + "\n" for text in inputs]
    outputs = (pipeline(each, max_new_tokens=48, do_sample=False, return_full_text=False) for each in inputs)
    return [output["generated_text"] for [output] in outputs]


def _describe_scores(task: Task, scores: list[dict[str, Any]]) -> str:
    if task is Task.REGRESSION:
        return f"{scores[0]['score']:.4g}"
    chosen = [each for each in scores if each["score"] > 0.5] if task is Task.MULTI_LABEL else scores[:1]
    return ", ".join(f"{each['label']} ({each['score']:.0%})" for each in chosen)


def _translate(folder: Path, texts: Sequence[str]) -> list[str]:
    """transformers 5 has no pipeline for encoder-decoder text models."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder, dtype="float32")
    batch = tokenizer(list(texts), padding=True, truncation=True, return_token_type_ids=False, return_tensors="pt")
    tokens = model.generate(**batch, max_new_tokens=48, do_sample=False)
    return list(tokenizer.batch_decode(tokens, skip_special_tokens=True))


def _shorten(value: Any) -> str:
    if isinstance(value, list | dict):
        value = value[-1]["content"] if isinstance(value, list) else " / ".join(value.values())
    return textwrap.shorten(value, 120) if isinstance(value, str) else f"image, {value.width} x {value.height}"
