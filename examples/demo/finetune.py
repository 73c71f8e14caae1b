"""The fine-tuning demo: one paid job on a private devnet, and the model's outputs before and after it."""

import asyncio
import importlib
import json
import textwrap
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import transformers
import typer
from rich.console import Console

from examples.demo import finetune_job, program, workspace
from examples.demo.cluster import Cluster, Node
from examples.demo.facts import MissingDataError
from examples.demo.finetune_job import ModelKind
from examples.demo.screen import Screen, print_table
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.huggingface.tasks.prompts import to_dialogue
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.models.saving import read_recipe, save_model
from hydra_node.roles.sponsor.jobs.validation.wording import describe_metrics

DEFAULT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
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


def main(
    context: typer.Context,
    model: Annotated[str, typer.Option(help="Hub name or folder.")] = DEFAULT_MODEL,
    data: Annotated[str, typer.Option(help="As for job create. Default: bundled support requests.")] = "",
    out: Annotated[Path, typer.Option(help="The model and logs go to OUT.files.")] = Path("build/finetune"),
    as_json: program.AsJson = False,
) -> None:
    """Fine-tune a pretrained model as a paid job on this machine.

    Starts a private chain, two trainers and a validator, runs a short job, and shows the model's outputs
    before and after. Other options are passed to job create. Exits with status 1 unless all work is paid.

    Example: python -m examples.demo.finetune --model facebook/dinov2-small --data photos/
    """
    folder = workspace.path_for(out)
    if any(Path(path).resolve().is_relative_to(folder.resolve()) for path in (model, data) if path):
        raise HydraError(f"an input is in {folder}, which each run clears", remedy="choose another --out")
    with workspace.locked(out), Screen(Console(stderr=True)) as screen:
        report = program.run(run(folder, model, data, context.args, screen))
    show = _print_json if as_json else _print_text
    show(report, folder / "model")
    if any(each.slashed or each.paid != each.owed for each in report["accounts"].values()):
        raise typer.Exit(1)


def _print_text(report: dict[str, Any], model: Path) -> None:
    print_table(("unseen input", "expected", "before", "after"), report["outputs"])
    pay = [
        (name, str(each.samples), *map(HYDRA_TOKEN.format, (each.owed, each.paid, each.slashed)))
        for name, each in report["accounts"].items()
    ]
    print_table(("trainer", "samples", "owed", "paid", "slashed"), pay)
    for stage, metrics in report["metrics"].items():
        print(f"{stage:>6}: {describe_metrics(metrics)}")
    print(f'load the model with from_pretrained("{model}")')


def _print_json(report: dict[str, Any], model: Path) -> None:
    columns = ("unseen_input", "expected", "before", "after")
    program.print_event("outputs", items=[dict(zip(columns, row, strict=True)) for row in report["outputs"]])
    pay = [
        {
            "trainer": name,
            "samples": each.samples,
            "owed_wei": each.owed,
            "paid_wei": each.paid,
            "slashed_wei": each.slashed,
        }
        for name, each in report["accounts"].items()
    ]
    program.print_event("pay", items=pay)
    for stage, metrics in report["metrics"].items():
        program.print_event(stage, **metrics)
    program.print_event("model", folder=model)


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
    if kind is ModelKind.VISION and not data:
        raise MissingDataError(f"{model} needs images", remedy="pass a folder with one subfolder per class as the data")
    source = data or _write_requests(folder / "requests.csv", as_prompts=kind is ModelKind.DECODER)
    trainers = [Node("trainer-a"), Node("trainer-b")]
    if kind is ModelKind.ENCODER and not data and not given:
        options += REQUESTS_SCHEDULE  # which saves measuring this machine's speed
    screen.stage("starting a private chain")
    async with Cluster.start(folder, trainers, [Node("validator")], screen.event, cleanup=True) as cluster:
        schedule, options = await finetune_job.fit_job(cluster, ["--data", source, *options], TRAINING_SECONDS)
        screen.stage(f"opening a job with {schedule.steps} steps of {schedule.batch} samples")
        # Planning occupies one core, so another is free for this slow import.
        await asyncio.gather(cluster.open_job(*options), asyncio.to_thread(importlib.import_module, "peft"))
        outcome = await cluster.finish()
        screen.stage("exporting the model")
        read = partial(_compare, folder, is_bundled=not data)
        outputs = await finetune_job.export_and_read(cluster, outcome, read)
    return {
        "outputs": outputs,
        "metrics": json.loads((folder / "model" / "metrics.json").read_bytes()),
        "accounts": {node.name: outcome.accounts[node.name] for node in trainers},
    }


def _write_requests(path: Path, *, as_prompts: bool) -> str:
    header, rows = REQUESTS.read_text(encoding="utf-8").split("\n", 1)
    if as_prompts:
        header = "prompt,completion"
    path.write_text(f"{header}\n{rows}", encoding="utf-8")
    return str(path)


def _compare(folder: Path, ipfs: IpfsClient, spec: TrainingSpec, *, is_bundled: bool) -> list[list[str]]:
    """Return a few unseen inputs, each with its expected output and the model's before and after training.

    Only classifiers and causal language models are shown. For other tasks, the metrics must suffice.
    """
    traced = open_program(ipfs, spec)
    recipe = read_recipe(traced)
    assert isinstance(recipe, TransformersRecipe)
    task = recipe.task
    if task not in (Task.TEXT_CLASSIFICATION, Task.IMAGE_CLASSIFICATION, Task.CAUSAL_LM):
        return []
    (folder / "initial").mkdir()
    save_model(traced, traced.read_parameters(), folder / "initial", is_own=True)

    count = 3 if task.generates else len(UNSEEN)
    source = open_dataset(ipfs, Cid.parse(spec.provenance.dataset))
    examples = list(UNSEEN.items())[:count]
    if not is_bundled:
        _, held_out = finetune_job.sample_origins(ipfs, spec)
        first = next(iter(held_out.batches(count)))
        examples = [_example(task, source.columns, row) for row in source.take(first.tensors["row"])]
    inputs, expected = zip(*examples, strict=True)
    are_prompts = bool(with_role(source.columns, "completion"))
    answers = [_predict(task, folder / name, inputs, are_prompts=are_prompts) for name in ("initial", "model")]
    return [[_shorten(cell) for cell in row] for row in zip(inputs, expected, *answers, strict=True)]


def _example(task: Task, columns: Sequence[Column], row: Row) -> tuple[Any, Any]:
    """Return a row's input for a pipeline, and its expected output."""
    kinds = {"image"} if task is Task.IMAGE_CLASSIFICATION else {"text", "messages"}
    inputs = with_role(columns, "prompt") or with_role(columns, "input")
    first, *more = (row[column.name] or "" for column in inputs if column.kind in kinds)
    if not task.generates:
        [label] = with_role(columns, "label")
        if isinstance(first, bytes):
            first = images.decode(first)
        elif more:
            first = {"text": first, "text_pair": more[0]}
        return first, label.names[row[label.name]]
    if with_role(columns, "completion"):
        dialogue = to_dialogue(columns, row)
        return (dialogue.prompt, dialogue.completion) if isinstance(first, list) else dialogue.as_texts()
    cut = -1 if isinstance(first, list) else min(100, len(first) // 2)  # before the last message, or within the text
    return first[:cut], first[cut:]


def _predict(task: Task, folder: Path, inputs: Sequence[Any], *, are_prompts: bool) -> list[str]:
    """Return a model's outputs from stock transformers. Prompts are answered, and other texts continued."""
    name: Any = task.traits.pipeline
    pipeline = transformers.pipeline(name, model=str(folder), dtype="float32")
    if not task.generates:
        options = {} if task is Task.IMAGE_CLASSIFICATION else {"truncation": True, "top_k": None}
        return [f"{best['label']} ({best['score']:.0%})" for best, *_ in pipeline(list(inputs), **options)]
    if are_prompts and isinstance(inputs[0], str):
        chat = pipeline.tokenizer.chat_template
        inputs = [[{"role": "user", "content": text}] if chat else text + "\n" for text in inputs]
    outputs = (pipeline(each, max_new_tokens=48, do_sample=False, return_full_text=False) for each in inputs)
    return [output["generated_text"] for [output] in outputs]


def _shorten(value: Any) -> str:
    if isinstance(value, list):
        value = value[-1]["content"]
    elif isinstance(value, dict):
        value = " / ".join(value.values())
    return textwrap.shorten(value, 120) if isinstance(value, str) else f"image, {value.width} x {value.height}"


if __name__ == "__main__":
    program.start(main, extra_options=True)
