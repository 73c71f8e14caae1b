"""Export of a finished job's model, with its metrics and a model card."""

import asyncio
import json
import logging
import tempfile
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.datasets import columns, sharded
from hydra_node.jobs.final_checkpoint import audit_warnings, final_checkpoint
from hydra_node.jobs.job import MODEL_EXTRA_BYTES, load_spec, open_samples, open_task
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.model_config import PretrainedSpec
from hydra_node.training.config.spec import TrainingSpec, describe_model, parameter_count
from hydra_node.training.engine import profiler
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.evaluate import EvalResult, evaluate_batch, read_checkpoint
from hydra_node.training.tasks.builtin import WEIGHTS_FILE

MAX_EVALUATED = 10_000
_log = logging.getLogger(__name__)

Metrics = dict[str, dict[str, float]]
"""The `loss`, `accuracy` and number of `samples` on the validation split, `before` and `after` training."""


class TrainedModel(NamedTuple):
    """A finished job's spec, the CID of its trained parameters and the audit's warnings."""

    job_id: int
    spec: TrainingSpec
    checkpoint: Cid
    warnings: tuple[str, ...] = ()


async def find_model(client: ChainClient, ipfs: IpfsClient, job_id: int) -> TrainedModel:
    """Look up a job's result. Raises NoModelError, InvalidJobError, StorageError."""
    checkpoint = await final_checkpoint(client, ipfs, job_id)
    spec, _ = await asyncio.to_thread(load_spec, client, ipfs, job_id)
    warnings = await asyncio.to_thread(audit_warnings, client, ipfs, job_id)
    for warning in warnings:
        _log.warning("job %d: %s", job_id, warning)
    return TrainedModel(job_id, spec, checkpoint, warnings)


def write_weights(ipfs: IpfsClient, trained: TrainedModel, folder: Path) -> None:
    """Write only the model into an existing folder, without fetching the dataset. Blocking."""
    profiler.check_memory(trained.spec, None, vectors=2)
    model = FlatModel(open_task(ipfs, trained.spec))
    _load_checkpoint(ipfs, trained, model)
    _save(model, folder)


def write_file(ipfs: IpfsClient, trained: TrainedModel, file: Path) -> Metrics:
    """Write only the weights, as one safetensors file. Blocking; returns no metrics."""
    with tempfile.TemporaryDirectory(prefix=".hydra-", dir=file.parent) as folder:
        write_weights(ipfs, trained, Path(folder))
        (Path(folder) / WEIGHTS_FILE).rename(file)
    return {}


def write_folder(ipfs: IpfsClient, trained: TrainedModel, folder: Path) -> Metrics:
    """Write the model, metrics.json and a model card into a new folder. Blocking.

    Returns:
        The metrics, measured on this machine; empty if the job has no validation split.

    Raises:
        StorageError: No peer provides the weights, the checkpoint or the dataset.
        InsufficientMemoryError: The model does not fit in memory.
    """
    spec, task = trained.spec, open_task(ipfs, trained.spec)
    train, validation = open_samples(ipfs, task).split(spec)
    validation = validation.head(MAX_EVALUATED)
    model = profiler.build_model_within_memory(task, train, "auto", None, vectors=2)

    def measure(stage: str) -> Metrics:
        losses = [evaluate_batch(model, batch) for batch in validation.batches(model.micro_batch_size)]
        return {stage: {**EvalResult.of(losses)._asdict(), "samples": len(validation)}} if losses else {}

    metrics = measure("before")
    _load_checkpoint(ipfs, trained, model)
    metrics |= measure("after")
    folder.mkdir()
    _save(model, folder)
    data = sharded.open_dataset(ipfs, Cid.parse(spec.dataset))
    if not isinstance(spec.model, PretrainedSpec):
        (folder / "columns.json").write_text(json.dumps(columns.to_node(data.columns), indent=2), encoding="utf-8")
    (folder / "metrics.json").write_text(json.dumps(metrics, indent=2), encoding="utf-8")
    (folder / "README.md").write_text(_model_card(trained, data.license_name, metrics), encoding="utf-8")
    return metrics


def accuracy_name(spec: TrainingSpec) -> str:
    """Return what a job's `accuracy` metric measures."""
    generative = spec.model.family == "gpt" or getattr(spec.model, "task", "") == "causal-lm"
    return "next-token accuracy" if generative else "accuracy"


def _load_checkpoint(ipfs: IpfsClient, trained: TrainedModel, model: FlatModel) -> None:
    data = ipfs.cat(trained.checkpoint, 4 * parameter_count(trained.spec) + MODEL_EXTRA_BYTES)
    model.load(read_checkpoint(model.task, data))
    ipfs.pin(trained.checkpoint)
    ipfs.publish(trained.checkpoint)


def _save(model: FlatModel, folder: Path) -> None:
    # Serializers would take the views of the flat vector for tied weights.
    for parameter in model.trainable.values():
        parameter.data = parameter.data.clone()
    model.task.export(model.module, folder)


def _model_card(trained: TrainedModel, data_license: str, metrics: Metrics) -> str:
    spec, origin = trained.spec, trained.spec.provenance
    header = {"license": origin.model_license, "base_model": origin.model if origin.revision else ""}
    usage = 'from hydra_node.jobs.inference import classify\n\nprint(classify(".", [{"COLUMN": VALUE, ...}]))'
    if isinstance(spec.model, PretrainedSpec):
        pipeline = spec.model.task.replace("causal-lm", "text-generation")
        header |= {"library_name": "transformers", "pipeline_tag": pipeline}
        usage = f'from transformers import pipeline\n\nmodel = pipeline("{pipeline}", model=".")'
    facts = {
        "Model": describe_model(spec),
        "Base model revision": origin.revision,
        "Base model license": (origin.model_license or "unknown") if origin.model else "",
        "Continued from job": origin.job,
        "Dataset CID": origin.dataset or spec.dataset,
        "Dataset license": columns.abbreviate([data_license]),  # untrusted: one short line
        "Training": f"{spec.steps * spec.inner_steps:,} steps of {spec.global_batch // spec.inner_steps:,} samples"
        + (f", averaged every {spec.inner_steps:,} steps (DiLoCo)" if spec.local else ""),
        "Optimizer": f"{spec.optimizer.name}, learning rate {spec.optimizer.lr:g}",
        "Audit rate": f"{spec.audit_rate:g}",
        "Audit warnings": "; ".join(trained.warnings),
        "Initial weights CID": spec.weights,
        "Trained parameters CID": trained.checkpoint,
        "Spec SHA-256": spec.digest().hex(),
    }
    table = [f"| Validation split | Samples | Loss | {accuracy_name(spec).capitalize()} |", "|---|---|---|---|"] + [
        f"| {stage} training | {each['samples']:,} | {each['loss']:.4f} | {each['accuracy']:.2%} |"
        for stage, each in metrics.items()
    ]
    sections = [
        ["---", "tags: [hydra]", *(f"{key}: {json.dumps(value)}" for key, value in header.items() if value), "---"],
        [f"# Model of Hydra job {trained.job_id}"],
        [f"- {name}: {value}" for name, value in facts.items() if value],
        ["## Metrics"],
        table if metrics else ["The job had no validation split."],
        ["## Usage"],
        ["```python", usage, "```"],
    ]
    return "\n\n".join("\n".join(lines) for lines in sections) + "\n"
