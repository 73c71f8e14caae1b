"""Drafting and calibration of a job's spec. All functions block."""

import tempfile
from collections import deque
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.features import feature_shape
from hydra_node.jobs import export
from hydra_node.jobs.job import input_bytes, open_samples, open_task, pin_inputs
from hydra_node.jobs.planning.links import Links
from hydra_node.jobs.planning.options import (
    FROM_SCRATCH,
    InvalidRequestError,
    Note,
    TrainingOptions,
    class_names,
    schedule,
    validation_size,
)
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.model_config import ModelSpec, PluginSpec, PretrainedSpec
from hydra_node.training.config.spec import TrainingSpec, make, parameter_count
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine import calibration, profiler
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.tasks.registry import load_task

BUILTIN_MODELS = ("mlp", "cnn")
BROWSER_STEP_SECONDS = 2.0  # shorter steps are dominated by the round trip to a phone


class Plan(NamedTuple):
    """A job that is ready to open.

    Attributes:
        spec: The calibrated spec.
        train: Number of training samples.
        validation: Number of validation samples.
        examples: A few training samples.
        samples_per_s: Throughput of one core of this machine.
        input_bytes: Size of the initial weights and the dataset.
        activation_bytes: Memory that the forward pass of the largest sample retains.
    """

    spec: TrainingSpec
    train: int
    validation: int
    examples: Samples
    samples_per_s: float
    input_bytes: int
    activation_bytes: int


def draft(
    ipfs: IpfsClient, model: str | export.TrainedModel, dataset: Cid, options: TrainingOptions, note: Note
) -> TrainingSpec:
    """Infer the task and hyperparameters, store the job's inputs and return its uncalibrated spec.

    Args:
        ipfs: The sponsor's node.
        model: One of BUILTIN_MODELS, a folder, a hub name, or the result of an earlier job.
        dataset: CID of the data.
        options: The sponsor's choices.
        note: Receives progress, decisions and changes to the data.

    Raises:
        InvalidRequestError: The model, the data and the options do not fit together.
        UnsupportedModelError: A pretrained model cannot be loaded.
    """
    data = sharded.open_dataset(ipfs, dataset)
    if isinstance(model, export.TrainedModel):
        return _continue(ipfs, model, data, options, note)
    if model in BUILTIN_MODELS:
        family: ModelSpec = TypeAdapter(ModelSpec).validate_python({"family": model})
        shape, classes = feature_shape(data.columns), len(class_names(data.columns))
        return _draft_builtin(data, options, model=family, shape=shape, classes=classes)
    from hydra_node.jobs.planning import finetuning

    return finetuning.draft(ipfs, model, data, options, note)


def _continue(
    ipfs: IpfsClient, earlier: export.TrainedModel, data: sharded.Dataset, options: TrainingOptions, note: Note
) -> TrainingSpec:
    old = earlier.spec
    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        export.write_weights(ipfs, earlier, Path(folder))
        if isinstance(old.model, PretrainedSpec):
            spec = draft(ipfs, folder, data.cid, options, note)
        elif _used_columns(data) != _used_columns(sharded.open_dataset(ipfs, Cid.parse(old.dataset))):
            raise InvalidRequestError(
                f"the data's columns, classes or normalization differ from those of job {earlier.job_id}",
                remedy=f"compare with: hydra-node dataset show {old.dataset}",
            )
        else:
            same = {"model": old.model, "shape": old.shape, "classes": old.classes, "scale": old.scale}
            spec = _draft_builtin(data, options, weights=str(ipfs.add(Path(folder))), **same)
    origin = old.provenance.model_copy(update={"dataset": str(data.cid), "job": earlier.job_id})
    return spec.model_copy(update={"provenance": origin})


def _used_columns(data: sharded.Dataset) -> list[Column]:
    return [column for column in data.columns if column.role != "unused"]


def _draft_builtin(data: sharded.Dataset, options: TrainingOptions, **fields: Any) -> TrainingSpec:
    if any((options.task, options.lora, options.head_only, options.max_length, options.image_size)):
        raise InvalidRequestError("--task, --lora, --head-only, --max-length and --image-size need a pretrained model")
    try:
        fields["model"].check_shape(fields["shape"])
    except ValueError as error:
        raise InvalidRequestError(str(error), remedy="use --model mlp") from None
    size = fields["model"].parameter_count(fields["shape"], fields["classes"])
    held_out = validation_size(options, FROM_SCRATCH, len(data))
    return make(dataset=str(data.cid), **fields, **schedule(options, FROM_SCRATCH, len(data), held_out, size))


def finalize(ipfs: IpfsClient, spec: TrainingSpec, links: Links | None = None) -> Plan:
    """Run a drafted job's model as a trainer would, calibrate its audit tolerance and pin its inputs.

    Args:
        ipfs: The sponsor's node.
        spec: The draft.
        links: If given, determine the local steps and the codec of a synchronous draft.

    Raises:
        UnauditableJobError: Audits could not tell honest gradients from false ones.
        InvalidSamplesError: The data does not match the spec.
        InsufficientMemoryError: The model does not fit on this machine.
    """
    single_threaded()
    if isinstance(spec.model, PluginSpec) and not spec.weights:
        spec = _store_plugin_weights(ipfs, spec)
    task = open_task(ipfs, spec)
    samples = open_samples(ipfs, task)
    train, validation = samples.split(spec)
    pin_inputs(ipfs, spec)
    deque(samples.scan(spec), maxlen=0)
    model = profiler.build_model_within_memory(task, train, "cpu", None, vectors=0)
    speed = profiler.measure(model, spec, train).samples_per_s
    activations = profiler.activation_bytes(model, task.largest(train.draw_first(spec, 1)))
    candidates = links.candidates(spec, speed) if links else [spec]
    for candidate in candidates:
        if candidate != model.task.spec:
            del model  # before the next one is built
            model = profiler.build_model_within_memory(open_task(ipfs, candidate), train, "cpu", None, vectors=0)
            speed = profiler.measure(model, candidate, train).samples_per_s
        try:
            spec = _calibrated(model, train)
            break
        except calibration.UnauditableJobError:
            if candidate is candidates[-1]:
                raise
    latency_bound = spec.browser_wait and spec.global_batch / spec.min_trainers / speed < BROWSER_STEP_SECONDS
    if links and (latency_bound or (spec.local and profiler.is_overhead_bound(model, train))):
        # A smaller batch would hardly save time, so sizing could only give all work to the fastest trainer.
        spec = spec.model_copy(update={"shares": "equal"})
    examples = train.draw_first(spec, 32)
    return Plan(spec, len(train), len(validation), examples, speed, input_bytes(ipfs, spec), activations)


def _calibrated(model: FlatModel, train: SampleSource) -> TrainingSpec:
    spec = model.task.spec
    software = ", ".join(f"{name} {version(name)}" for name in ("hydra-node", "torch", "transformers", "peft"))
    measured = {
        "tolerance": calibration.calibrate(model, train),
        "gradient_sketch": calibration.gradient_sketch(model, train),
        "provenance": spec.provenance.model_copy(update={"software": software}),
    }
    return spec.model_copy(update=measured)


def _store_plugin_weights(ipfs: IpfsClient, spec: TrainingSpec) -> TrainingSpec:
    """Publish the weights that a plug-in builds here, since they may differ on other machines."""
    task = load_task(spec)
    module = task.build()
    frozen = sum(tensor.numel() for tensor in module.state_dict().values()) - parameter_count(spec)
    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        task.export(module, Path(folder))
        weights = str(ipfs.add(Path(folder)))
    return spec.model_copy(update={"weights": weights, "model": spec.model.model_copy(update={"frozen": frozen})})
