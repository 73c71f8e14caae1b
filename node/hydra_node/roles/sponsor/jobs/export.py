"""Export of a finished job's model with a model card, and the measurement of its held-out metrics."""

import asyncio
import json
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.bindings.events import TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.evaluate import evaluate_model, read_checkpoint
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.datasets import columns, sharded
from hydra_node.datasets.exporting import escape_markdown
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.recipe import (
    ADAPTER_FOLDER,
    UNROUNDED_FOLDER,
    WEIGHTS_FILE,
    FloatType,
    NetworkRecipe,
    Recipe,
    TransformersRecipe,
)
from hydra_node.models.saving import (
    read_recipe,
    save_model,
)
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.head import Certification, head_of
from hydra_node.protocol.jobs.job import audit_warnings, checkpoint_limit, load_spec, pin_model
from hydra_node.roles.sponsor.jobs.assurance import CARD_WORDING, Assurance
from hydra_node.roles.sponsor.jobs.evaluate.evaluations import Metrics
from hydra_node.system import filesystem
from hydra_node.system.terminal import pluralize

MAX_EVALUATED = 10_000
_CARD = """\
---
tags: [hydra]
{header}---
# Model of Hydra job {job}
{facts}

## Metrics
{metrics}
{test_results}
## Verification
{assurance}

{coverage}

{warnings}To replay all of it on any machine, while a peer has the job's records, run `hydra-node job verify {job}`.

## Usage
```python
{usage}
```
{adapter}{rounding}"""
_ADAPTER_USAGE = """
The folder `{folder}` holds only what was trained. Replace `BASE MODEL` with the base model's name or folder:
```python
from peft import PeftModel
from transformers import AutoConfig, {auto_class}

config = AutoConfig.from_pretrained(".")
base = {auto_class}.from_pretrained("BASE MODEL", config=config{options})
model = PeftModel.from_pretrained(base, "{folder}")
```
"""
_ROUNDING = """
Any metrics above were measured before the weights were rounded to {dtype}, which can undo much of a short training.
{remedy}
"""
_METRIC_NOTES: dict[columns.LabelKind | None, str] = {
    None: "- Loss and accuracy are per predicted token.",
    "categories": "- A sample is correct if exactly its classes score above 0.5.",
    "number": "- The loss refers to standardized labels. The model's score has their original unit.",
    "tags": "- Loss and accuracy are per word, including words outside any entity.",
}
_SEQ2SEQ_USAGE = """\
# transformers 5 has no pipeline for encoder-decoder text models.
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained(".")
model = AutoModelForSeq2SeqLM.from_pretrained(".")
tokens = model.generate(tokenizer("YOUR TEXT", return_tensors="pt").input_ids, max_new_tokens=200)
print(tokenizer.decode(tokens[0], skip_special_tokens=True))"""
_NETWORK_USAGE = """\
from hydra_node import classify  # needs Hydra with the extra "sponsor"

row = {"COLUMN": "VALUE"}  # fill in each of the input columns above
print(classify(".", [row]))"""
_log = logging.getLogger(__name__)


class TrainedModel(NamedTuple):
    """A finished job's spec, the CID of its trained parameters, the audit's warnings and its certificates.

    `is_own` says that this process has planned the job, and so already trusts its base model.
    """

    job_id: int
    spec: TrainingSpec
    checkpoint: Cid
    warnings: tuple[str, ...] = ()
    certifications: tuple[Certification, ...] = ()
    is_own: bool = False
    assurance: Assurance = Assurance.NONE


async def find_model(client: ChainClient, ipfs: IpfsClient, job_id: int) -> TrainedModel:
    """Download and pin a job's model. Raises HydraError and the errors of `pin_model`."""
    checkpoint = await pin_model(client, ipfs, job_id)
    spec, _ = await asyncio.to_thread(load_spec, client, ipfs, job_id)
    document = await asyncio.to_thread(settlements.read, ipfs, settlements.settled_rounds(client.history, job_id)[-1])
    warnings = audit_warnings(document, spec.steps)
    for warning in warnings:
        _log.warning("job %d: %s", job_id, warning)
    certifications = head_of(client.history, job_id).certifications[: document.segments]
    (opened,) = client.history.find(TrainingOpened, job_id=job_id)
    assurance = Assurance.of(is_fully_replayed=was_fully_replayed(spec, document), is_closed=bool(opened.trainers))
    return TrainedModel(job_id, spec, checkpoint, warnings, certifications, assurance=assurance)


def was_fully_replayed(spec: TrainingSpec, result: settlements.SettlementDocument) -> bool:
    """Return whether the committee had to replay each step of a model before certifying it, and seems to have."""
    # A certified false step proves that its signers did not replay it.
    return spec.audit_rate == 1 and result.steps > 0 and not result.false_steps


def read_trained(ipfs: IpfsClient, trained: TrainedModel, program: Program) -> Vector:
    """Return a job's trained parameters as a flat vector. Blocking."""
    profiler.check_memory(trained.spec, None, vectors=2)
    return read_checkpoint(program, ipfs.cat(trained.checkpoint, checkpoint_limit(trained.spec)))


def write_file(ipfs: IpfsClient, trained: TrainedModel, file: Path) -> None:
    """Write only the weights, as one safetensors file. Blocking."""
    with filesystem.scratch_folder(".hydra-", file.parent) as folder:
        program = open_program(ipfs, trained.spec)
        save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
        filesystem.replace(folder / WEIGHTS_FILE, file)


def write_folder(
    ipfs: IpfsClient, trained: TrainedModel, folder: Path, test_results: str = "", metrics: Metrics | None = None
) -> None:
    """Write the model and a model card into a new folder, without running the model. Blocking.

    Args:
        ipfs: Provides the job's files.
        trained: The result of `find_model`.
        folder: The folder to create.
        test_results: A further section of the card, in Markdown.
        metrics: An earlier result of `measure`, for the card and for metrics.json.

    Raises:
        StorageError: No peer provides the weights, the checkpoint or the dataset's license.
        InsufficientMemoryError: The model does not fit in memory.
    """
    program = open_program(ipfs, trained.spec)
    data_license = sharded.open_dataset(ipfs, Cid.parse(trained.spec.dataset)).license_name
    folder.mkdir()
    save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
    has_8_bits = Encoding.INT8 in program.manifest.encodings.values()
    card = _model_card(
        trained, read_recipe(program), data_license, metrics or {}, has_8_bits=has_8_bits, test_results=test_results
    )
    (folder / "README.md").write_text(card, encoding="utf-8", newline="\n")
    if metrics:
        (folder / "metrics.json").write_text(json.dumps(metrics, indent=2), encoding="utf-8", newline="\n")


def measure(ipfs: IpfsClient, trained: TrainedModel) -> Metrics:
    """Run the initial and the trained model on the job's validation split, if it has one. Blocking.

    Raises:
        StorageError: No peer provides the weights, the checkpoint or the dataset.
        InsufficientMemoryError: The model does not fit in memory.
    """
    program = open_program(ipfs, trained.spec)
    _, held_out = open_samples(ipfs, program).split(trained.spec)
    validation = held_out.head(MAX_EVALUATED)
    if not len(validation):
        return {}
    parameters = read_trained(ipfs, trained, program)
    has_accuracy = all("correct" in graphs.evaluation.outputs for graphs in program.graphs.values())
    model = profiler.build_model_within_memory(program, vectors=1, threads=os.cpu_count() or 1)
    metrics: Metrics = {}
    for stage, vector in (("before", model.vector()), ("after", parameters)):
        model.load(vector)
        result = evaluate_model(model, validation)
        metrics[stage] = {"loss": result.loss, "samples": len(validation)}
        if has_accuracy:
            metrics[stage]["accuracy"] = result.accuracy
    return metrics


def describe_metrics(measured: dict[str, float]) -> str:
    """Return the metrics of one stage in words, such as "validation loss 0.3012, accuracy 91.20% on 250 samples"."""
    text = f"validation loss {measured['loss']:.4f}"
    if "accuracy" in measured:
        text += f", accuracy {measured['accuracy']:.2%}"
    return f"{text} on {pluralize(int(measured['samples']), 'sample')}"


def describe_stages(metrics: Metrics) -> list[str]:
    """Return a line for the metrics before training, and one for those after it."""
    return [f"{stage} training: {describe_metrics(each)}" for stage, each in metrics.items()]


def _metrics_section(trained: TrainedModel, recipe: Recipe, metrics: Metrics) -> str:
    if not trained.spec.validation_split:
        return "The job had no validation split."
    if not metrics:
        return f"The validation split was not measured: run `hydra-node job evaluate {trained.job_id} --validation`."
    lines = [f"- {line}" for line in describe_stages(metrics)]
    if isinstance(recipe, TransformersRecipe):
        lines.append(_METRIC_NOTES.get(recipe.task.traits.label_kind, ""))
    return "\n".join(lines).strip()


def _usage(recipe: Recipe) -> str:
    if isinstance(recipe, TransformersRecipe):
        traits = recipe.task.traits
        if not traits.pipeline:
            return _SEQ2SEQ_USAGE
        arguments = filter(None, (f'"{traits.pipeline}"', 'model="."', traits.pipeline_options))
        return f"from transformers import pipeline\n\nmodel = pipeline({', '.join(arguments)})"
    if isinstance(recipe, NetworkRecipe):
        return _NETWORK_USAGE
    return f'from safetensors.torch import load_model\n\nload_model(model, "{WEIGHTS_FILE}")  # the sponsor\'s module'


def _adapter_usage(recipe: Recipe) -> str:
    if not isinstance(recipe, TransformersRecipe) or not recipe.lora:
        return ""
    head = recipe.task.traits.head
    irregular = {"CAUSAL_LM": "CausalLM", "SEQ_TO_SEQ_CAUSAL_LM": "Seq2SeqLM"}
    auto_class = "AutoModelFor" + irregular.get(head, head.title().replace("_", ""))
    options = "" if recipe.task.generates else ", ignore_mismatched_sizes=True"  # the adapter replaces the head
    return _ADAPTER_USAGE.format(folder=ADAPTER_FOLDER, auto_class=auto_class, options=options)


def _describe_rounding(recipe: Recipe) -> str:
    if not isinstance(recipe, TransformersRecipe) or recipe.dtype is FloatType.FLOAT32:
        return ""
    if recipe.needs_unrounded_copy:
        remedy = f'`from_pretrained(".", subfolder="{UNROUNDED_FOLDER}")` loads them as they were trained.'
    elif recipe.lora:
        remedy = "The adapter is not rounded."
    else:
        return ""
    return _ROUNDING.format(dtype=recipe.dtype, remedy=remedy)


def _describe_weights(recipe: Recipe, has_8_bits: bool) -> str:
    dtype = recipe.dtype if isinstance(recipe, TransformersRecipe) else FloatType.FLOAT32
    if has_8_bits:
        return f"{dtype}. The job had the frozen weights only in 8 bits, so they differ slightly from the original ones"
    return dtype


def _describe_columns(recipe: NetworkRecipe, role: columns.Role) -> str:
    return "; ".join(f"{column.name!r}, {column.describe()}" for column in columns.with_role(recipe.columns, role))


def describe_coverage(audit_rate: float, certifications: Sequence[Certification]) -> str:
    """Say how much of the certified work an honest committee has replayed."""
    if not certifications:
        return "No step was certified."
    fewest = min(each.signers for each in certifications)
    certified = f"Each step was certified by at least {pluralize(fewest, 'validator')}."
    if audit_rate == 0:
        return f"{certified} They checked its signatures, and replayed nothing."
    if audit_rate == 1:
        return f"{certified} Each of them had to replay it first."
    return (
        f"{certified} The committee was paid to replay {100 * audit_rate:g}% of the steps in full, and enough single "
        "contributions that skipping work loses money. That does not exclude a false step."
    )


def _model_card(
    trained: TrainedModel,
    recipe: Recipe,
    data_license: str,
    metrics: Metrics,
    *,
    has_8_bits: bool = False,
    test_results: str = "",
) -> str:
    spec = trained.spec
    origin = spec.provenance
    header = {"license": origin.model_license, "base_model": origin.model if origin.revision else ""}
    if isinstance(recipe, TransformersRecipe):
        header |= {"library_name": "transformers", "pipeline_tag": recipe.task.traits.pipeline}
    facts = {
        "Title": job_title(spec),
        "Model": describe_model(spec),
        "Weights": _describe_weights(recipe, has_8_bits),
        "Base model revision": origin.revision,
        "Base model license": (origin.model_license or "unknown") if origin.model else "",
        "Dataset CID": origin.dataset or spec.dataset,
        "Dataset license": columns.abbreviate([data_license]),  # untrusted: one short line
        "Training": f"{spec.steps * spec.inner_steps:,} steps of {spec.global_batch // spec.inner_steps:,} samples"
        + (f", averaged every {spec.inner_steps:,} steps (DiLoCo)" if spec.local else ""),
        "Optimizer": f"{spec.optimizer.name}, learning rate {spec.optimizer.lr:g}",
        "Program CID (graphs and initial weights)": spec.program,
        "Arithmetic": f"exact, version {spec.arithmetic}",
        "Trained parameters CID": trained.checkpoint,
        "Spec SHA-256": spec.digest().hex(),
    }
    if isinstance(recipe, NetworkRecipe):
        facts["Input columns"] = _describe_columns(recipe, "input")
        facts["Predicted column"] = _describe_columns(recipe, "label")
    return _CARD.format(
        header="".join(f"{key}: {json.dumps(value)}\n" for key, value in header.items() if value),
        job=trained.job_id,
        facts="\n".join(f"- {name}: {escape_markdown(str(value))}" for name, value in facts.items() if value),
        metrics=_metrics_section(trained, recipe, metrics),
        test_results=test_results,
        assurance=CARD_WORDING[trained.assurance],
        coverage=describe_coverage(spec.audit_rate, trained.certifications),
        warnings="".join(f"**Warning:** {warning}.\n\n" for warning in trained.warnings),
        usage=_usage(recipe),
        adapter=_adapter_usage(recipe),
        rounding=_describe_rounding(recipe),
    )
