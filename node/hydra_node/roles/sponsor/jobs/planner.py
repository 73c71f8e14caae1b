"""From a model and data to the spec of a job, in three stages: `draft`, `store` and `finalize`. All of them block."""

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from importlib.metadata import version
from typing import Any, NamedTuple

import msgspec

from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine import profiler, tab_memory
from hydra_node.compute.engine.manifest import MAX_MICRO_BATCH, Bucket, sample_bytes
from hydra_node.compute.engine.model import FlatModel, first_gradient
from hydra_node.compute.engine.program import Counts, Program, load_program
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.fidelity.batch_norm import UntrainedStatisticsError
from hydra_node.compute.inputs import input_bytes, open_program, open_samples
from hydra_node.compute.spec import UNKNOWN_DIGEST, TrainingSpec, make
from hydra_node.datasets import sharded
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import buckets, builtin, packaging, phones
from hydra_node.models.draft import Draft
from hydra_node.models.gradient_check import GradientCheck, affordable_tokens, check_gradient
from hydra_node.models.hyperparameters import apply_overrides
from hydra_node.models.memory_plan import Budget
from hydra_node.models.options import ANOTHER_MODEL, Note, TrainingOptions
from hydra_node.models.recipe import RECIPE_FILE, SmallModel, TransformersRecipe
from hydra_node.protocol.jobs.job import pin_inputs
from hydra_node.roles.sponsor.jobs.links import Links
from hydra_node.system import filesystem

BROWSER_STEP_SECONDS = 2.0  # shorter steps are dominated by the round trip to a phone


class JobPlan(NamedTuple):
    """A job that is ready to open.

    Attributes:
        spec: The complete spec.
        train: Number of training samples.
        validation: Number of validation samples.
        micro_batch: The most samples that a trainer computes at once.
        examples: A few training samples.
        samples_per_s: Throughput of one core of this machine.
        worst_step_seconds: The time that this core needs for the costliest step that the program allows.
        input_bytes: Size of the program and the dataset.
        working_bytes: Memory that computing a gradient takes, beyond the weights and the optimizer's state.
        has_rounded_weights: Whether frozen weights had to be rounded to 8 bits to fit the memory.
        alternative: For comparing times, the job with local steps if `spec` has none, and the reverse.
    """

    spec: TrainingSpec
    train: int
    validation: int
    micro_batch: int
    examples: Samples
    samples_per_s: float
    worst_step_seconds: float
    input_bytes: int
    working_bytes: int
    has_rounded_weights: bool
    alternative: TrainingSpec | None


def draft(ipfs: IpfsClient, model: str, dataset: Cid, options: TrainingOptions, note: Note) -> Draft:
    """Build the model, infer its task and hyperparameters, and store the preprocessed data.

    Args:
        ipfs: The sponsor's node.
        model: "mlp", "cnn", a folder or a hub name.
        dataset: CID of the data.
        options: The sponsor's choices.
        note: Receives progress, decisions and changes to the data.

    Raises:
        InvalidRequestError: The model, the data and the options do not fit together.
        UnsupportedModelError: A transformers model cannot be loaded.
    """
    data = sharded.open_dataset(ipfs, dataset)
    for name, limit in data.crowded_columns().items():
        note(f"column {name!r} has over {limit:,} categories; built-in networks read the rarest new ones as missing")
    if model in tuple(SmallModel):
        return builtin.draft(ipfs, SmallModel(model), data, options, note)
    from hydra_node.models.huggingface import finetuning  # importing transformers takes seconds

    return finetuning.draft(ipfs, model, data, options, note)


def store(
    ipfs: IpfsClient,
    drafted: Draft,
    options: TrainingOptions,
    report: Callable[[GradientCheck], object] = lambda _: None,
    *,
    note: Note = lambda _: None,
    ceiling_bytes: float = math.inf,
) -> TrainingSpec:
    """Trace a draft, check and store its program, and return a synchronous spec that still lacks its first gradient.

    Args:
        ipfs: The sponsor's node.
        drafted: The model, its loss and its data.
        options: The sponsor's choices.
        report: Receives the result of the comparison with plain torch.
        note: Receives what is done to fit the memory.
        ceiling_bytes: The memory of the smallest machine that a validator may have. It limits `options.memory`.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The program would not train the model as torch does. It has not been stored.
        InvalidRequestError: The job does not fit `options.memory`, or its gradient is zero or not finite.
        InvalidSpecError: An option is outside the limits of a spec.
    """
    options = replace(options, memory=min(options.memory, ceiling_bytes / 1e9))
    share = drafted.schedule["global_batch"] / options.min_trainers
    shapes = _choose_buckets(drafted, options, share)
    with _naming_the_architecture(drafted):
        traced = packaging.trace(drafted.module, drafted.loss, drafted.feeds, shapes)
    budget = replace(_budget(drafted, options, shapes, share), ceiling_bytes=ceiling_bytes)
    plan = traced.fastest_plan(budget)
    has_frozen_weights = not all(each.requires_grad for each in drafted.module.parameters())
    if slowdowns := plan.slowdowns(has_frozen_weights=has_frozen_weights):
        limit = "see --memory" if budget.machine_bytes < ceiling_bytes else "the most that this network allows"
        phone = " and a phone's browser" if options.browsers else ""
        note(f"to fit a machine with {options.memory:g} GB ({limit}){phone}, trainers {' and '.join(slowdowns)}")
    with filesystem.scratch_folder("hydra-", filesystem.folder_on_disk()) as folder:
        for file_name, content in drafted.files.items():
            (folder / file_name).write_bytes(content)
        (folder / RECIPE_FILE).write_bytes(msgspec.json.encode(drafted.recipe))
        counts = traced.write(folder, plan, drafted.targets_per_sample)
        spec = _first_spec(drafted, counts)
        program = load_program(spec, folder.iterdir())
        if options.browsers:
            _check_tab(program, note)
        train, _ = open_samples(ipfs, program).split(spec)
        with _naming_the_architecture(drafted):
            check = check_gradient(drafted, program, train)
        report(check)
        return spec.replace(program=str(ipfs.add(folder)))


@contextlib.contextmanager
def _naming_the_architecture(drafted: Draft) -> Iterator[None]:
    """Refuse a transformers model by its type, and without advice to change code that the sponsor did not write."""
    if not isinstance(drafted.recipe, TransformersRecipe):
        yield
        return
    from hydra_node.compute.pretrained import library_errors  # importing transformers takes seconds

    model: Any = drafted.module
    try:
        with library_errors("run it"):
            yield
    except UntrainedStatisticsError:
        raise  # its remedy needs no change to the code
    except UnsupportedModelError as error:
        if isinstance(error.__cause__, OSError | MemoryError):
            raise error.__cause__ from None  # this machine is at fault, and not the model
        raise type(error)(
            f"cannot train this {model.config.model_type} model: {error.what}", remedy=ANOTHER_MODEL
        ) from error


def _choose_buckets(drafted: Draft, options: TrainingOptions, share: float) -> list[Bucket]:
    row_limit = phones.max_rows(share) if options.browsers else MAX_MICRO_BATCH
    if not drafted.lengths:
        return [buckets.fixed_shape_bucket(drafted.feeds, share, options.micro_batch, row_limit)]
    overhead = buckets.overhead_tokens(drafted.module, options.memory * 1e9)
    if options.browsers:
        overhead = max(overhead, phones.OVERHEAD_TOKENS)
    affordable = buckets.affordable_buckets(drafted.module)
    chosen = buckets.choose_buckets(
        drafted.lengths,
        share,
        overhead=overhead,
        max_buckets=affordable,
        min_saving=buckets.worthwhile_saving(drafted.module, drafted.lengths, share * drafted.schedule["steps"]),
        max_rows=options.micro_batch,
        row_limit=row_limit,
    )
    comparable_tokens = affordable_tokens(drafted)
    if all(bucket.rows * bucket.length > comparable_tokens for bucket in chosen):
        length = int(min(comparable_tokens, chosen[0].length - 1))
        chosen.insert(0, Bucket(length=length, rows=1, cost=length + overhead))
    return chosen


def _budget(drafted: Draft, options: TrainingOptions, shapes: Sequence[Bucket], share: float) -> Budget:
    samples = drafted.schedule["global_batch"] + max(bucket.rows for bucket in shapes)
    batch_bytes = profiler.batch_bytes(samples, sample_bytes(drafted.feeds, shapes[-1].length))
    tab_bytes = tab_memory.PHONE_BYTES if options.browsers else math.inf
    frequencies = buckets.frequencies(shapes, drafted.lengths, share) if drafted.lengths else {}
    return Budget(options.memory * 1e9, batch_bytes, frequencies, tab_bytes=tab_bytes)


def _check_tab(program: Program, note: Note) -> None:
    """Tell the sponsor if a job for browsers excludes phones. Raises UnsupportedModelError if no browser fits it."""
    needed = tab_memory.plan_tab(program).nbytes
    if needed > tab_memory.PHONE_BYTES:
        note(f"a browser needs about {needed / 1e9:.2f} GB for this job, which excludes phones with little memory")


def _first_spec(drafted: Draft, counts: Counts) -> TrainingSpec:
    software = ", ".join(f"{package} {version(package)}" for package in ("hydra-node", "torch", "transformers"))
    return make(
        dataset=str(drafted.dataset),
        program=str(drafted.dataset),  # any CID will do until the program is stored
        first_gradient=UNKNOWN_DIGEST,
        provenance={**drafted.provenance, "description": _describe(drafted), "software": software},
        **counts._asdict(),
        **drafted.schedule,
    )


def _describe(drafted: Draft) -> str:
    description: str = drafted.provenance["description"]
    model: str = drafted.provenance.get("model", "")
    if model:
        return f"{model[:160]} ({description})"
    return description


def finalize(
    ipfs: IpfsClient, spec: TrainingSpec, links: Links | None = None, overrides: Mapping[str, Any] | None = None
) -> JobPlan:
    """Run a stored job's program as a trainer would, complete its spec and pin its inputs.

    Args:
        ipfs: The sponsor's node.
        spec: The result of `store`.
        links: The trainers' network, which determines the local steps and the codec. Default: a LAN.
        overrides: Spec fields that replace the planned ones; see `options.OVERRIDABLE`.

    Raises:
        InvalidSamplesError: A sample is outside the range that the program accepts.
        InsufficientMemoryError: The model does not fit on this machine.
    """
    program = open_program(ipfs, spec)
    samples = open_samples(ipfs, program)
    train, validation = samples.split(spec)
    pin_inputs(ipfs, spec)
    deque(samples.scan(spec), maxlen=0)  # reading a sample checks it
    model = profiler.build_model_within_memory(program, vectors=0)
    spec = spec.replace(first_gradient=first_gradient(model, train))

    speed = profiler.measure(model, train)
    overrides = overrides or {}
    if "min_link_speed" in overrides:  # which decides how often trainers can afford to communicate
        spec = apply_overrides(spec, {"min_link_speed": overrides["min_link_speed"]})
    links = links or Links()
    alternative = links.alternative(spec, speed)
    if alternative and "codec" in overrides:
        alternative = apply_overrides(alternative, {"codec": overrides["codec"]})
    spec = apply_overrides(links.adapt(spec, speed), overrides)
    model.program = replace(program, spec=spec)
    if spec.local:
        speed = profiler.measure(model, train)  # now with the inner optimizer
    if "shares" not in overrides and _is_batch_size_irrelevant(model, train, speed):
        # Sizing could only give all work to the fastest trainer.
        spec = spec.replace(shares="equal")
    return JobPlan(
        spec=spec,
        train=len(train),
        validation=len(validation),
        micro_batch=program.manifest.micro_batch,
        examples=train.draw_first(spec, 32),
        samples_per_s=speed,
        worst_step_seconds=profiler.worst_step_seconds(model, train),
        input_bytes=input_bytes(ipfs, spec),
        working_bytes=profiler.working_bytes(model.program),
        has_rounded_weights=Encoding.INT8 in program.manifest.encodings.values(),
        alternative=alternative,
    )


def _is_batch_size_irrelevant(model: FlatModel, train: SampleSource, samples_per_s: float) -> bool:
    """Return whether a smaller local batch would hardly shorten a trainer's step."""
    spec = model.program.spec
    if spec.browsers:
        return spec.global_batch / spec.min_trainers / samples_per_s < BROWSER_STEP_SECONDS
    return spec.local is not None and profiler.is_overhead_bound(model, train)
