"""Turn a sponsor's request into the complete definition of a training job, its *spec*. Read `plan` from top to bottom.

Planning needs no chain, and spends nothing.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.metadata import version
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.program import Graphs, Program
from hydra_node.compute.engine.shares import SampleCosts
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.spec import MAX_SEATS, EngineSpec, TrainingSpec
from hydra_node.datasets import sharded
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.results import Validation
from hydra_node.events import Busy, Listener, Planning
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.crowd import CROWD_SEATS, Crowd, LinkKind, worth
from hydra_node.jobs.planning.drafting import draft_request
from hydra_node.jobs.planning.machines import MachineKind, card_speedup
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.validation import (
    preparing_validation,
    publish_validation,
    with_written_texts,
)
from hydra_node.models.recipe import (
    Variant,
)
from hydra_node.models.speech import recognizers
from hydra_node.models.speed import measure_speed, predict_speed
from hydra_node.networks.computers import Computer, core_speed
from hydra_node.system.allocator import infrequent_garbage_collection, release_freed_memory
from hydra_node.system.sandbox.scratch import temporary_folder

if TYPE_CHECKING:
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
        worst_step_seconds: The time that this core needs for the costliest step that the job allows. It is 0 for a
            local run, which no validator replays.
        input_bytes: The size of the traced model and the dataset.
        working_bytes: The memory that computing a gradient takes, beyond the weights and the optimizer's state.
        graphs: The traced graphs. While a plan holds them, opening the job's program parses nothing again.
        variants: For speech, this job and the other usual ways to train on its data.
        free_model: For speech, the published model that the job has to beat, if it is not the job's base model.
        tab_bytes: For speech, the memory that the job takes in a browser's tab, or infinity if no tab has enough.
        predicted: The names of the columns that the model learns to predict.
        core_speed: The multiply-adds per second of one core of this machine, as a `Computer` reports its own.
        machine: The kind of machine for which the job was planned.
        speedup: How many times as fast as one core of this machine such a machine trains the job.
        is_estimate: Whether the spec's program and dataset are those of a sample, so that the job cannot be opened.
        defers_baseline: Whether this is an estimate that leaves it to the job to fit a baseline.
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
    variants: Sequence[Variant] = ()
    free_model: str = ""
    tab_bytes: float = 0
    predicted: tuple[str, ...] = ()
    core_speed: float = 0.0
    machine: MachineKind = MachineKind()
    speedup: float = 1.0
    is_estimate: bool = False
    defers_baseline: bool = False

    @property
    def passes(self) -> float:
        """How often the job trains on an average sample."""
        return self.spec.steps * self.spec.global_batch / self.train

    @property
    def trainer_speed(self) -> float:
        """The samples per second of one trainer of the kind for which the job was planned."""
        return self.speedup * self.samples_per_s

    def mean_cost(self, machines: int) -> float:
        """Return a sample's mean time relative to its first, since `machines` keep the frozen layers' results."""
        return next((each.mean_cost(self.passes, machines) for each in self.variants if each.is_planned), 1.0)


@infrequent_garbage_collection()
def plan(
    request: JobRequest,
    inputs: JobInputs,
    ipfs: Blocks,
    report: Listener,
    *,
    publishes: bool = True,
    default_links: LinkKind = "lan",
    is_hosted: bool = False,
    ceiling_bytes: float = math.inf,
    is_estimate: bool = False,
    computers: Sequence[Computer] = (),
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
        is_estimate: Whether the plan is only shown. It may then rest on a sample of the rows; see `models.estimates`.
        computers: The computers of a hosted network, for whose graphics cards the job is planned.

    Raises:
        InvalidRequestError: The model, the data and the options do not fit together.
        UnsupportedModelError: The model cannot be loaded, or would not train as it does in PyTorch.
        InsufficientMemoryError: The model does not fit on this machine.
    """

    def note(text: str) -> None:
        report(Planning(text))

    # 1. Load the model, turn the data into its samples, and choose the batch size, steps and learning rate.
    report(Busy("reading the data"))
    machine = MachineKind.choose(request.training, computers, ceiling_bytes)
    options = replace(request.training, memory=machine.memory, card=machine.card)
    draft, written = draft_request(
        replace(request, training=options),
        inputs,
        ipfs,
        report,
        publishes=publishes,
        is_hosted=is_hosted,
        is_estimate=is_estimate,
        ceiling_bytes=ceiling_bytes,
    )
    from hydra_node.models import compiler  # only now, so that a mistake in the data does not wait for torch

    software = ", ".join(f"{package} {version(package)}" for package in ("hydra-node", "torch", "transformers"))
    provenance = {**draft.provenance, "title": request.title, "software": software}

    with temporary_folder() as folder:
        # 2. Trace the model into a program, compare that with PyTorch, and store it. Fit the free baseline.
        report(Busy("preparing the model"))
        with preparing_validation(ipfs, request, draft) as finish_validation:
            program, check, slowdown = compiler.compile_draft(
                ipfs, draft, options, folder, note, ceiling_bytes=ceiling_bytes
            )
            report(Busy("fitting the baseline, a simple model to compare with"))
            prepared = with_written_texts(ipfs, finish_validation(), draft, written, note)
        publish_validation(prepared, folder)  # in a local run too, whose checkpoints must be those of a paid job
        report(Busy("storing the model"))
        program_cid = unixfs.import_tree(folder, lambda *_: None).cid if is_estimate else ipfs.add(folder)
        variants, defaults, estimate, defers = draft.variants, draft.defaults, draft.estimate, draft.defers_baseline
        speech = recognizers.kind_of(draft.recipe)
        is_shapes_only = draft.is_shapes_only
        del draft, finish_validation  # the weights are about to be loaded again, as a trainer would load them
        release_freed_memory()

        # 3. Run the program as a trainer would, for its first gradient and its speed.
        report(Busy("measuring the speed of training"))
        samples = open_samples(ipfs, program)
        deque(samples.scan(program.spec), maxlen=0)  # reading a sample checks it
        train, validation = samples.split(program.spec)
        # On the CPU: its first gradient is the one that all cards must match, and the crowd's speeds are a core's.
        measured = predict_speed(program, train) if is_shapes_only else measure_speed(program, train)
        speed = slowdown * measured.samples_per_s

        # 4. Fit the batch, the passes, the codec and the seats to a crowd of that speed. On a hosted network, one
        # trainer can start any job.
        size = min(len(inputs.trainers) or CROWD_SEATS, MAX_SEATS) if publishes else 1
        own_speed = core_speed() if is_hosted or machine.card else 0.0
        speedup = card_speedup(machine.card_speed, own_speed, program.manifest.granularity / speed)
        crowd = Crowd(request.links or default_links, speedup * speed, size, _smallest_share(program))
        passes = program.spec.steps * program.spec.global_batch / len(train)
        crowd = crowd.with_caches(next((each.frozen_share for each in variants if each.is_planned), 0), passes)
        starts_with_one = is_hosted and not options.min_trainers
        alone = program.spec.replace(min_trainers=1) if starts_with_one else program.spec
        chosen = crowd.plan(alone, defaults, options, request.spec)
        if "shares" not in request.spec and _is_batch_size_irrelevant(chosen, speed):
            chosen = chosen.replace(shares="equal")  # sizing could only give all work to the fastest trainer

        # 5. Open a speech job to browsers if it suits them.
        tab_bytes = _tab_bytes(program, variants) if variants and publishes else 0
        chosen = chosen.replace(browsers=chosen.browsers or 0 < tab_bytes < math.inf)

        # 6. Build the spec from these parts.
        parts = {
            "program": str(program_cid),
            "first_gradient": measured.first_gradient,
            "provenance": provenance,
            "audit_rate": DEFAULT_AUDIT_RATE if request.payment.audit_rate is None else request.payment.audit_rate,
        }
        spec = TrainingSpec.make(**chosen.to_dict() | parts)
        training_samples, held_out = estimate or (len(samples) - len(validation), len(validation))
        sample_bytes = sharded.open_dataset(ipfs, Cid.parse(spec.dataset)).nbytes
        data_bytes = sample_bytes * (training_samples + held_out) // len(samples)
        unwritten_bytes = spec.frozen_bytes + 4 * spec.parameters if is_shapes_only else 0
        return JobPlan(
            spec=spec,
            crowd=crowd,
            worth=worth(program.spec, spec),
            trainers=inputs.trainers,
            is_hosted=is_hosted,
            check=check,
            train=training_samples,
            validation=msgspec.structs.replace(prepared, samples=held_out),
            micro_batch=program.manifest.micro_batch,
            samples_per_s=speed,
            worst_step_seconds=measured.worst_step_seconds(chosen) if publishes else 0,
            input_bytes=data_bytes + unwritten_bytes + sum(file.stat().st_size for file in folder.iterdir()),
            working_bytes=profiler.working_bytes(replace(program, spec=chosen)),
            graphs=program.graphs,
            variants=variants,
            free_model=speech.free_model(is_default=prepared.may_export_baseline) if speech else "",
            tab_bytes=tab_bytes,
            predicted=_predicted_columns(ipfs, spec.provenance.dataset),
            core_speed=own_speed,
            machine=machine,
            speedup=speedup,
            is_estimate=bool(estimate),
            defers_baseline=defers,
        )


def _predicted_columns(ipfs: Blocks, dataset: str) -> tuple[str, ...]:
    columns = sharded.open_dataset(ipfs, Cid.parse(dataset)).used_columns() if dataset else ()
    return tuple(each.name for each in columns if each.role in ("label", "completion"))


def _smallest_share(program: Program) -> float:
    """Return `Crowd.smallest_share` for a program."""
    costs = SampleCosts.of(program)
    return costs.costliest if costs else program.manifest.granularity


def _tab_bytes(program: Program, variants: Sequence[Variant]) -> float:
    """Return the memory that a browser's tab needs for a speech job, or infinity if it is too large for tabs."""
    if any(each.is_planned and not each.fits_tabs for each in variants):
        return math.inf
    try:
        return profiler.plan_tab(program).nbytes
    except UnsupportedModelError:
        return math.inf


def _is_batch_size_irrelevant(spec: EngineSpec, samples_per_s: float) -> bool:
    """Return whether a smaller local batch would hardly shorten a trainer's step."""
    return spec.browsers and spec.global_batch / spec.min_trainers / samples_per_s < BROWSER_STEP_SECONDS
