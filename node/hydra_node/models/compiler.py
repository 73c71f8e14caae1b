"""Turn a model and its data into a program, the traced graphs and initial weights that trainers run.

Call `draft_model` and then `compile_draft`. Both block, for up to minutes.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import MAX_MICRO_BATCH, Bucket, gradient_file, sample_bytes
from hydra_node.compute.engine.program import (
    SCORES,
    Counts,
    Graphs,
    Program,
    as_loaded,
    check_operations,
    describe_program,
    load_program,
    write_program,
)
from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.weights import Frozen, encodings_of
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.errors import UnsupportedModelError
from hydra_node.events import report_stage, with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models import buckets, builtin, estimates, gradient_check, phones
from hydra_node.models.draft import Draft, explain_unsupported_model
from hydra_node.models.gradient_check import GradientCheck, affordable_tokens
from hydra_node.models.memory_plan import Budget, MemoryPlan, fastest_fitting_plan
from hydra_node.models.options import Note, TrainingOptions
from hydra_node.models.recipe import RECIPE_FILE, SmallModel, Task
from hydra_node.system.allocator import keep_existing_objects

_CHECKED_LAYERS = 2  # of a model with equal layers, so that one reads what another has computed


class TracedProgram(NamedTuple):
    """A traced model that is still in memory. Choose a `fastest_plan` for it, and then `write` it to a folder.

    Attributes:
        feeds: The dataset columns that the graphs read.
        buckets: The shapes of the micro-batches.
        graphs: The graphs for the gradient and for evaluation, by the padded length of their micro-batches.
        trainable: The initial values of the trainable parameters, by name.
        frozen: The frozen weights and the graphs' constants, by name.
    """

    feeds: Sequence[Feed]
    buckets: Sequence[Bucket]
    graphs: Mapping[int, Graphs]
    trainable: Mapping[str, Array]
    frozen: Mapping[str, Frozen]

    def fastest_plan(self, budget: Budget, lengths: Sequence[int] = ()) -> MemoryPlan:
        """Return the fastest way to run the program in a memory `budget`, given any `lengths` of its samples.

        Raises:
            InvalidRequestError: No way fits.
        """
        parameters = sum(tensor.size for tensor in self.trainable.values())
        return fastest_fitting_plan(self.graphs, self.frozen, parameters, budget, lengths)

    def write(
        self, folder: Path, plan: MemoryPlan, targets_per_sample: float = 1.0, lengths: Sequence[int] = ()
    ) -> Counts:
        """Write the program's files into an existing folder, and return the sizes that the job's spec must state.

        Args:
            folder: The destination.
            plan: The result of `fastest_plan`.
            targets_per_sample: The constant by which each sample's loss is divided; see `Draft`.
            lengths: The length of each of the job's samples, if they have sequences.
        """
        return write_program(folder, graphs=plan.graphs, **self._contents(plan, targets_per_sample, lengths))

    def unwritten(self, drafted: Draft, plan: MemoryPlan | None = None) -> Program:
        """Return the program of a draft without writing its files. It reads the weights as the draft's module has them.

        Without a `plan`, it keeps all activations and caches nothing.
        """
        manifest = describe_program(**self._contents(plan, drafted.targets_per_sample, drafted.lengths if plan else ()))
        spec = _engine_spec(drafted, Counts.of(manifest))
        if not plan:
            return _UnwrittenProgram(spec, manifest, self.graphs, {}, self)
        return _UnwrittenProgram(spec, manifest, plan.graphs, {}, self, executor_bytes=plan.nbytes - spec.frozen_bytes)

    def _contents(self, plan: MemoryPlan | None, targets_per_sample: float, lengths: Sequence[int]) -> dict[str, Any]:
        return {
            "feeds": self.feeds,
            "buckets": self.buckets,
            "trainable": self.trainable,
            "frozen": self.frozen,
            "encodings": plan.encodings if plan else encodings_of(self.frozen),
            "cache_weights": bool(plan and plan.cache_weights),
            "targets_per_sample": targets_per_sample,
            "lengths": lengths,
        }


@dataclass(frozen=True, slots=True)
class _UnwrittenProgram(Program):
    traced: TracedProgram

    def read_parameters(self) -> Vector:
        return np.concatenate([each.reshape(-1) for each in self.traced.trainable.values()])

    def read_frozen(self) -> dict[str, Frozen]:
        return dict(self.traced.frozen)


class CompiledDraft(NamedTuple):
    """The result of `compile_draft`.

    Attributes:
        program: The program, with the draft's schedule. If the draft has only shapes, so has the program, and its
            weights and graphs are not written.
        check: The result of the comparison with PyTorch.
        slowdown: How many times as long the program takes as the job's own, since an estimate traces fewer shapes.
    """

    program: Program
    check: GradientCheck
    slowdown: float


def trace(
    module: nn.Module,
    loss: tracing.Loss,
    feeds: Sequence[Feed],
    buckets: Sequence[Bucket],
    stack: tracing.Stack | None = None,
) -> TracedProgram:
    """Record the computation graphs of a module's gradient and of its evaluation, for each shape of micro-batch.

    The gradient is traced in the module's current mode, and the evaluation in eval mode.

    Args:
        module: The model with its initial weights. Parameters that do not require grad stay frozen.
        loss: Receives the module and a mapping from each feed's name to an int64 or float32 tensor.
        feeds: The dataset columns that `loss` reads.
        buckets: The shapes of micro-batches, in ascending order of length; see `buckets.choose_buckets`.
        stack: The module's equal layers, of which only a few are then traced.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The module has nothing to train.
    """
    trainable, frozen = tracing.state_arrays(module)
    if not trainable:
        raise UnsupportedModelError("the model has no parameter that requires grad", remedy="unfreeze some layers")
    graphs = {}
    for bucket in with_progress(buckets, len(buckets), "tracing the model", "shapes"):
        batch = _placeholder_batch(feeds, bucket.rows, bucket.length)
        gradient, evaluation = _trace_bucket(module, loss, batch, stack)
        graphs[bucket.length] = Graphs(gradient.graph, evaluation.graph)
        frozen |= gradient.constants | evaluation.constants
    return TracedProgram(feeds, buckets, graphs, trainable, frozen)


def _trace_bucket(
    module: nn.Module, loss: tracing.Loss, batch: tracing.Batch, stack: tracing.Stack | None
) -> tuple[tracing.Traced, tracing.Traced]:
    """Return the gradient and the evaluation. A module that trains in eval mode needs only one recording for both."""
    if not any(layer.training for layer in module.modules()):
        return tracing.trace_gradient_and_scores(module, loss, batch, SCORES, stack)

    def scores(model: nn.Module, inputs: tracing.Batch) -> dict[str, Tensor]:
        return tracing.named_scores(loss(model, inputs), SCORES)

    gradient = tracing.trace_gradient(module, loss, batch)
    with preserve_module(module):
        module.eval()
        return gradient, tracing.trace_forward(module, scores, batch)


def _placeholder_batch(feeds: Sequence[Feed], rows: int, length: int) -> dict[str, Tensor]:
    """Return a batch of zeros. Tracing reads only the shapes and the types of its inputs."""
    types = {"int32": torch.int64, "float32": torch.float32}
    return {feed.name: torch.zeros((rows, *feed.sample_shape(length)), dtype=types[feed.dtype]) for feed in feeds}


def draft_model(
    ipfs: Blocks,
    model: str,
    dataset: Cid,
    options: TrainingOptions,
    note: Note,
    *,
    is_default: bool = False,
    pseudonyms: Pseudonyms | None = None,
    is_estimate: bool = False,
    ceiling_bytes: float = math.inf,
) -> Draft:
    """Build or load a model, infer its task and hyperparameters, and store the preprocessed training data.

    Args:
        ipfs: The node that holds the data and receives the preprocessed samples.
        model: "mlp", "cnn", the folder of a transformers model, or its name on the Hugging Face Hub.
        dataset: The CID of the source dataset.
        options: The sponsor's choices.
        note: Receives messages for the sponsor about progress, decisions and changes to the data.
        is_default: Whether Hydra has chosen the model, so that the job may export the baseline in its place.
        pseudonyms: Knows the names of the dataset's speakers, which decide whom to hold out.
        is_estimate: Whether the draft is for a dry run, which takes the shortcuts of `estimates`. It downloads no
            weights.
        ceiling_bytes: As in `compile_draft`. A model that would not fit is refused before its weights are downloaded.

    Returns:
        The input of `compile_draft`.

    Raises:
        InvalidRequestError: The model, the data and the options do not fit together.
        UnsupportedModelError: A transformers model cannot be loaded.
    """
    data = sharded.open_dataset(ipfs, dataset)
    for name, limit in data.high_cardinality_columns().items():
        note(f"column {name!r} has over {limit:,} categories; built-in networks read the rarest new ones as missing")
    if model in tuple(SmallModel):
        options.reject_changed(f"--model {model}", "target_language", "quick")
        return builtin.draft(ipfs, SmallModel(model), data, options, note, is_estimate=is_estimate)
    from hydra_node.models.huggingface import base_model, finetuning  # importing transformers takes seconds

    keep_existing_objects()
    located = folder, origin = base_model.locate(model, note, allow_untrained=True, with_weights=False)
    draft: Callable[..., Draft] = partial(finetuning.draft, is_default=is_default)
    if (options.task or finetuning.infer_task(data.columns)) is Task.TRANSCRIPTION:
        from hydra_node.models.speech import ctc_job

        draft = ctc_job.draft if ctc_job.is_encoder(folder) else draft
    if base_model.is_published(origin) and not (is_estimate or base_model.has_weights(folder)):
        if not is_default:  # which has been chosen to fit
            shapes = draft(ipfs, located, data, options, _ignore, pseudonyms=pseudonyms, is_estimate=True)
            _fit(shapes, options, _ignore, ceiling_bytes)
        located = base_model.locate(model, _ignore)
    return draft(ipfs, located, data, options, note, pseudonyms=pseudonyms, is_estimate=is_estimate)


def _ignore(_note: str) -> None:
    """Drop a note that the sponsor gets when the step is repeated."""


def compile_draft(
    ipfs: Blocks,
    drafted: Draft,
    options: TrainingOptions,
    folder: Path,
    note: Note,
    *,
    ceiling_bytes: float = math.inf,
) -> CompiledDraft:
    """Trace a draft into a program that fits the trainers' memory, and compare its gradient with PyTorch's.

    Args:
        ipfs: Holds the draft's samples.
        drafted: The model, its loss and its data.
        options: The sponsor's choices.
        folder: An empty folder for the program's files. The program reads its weights from there.
        note: Receives what is done to fit the memory.
        ceiling_bytes: The memory of the smallest machine that a validator may have. It limits `options.memory`.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The program would not train the model as torch does.
        InvalidRequestError: The job does not fit `options.memory`, or its gradient is zero or not finite.
        InvalidSpecError: An option is outside the limits of a spec.
    """
    traced, plan, slowdown = _fit(drafted, options, note, ceiling_bytes)
    for file_name, content in drafted.files.items():
        (folder / file_name).write_bytes(content)
    (folder / RECIPE_FILE).write_bytes(msgspec.json.encode(drafted.recipe))
    if drafted.is_shapes_only:
        program = traced.unwritten(drafted, plan)
    else:
        counts = traced.write(folder, plan, drafted.targets_per_sample, drafted.lengths)
        # Checking the files, and not the trace, also covers how they were written.
        program = load_program(_engine_spec(drafted, counts), folder.iterdir())
    if options.browsers:
        _check_tab(program, note)
    if drafted.is_shapes_only:
        return CompiledDraft(program, GradientCheck(None, 0, 0, 0, False), slowdown)
    train, _ = open_samples(ipfs, program).split(program.spec)
    with explain_unsupported_model(drafted):
        return CompiledDraft(program, _check(drafted, program, train), slowdown)


def _fit(
    drafted: Draft, options: TrainingOptions, note: Note, ceiling_bytes: float
) -> tuple[TracedProgram, MemoryPlan, float]:
    """Trace a draft, and return that with the fastest plan that fits the memory, and `CompiledDraft.slowdown`."""
    options = replace(options, memory=min(options.memory, ceiling_bytes / 1e9))
    share = drafted.schedule["global_batch"] / options.planned_trainers
    if drafted.lengths and not options.browsers:
        # Shapes that only a few trainers can fill would be mostly padding once all seats are taken.
        share = min(share, drafted.schedule["global_batch"] / 2, drafted.defaults.batch / 2)
    shapes = planned = drafted.buckets or _choose_buckets(drafted, options, share)
    if drafted.estimate and (drafted.is_proven or drafted.is_shapes_only) and drafted.lengths:
        shapes = estimates.representative_buckets(planned, drafted.lengths)
    with explain_unsupported_model(drafted):
        traced = trace(drafted.module, drafted.loss, drafted.feeds, shapes, drafted.stack)

    report_stage("planning the memory")
    if not drafted.is_shapes_only:
        traced = traced._replace(graphs={length: as_loaded(length, pair) for length, pair in traced.graphs.items()})
    budget = _budget(drafted, options, shapes, ceiling_bytes)
    plan = traced.fastest_plan(budget, drafted.lengths)
    if plan.bits < 16:
        reason = "" if options.weight_bits else ", the most that fit the trainers' memory"
        note(f"the frozen weights are rounded to {plan.bits} bits{reason} (see --weight-bits)")
    has_frozen_weights = not all(each.requires_grad for each in drafted.module.parameters())
    if slowdowns := plan.slowdowns(has_frozen_weights=has_frozen_weights):
        limit = "see --memory" if budget.machine_bytes < ceiling_bytes else "the most that this network allows"
        note(f"to fit a machine with {options.memory:g} GB ({limit}), trainers {' and '.join(slowdowns)}")
    for length, pair in plan.graphs.items():
        check_operations(gradient_file(length), pair.gradient)
    return traced, plan, estimates.relative_padding(shapes, planned, drafted.lengths)


def _engine_spec(drafted: Draft, counts: Counts) -> EngineSpec:
    return EngineSpec.make(dataset=str(drafted.dataset), **counts._asdict(), **drafted.schedule)


def _check(drafted: Draft, program: Program, train: SampleSource) -> GradientCheck:
    """Compare a program with PyTorch. Of a model with equal layers, only the first few are compared closely."""
    stage = "comparing the model with PyTorch"
    if not drafted.stack:
        report_stage(stage)
        return gradient_check.check_gradient(drafted, program, train)
    with drafted.stack.shortened(_CHECKED_LAYERS):
        shallow = trace(drafted.module, drafted.loss, drafted.feeds, [gradient_check.short_bucket(drafted, program)])
        report_stage(f"{stage}: the first {_CHECKED_LAYERS} layers")
        check = gradient_check.check_first_layers(drafted, shallow.unwritten(drafted), train)
    report_stage(f"{stage}: all {len(drafted.stack.layers)} layers")
    return gradient_check.check_all_layers(drafted, program, train, check)


def _choose_buckets(drafted: Draft, options: TrainingOptions, share: float) -> list[Bucket]:
    row_limit = phones.max_rows(share) if options.browsers else MAX_MICRO_BATCH
    overhead = buckets.overhead_tokens(drafted.module, options.memory * 1e9)
    if not drafted.lengths:
        row_limit = min(row_limit, buckets.max_useful_rows(drafted.feeds, overhead))
        return [buckets.fixed_shape_bucket(drafted.feeds, share, options.micro_batch, row_limit)]
    if options.browsers:
        overhead = max(overhead, phones.OVERHEAD_TOKENS)
    affordable = buckets.max_bucket_count(drafted.module, is_unrolled=bool(drafted.stack))
    lengths = Counter(drafted.lengths)
    chosen = buckets.choose_buckets(
        lengths,
        share,
        overhead=overhead,
        max_buckets=affordable,
        min_saving=buckets.min_bucket_saving(
            drafted.module, lengths, share * drafted.schedule["steps"], is_unrolled=bool(drafted.stack)
        ),
        max_rows=1 if drafted.reads_padding else options.micro_batch or drafted.micro_batch,
        row_limit=row_limit,
    )
    comparable_tokens = affordable_tokens(drafted)
    # The comparison with PyTorch needs a bucket that is small enough for PyTorch's memory, so one is added for it.
    if not drafted.stack and all(bucket.rows * bucket.length > comparable_tokens for bucket in chosen):
        length = int(min(comparable_tokens, chosen[0].length - 1))
        chosen.insert(0, Bucket(length=length, rows=1, cost=length + overhead))
    return chosen


def _budget(drafted: Draft, options: TrainingOptions, shapes: Sequence[Bucket], ceiling_bytes: float) -> Budget:
    samples = drafted.schedule["global_batch"] + max(bucket.rows for bucket in shapes)
    batch_bytes = profiler.batch_bytes(samples, sample_bytes(drafted.feeds, shapes[-1].length))
    card_bytes = 1e9 * (options.card or math.inf)
    return Budget(
        options.memory * 1e9, batch_bytes, ceiling_bytes, drafted.aimed_bytes, card_bytes, options.weight_bits
    )


def _check_tab(program: Program, note: Note) -> None:
    """Tell the sponsor if a job for browsers needs more memory than phones have.

    Raises:
        UnsupportedModelError: The job fits no browser at all.
    """
    needed = profiler.plan_tab(program).nbytes
    if needed > profiler.PHONE_TAB_BYTES:
        note(f"a browser needs about {needed / 1e9:.2f} GB for this job, which excludes phones with little memory")
