"""Turn a sponsor's request into the complete definition of a training job, its *spec*. Read `plan` from top to bottom.

Planning needs no chain, and spends nothing.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, cast

import msgspec

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import first_gradient
from hydra_node.compute.engine.program import Graphs, Program
from hydra_node.compute.engine.shares import SampleCosts
from hydra_node.compute.inputs import input_bytes, open_samples
from hydra_node.compute.spec import MAX_SEATS, EngineSpec, TrainingSpec
from hydra_node.datasets import audio, combining, importing, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms, is_pseudonym
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.values import name_of
from hydra_node.errors import InvalidOptionError, UnsupportedModelError
from hydra_node.evaluation.results import Validation
from hydra_node.events import Busy, Listener, Notice, Planning
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.exported.baseline_model import BASELINE_FILE
from hydra_node.models.exported.small_model import DESCRIPTION_FILE
from hydra_node.models.recipe import (
    AUTO_MODEL,
    CHAT_MODEL,
    MODEL_KEYWORDS,
    PHOTO_MODEL,
    SPEECH_MODEL,
    TEXT_MODEL,
    ModelSize,
    SmallModel,
)
from hydra_node.roles.sponsor.jobs.crowd import CROWD_SEATS, Crowd, LinkKind, worth
from hydra_node.roles.sponsor.jobs.holdout_check import check_holdout
from hydra_node.roles.sponsor.jobs.inputs import JobInputs
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.roles.sponsor.jobs.validation import preparing_validation, publish_validation
from hydra_node.system import filesystem
from hydra_node.system.allocator import infrequent_garbage_collection, release_freed_memory

if TYPE_CHECKING:
    from hydra_node.models.draft import Draft
    from hydra_node.models.gradient_check import GradientCheck

DEFAULT_AUDIT_RATE = 0.05
BROWSER_STEP_SECONDS = 2.0  # shorter steps are dominated by the round trip to a phone


class JobPlan(NamedTuple):
    """A training job that is ready to be priced and opened, or to be run on this machine, with what it will take.

    Attributes:
        spec: The document that defines the job completely.
        crowd: The trainers and the network for which the job was planned.
        worth: What each of the job's samples teaches, relative to a sample of the job that one machine would run.
        trainers: The addresses of the only trainers that may join. Empty if the sponsor names none.
        is_hosted: Whether the job was planned for a network that admits only the members of a host.
        check: The result of comparing the traced model's gradient with PyTorch's.
        train: The number of training samples.
        validation: The held-out rows, and the baseline with which the trained model will be compared on them.
        micro_batch: The most samples that a trainer computes at once.
        samples_per_s: The throughput of one core of this machine.
        worst_step_seconds: The time that this core needs for the costliest step that the job allows.
        input_bytes: The size of the traced model and the dataset.
        working_bytes: The memory that computing a gradient takes, beyond the weights and the optimizer's state.
        graphs: The traced graphs. While a plan holds them, opening the job's program parses nothing again.
        other_sizes: For speech, what the job would take with each usual size of the model.
        tab_bytes: For speech, the memory that the job takes in a browser's tab, or infinity if no tab has enough.
        predicted: The names of the columns that the model learns to predict.
    """

    spec: TrainingSpec
    crowd: Crowd
    worth: float
    trainers: list[str]
    is_hosted: bool
    check: GradientCheck
    train: int
    validation: Validation
    micro_batch: int
    samples_per_s: float
    worst_step_seconds: float
    input_bytes: int
    working_bytes: int
    graphs: Mapping[int, Graphs]
    other_sizes: Sequence[ModelSize] = ()
    tab_bytes: float = 0
    predicted: tuple[str, ...] = ()


@infrequent_garbage_collection()
def plan(
    request: JobRequest,
    inputs: JobInputs,
    ipfs: IpfsClient,
    report: Listener,
    *,
    publishes: bool = True,
    default_links: LinkKind = "lan",
    is_hosted: bool = False,
    ceiling_bytes: float = math.inf,
) -> JobPlan:
    """Turn a request into a program, samples and a spec, and measure what training takes. Blocking.

    Args:
        request: The model, the data and the sponsor's options.
        inputs: What the request's names stand for.
        ipfs: Receives the program and the samples.
        report: Receives progress, decisions and changes to the data.
        publishes: Whether the data will leave this machine. Only then is personal data in it an error, and the job
            planned for a crowd.
        default_links: The trainers' network, unless the request states it.
        is_hosted: Whether the network admits only the members of a host.
        ceiling_bytes: The most memory that the network allows a job to need.

    Raises:
        InvalidRequestError: The model, the data and the options do not fit together.
        UnsupportedModelError: The model cannot be loaded, or would not train as it does in PyTorch.
        InsufficientMemoryError: The model does not fit on this machine.
    """

    def note(text: str) -> None:
        report(Planning(text))

    # 1. Load the model, turn the data into its samples, and choose the batch size, steps and learning rate.
    report(Busy("reading the data"))
    options = request.training
    draft = _draft(request, inputs, ipfs, report, publishes=publishes, is_hosted=is_hosted)
    from hydra_node.models import compiler  # only now, so that a mistake in the data does not wait for torch

    software = ", ".join(f"{package} {version(package)}" for package in ("hydra-node", "torch", "transformers"))
    provenance = {**draft.provenance, "title": request.title, "software": software}

    with filesystem.scratch_folder("hydra-", filesystem.folder_on_disk()) as folder:
        # 2. Trace the model into a program, compare that with PyTorch, and store it. Fit the free baseline.
        report(Busy("preparing the model"))
        with preparing_validation(ipfs, request, draft) as finish_validation:
            program, check = compiler.compile_draft(ipfs, draft, options, folder, note, ceiling_bytes=ceiling_bytes)
            report(Busy("fitting the baseline, a simple model to compare with"))
            prepared = finish_validation()
        publish_validation(prepared, folder)  # in a local run too, whose checkpoints must be those of a paid job
        program_cid = ipfs.add(folder)
        other_sizes, defaults = draft.other_sizes, draft.defaults
        del draft, finish_validation  # the weights are about to be loaded again, as a trainer would load them
        release_freed_memory()

        # 3. Run the program as a trainer would, for its first gradient and its speed.
        report(Busy("measuring the speed of training"))
        samples = open_samples(ipfs, program)
        deque(samples.scan(program.spec), maxlen=0)  # reading a sample checks it
        train, validation = samples.split(program.spec)
        model = profiler.build_model_within_memory(program, vectors=0)
        gradient_digest = first_gradient(model, train)
        report(Busy("timing the model on this computer"))
        speed = profiler.measure_throughput(model, train)

        # 4. Fit the batch, the passes, the codec and the seats to a crowd of that speed.
        size = min(len(inputs.trainers) or CROWD_SEATS, MAX_SEATS) if publishes else 1
        crowd = Crowd(request.links or default_links, speed, size, _smallest_share(program))
        chosen = crowd.plan(program.spec, defaults, options, request.spec)
        model.program = replace(program, spec=chosen)
        if "shares" not in request.spec and _is_batch_size_irrelevant(chosen, speed):
            chosen = chosen.replace(shares="equal")  # sizing could only give all work to the fastest trainer

        # 5. Open a speech job, which alone has `other_sizes`, to browsers. A host's page can then start it by itself.
        tab_bytes = _tab_bytes(program) if other_sizes and publishes else 0
        chosen = _opened_to_tabs(chosen, tab_bytes, may_start_alone=is_hosted and not options.min_trainers)

        # 6. Build the spec from these parts.
        parts = {
            "program": str(program_cid),
            "first_gradient": gradient_digest,
            "provenance": provenance,
            "audit_rate": DEFAULT_AUDIT_RATE if request.payment.audit_rate is None else request.payment.audit_rate,
        }
        spec = TrainingSpec.make(**chosen.to_dict() | parts)
        return JobPlan(
            spec=spec,
            crowd=crowd,
            worth=worth(program.spec, spec),
            trainers=inputs.trainers,
            is_hosted=is_hosted,
            check=check,
            train=len(samples) - len(validation),
            validation=msgspec.structs.replace(prepared, samples=len(validation)),
            micro_batch=program.manifest.micro_batch,
            samples_per_s=speed,
            worst_step_seconds=profiler.worst_step_seconds(model, train),
            input_bytes=input_bytes(ipfs, spec),
            working_bytes=profiler.working_bytes(model.program),
            graphs=program.graphs,
            other_sizes=other_sizes,
            tab_bytes=tab_bytes,
            predicted=_predicted_columns(ipfs, spec.provenance.dataset),
        )


def _predicted_columns(ipfs: IpfsClient, dataset: str) -> tuple[str, ...]:
    columns = sharded.open_dataset(ipfs, Cid.parse(dataset)).used_columns() if dataset else ()
    return tuple(each.name for each in columns if each.role in ("label", "completion"))


def _draft(
    request: JobRequest, inputs: JobInputs, ipfs: IpfsClient, report: Listener, *, publishes: bool, is_hosted: bool
) -> Draft:
    """Read a request's data, check any test set against that, and load the model. `plan` describes the arguments."""

    def note(text: str) -> None:
        report(Planning(text))

    options = request.training
    if not isinstance(request.model, str | Path):
        from hydra_node.models import custom

        assert request.loss is not None
        return custom.draft(
            ipfs,
            request.model,
            request.loss,
            cast("custom.Data", request.data),
            options,
            padding=request.padding,
            license_name=request.license_name,
        )
    reading = options.for_reading(replace(request.columns, keep_unused=False, keep_speakers=True))
    if not publishes and reading.personal_data == "stop":
        reading = replace(reading, personal_data="keep")
    names = inputs.pseudonyms or Pseudonyms()
    dataset = gather(
        ipfs,
        inputs.sources,
        reading,
        license_name=request.license_name,
        report=note,
        model=request.model,
        pseudonyms=names,
    )
    model_name = choose_model(ipfs, dataset, str(request.model), note)
    if inputs.holdout:
        check_holdout(ipfs, inputs.holdout, dataset, inputs.sources.values(), report)
    report(Busy("preparing the model and its samples"))
    from hydra_node.models import compiler  # imports torch

    is_default = request.model == AUTO_MODEL
    draft = compiler.draft_model(ipfs, model_name, dataset, options, note, is_default=is_default, pseudonyms=names)
    if publishes:
        warn_of_recordings(ipfs, dataset, report, is_hosted=is_hosted)
    return draft


def _smallest_share(program: Program) -> float:
    """Return `Crowd.smallest_share` for a program."""
    costs = SampleCosts.of(program)
    return costs.costliest if costs else program.manifest.granularity


def _tab_bytes(program: Program) -> float:
    """Return the memory that a browser's tab needs for a program, or infinity if no browser has that much."""
    try:
        return profiler.plan_tab(program).nbytes
    except UnsupportedModelError:
        return math.inf


def _opened_to_tabs(spec: EngineSpec, tab_bytes: float, *, may_start_alone: bool) -> EngineSpec:
    """Return a spec that admits browsers if the job fits in a tab, with the same batch and the same program."""
    if not 0 < tab_bytes < math.inf:
        return spec
    return spec.replace(browsers=True, min_trainers=1 if may_start_alone else spec.min_trainers)


def _is_batch_size_irrelevant(spec: EngineSpec, samples_per_s: float) -> bool:
    """Return whether a smaller local batch would hardly shorten a trainer's step."""
    return spec.browsers and spec.global_batch / spec.min_trainers / samples_per_s < BROWSER_STEP_SECONDS


def gather(
    ipfs: IpfsClient,
    sources: Mapping[str, str],
    options: ReadOptions,
    *,
    license_name: str,
    report: Report,
    model: str | Path | None = None,
    pseudonyms: Pseudonyms | None = None,
) -> Cid:
    """Combine all of a job's data sources into one dataset in `ipfs`, and return its CID. Blocking.

    Files and folders are imported first, with columns that match those of the other sources.

    Args:
        ipfs: Receives the datasets.
        sources: The path or CID of each source, by the name that the user gave.
        options: How to read files.
        license_name: The license of the files.
        report: Receives what was read, matched and left out.
        model: The job's model. If it is an exported folder that cannot be trained further, it is refused before any
            data is read.
        pseudonyms: Replaces the names of the speakers of recordings.

    Raises:
        InvalidDataError: A source cannot be read, or the sources do not fit together.
    """
    if model:
        _reject_final_export(model)
    # Datasets come first, because their columns are settled, whereas a file can be read to fit them.
    cids = {name: importing.dataset_cid(source) for name, source in sources.items()}
    parts = {name: sharded.open_dataset(ipfs, cid) for name, cid in cids.items() if cid}
    for name in [each for each in sources if each not in parts]:
        like = next((first.used_columns() for first in parts.values()), ())
        _check_drop(options, like)
        cid = importing.create(
            ipfs, sources[name], options, license_name=license_name, report=report, like=like, pseudonyms=pseudonyms
        )
        parts[name] = sharded.open_dataset(ipfs, cid)
    if len(parts) == 1:
        [only] = parts.values()
        return only.cid
    unread = (column.name for part in parts.values() for column in with_role(part.columns, "unused"))
    has_recordings = any(column.kind == "audio" for part in parts.values() for column in part.columns)
    keep = audio.speaker_columns(unread if has_recordings else ())
    return combining.combine(ipfs, parts, report, keep=keep, pseudonyms=pseudonyms)


def choose_model(ipfs: IpfsClient, dataset: Cid, requested: str, report: Report) -> str:
    """Return the name of the model to train: the `requested` one or, for "auto", the default for the dataset."""
    if requested != AUTO_MODEL:
        return requested
    model = default_model(sharded.open_dataset(ipfs, dataset).used_columns())
    language = ", which knows mainly English" if model in (TEXT_MODEL, CHAT_MODEL) else ""
    report(f"the default model for this data is {model}{language}; --model chooses another")
    return model


def default_model(columns: Sequence[Column]) -> str:
    """Return a model that reads these columns, and is small enough to train on a CPU."""
    kinds = {column.kind for column in columns}
    if "audio" in kinds:
        return SPEECH_MODEL
    if "image" in kinds:
        return PHOTO_MODEL
    if kinds.isdisjoint({"text", "messages", "tokens"}):
        return SmallModel.MLP.value
    return TEXT_MODEL if with_role(columns, "label") else CHAT_MODEL


def warn_of_recordings(ipfs: IpfsClient, dataset: Cid, report: Listener, *, is_hosted: bool) -> None:
    """If a dataset has recordings, warn the sponsor that a paid job discloses them, and any names stored with them.

    Those are names that people have typed on their phones, or that an earlier release has stored.
    """
    data = sharded.open_dataset(ipfs, dataset)
    seen = "known to its trainers" if is_hosted else "public"
    if any(column.kind == "audio" for column in data.declared_columns):
        report(Notice(f"warning: this job makes its recordings {seen}: {audio.VOICE_WARNING}"))
        for column in (each for each in data.columns if audio.speaker_columns([each.name])):
            if not all(map(is_pseudonym, filter(None, (name_of(column, row[column.name]) for row in data)))):
                remedy = "for pseudonyms, train on a copy that `dataset create` makes"
                report(Notice(f"warning: the names in column {column.name!r} become {seen} too; {remedy}"))


def _reject_final_export(model: str | Path) -> None:
    """Raise InvalidOptionError if `--model` names the export of a scikit-learn baseline, an `mlp` or a `cnn`."""
    folder = Path(model).expanduser()
    is_small_model = (folder / BASELINE_FILE).is_file() or (folder / DESCRIPTION_FILE).is_file()
    is_transformer = (folder / "config.json").is_file()
    if is_small_model and not is_transformer and str(model) not in MODEL_KEYWORDS:
        raise InvalidOptionError(
            f"{model} holds a small model, which is quickly fitted anew and cannot be trained further",
            remedy="omit --model, and pass the old data together with the new",
        )


def _check_drop(options: ReadOptions, like: tuple[Column, ...]) -> None:
    """Raise InvalidOptionError if `--drop` names a column that an earlier source has settled."""
    for column in like:
        if column.name in options.drop:
            raise InvalidOptionError(
                f"--drop cannot remove {column.name!r} from a campaign's data or a dataset",
                remedy="first make a copy without it: hydra-node dataset create SOURCE --drop COLUMN",
            )
