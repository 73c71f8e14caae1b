"""The training spec: the JSON document that fully describes a training job, and whose hash is stored on chain."""

import hashlib
import math
from typing import Annotated, Literal, Self

from msgspec import Meta, ValidationError

from hydra_node.allreduce.options import CLIP_SLACK, HOME_LINK_SPEED, CodecName
from hydra_node.allreduce.tensor.codec import CODECS, VectorFormat
from hydra_node.datasets.lineage import DataTerms
from hydra_node.errors import RefusedInputError
from hydra_node.system.schema import Document, Printable

MAX_SPEC_BYTES = 64 * 1024
_MAX_PROVENANCE_BYTES = 56 * 1024
MAX_TITLE_LENGTH = 100
MAX_GLOBAL_BATCH = 1 << 20
MAX_SEATS = 64
"""The most trainers that can work on one job at the same time."""
MILESTONES = 10
"""The most checkpoints that a training run scores after its untrained model, at equal distances."""

_Line = Annotated[Printable, Meta(max_length=256)]
Fraction = Annotated[float, Meta(ge=0.0, lt=1.0)]
Rate = Annotated[float, Meta(ge=0.0, le=10.0)]


class InvalidSpecError(RefusedInputError):
    """A training job's spec is malformed, has a value out of range, or does not match the hash on chain."""


class _OptimizerSpec(Document, frozen=True, kw_only=True, tag_field="name"):
    lr: Annotated[float, Meta(gt=0.0, le=10.0)]
    weight_decay: Rate = 0.0
    # "linear" decays the learning rate to zero over the whole job, and "trapezoid" over its second half.
    schedule: Literal["constant", "linear", "trapezoid"] = "constant"
    warmup: Annotated[int, Meta(ge=0, le=1_000_000)] = 0  # steps of linear learning rate warmup

    @property
    def name(self) -> str:
        """The optimizer's name in a spec: "sgd", "adamw", "muon" or "block-muon"."""
        return str(self.__struct_config__.tag)


class SgdSpec(_OptimizerSpec, frozen=True, kw_only=True, tag="sgd"):
    """The settings of SGD with momentum and L2 weight decay, as a training spec states them."""

    momentum: Fraction = 0.9


class AdamWSpec(_OptimizerSpec, frozen=True, kw_only=True, tag="adamw"):
    """The settings of AdamW (Adam with decoupled weight decay), as a training spec states them."""

    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    eps: Annotated[float, Meta(gt=1e-12, le=1.0)] = 1e-8


class MuonSpec(AdamWSpec, frozen=True, kw_only=True, tag="muon"):
    """The settings of the Muon optimizer, as a training spec states them.

    Muon updates the matrices of LoRA adapters, with Nesterov momentum `beta1`. All other parameters get AdamW's update.
    """


class BlockMuonSpec(MuonSpec, frozen=True, kw_only=True, tag="block-muon"):
    """The settings of Muon for a model that also trains new layers, as a training spec states them.

    It updates every matrix but those of the output layer, in blocks as narrow as a LoRA adapter.
    """


OptimizerSpec = SgdSpec | AdamWSpec | MuonSpec | BlockMuonSpec


class Provenance(Document, frozen=True, kw_only=True):
    """The sponsor's statement of where a job's model and data came from.

    It is shown to people, and does not affect training.

    Attributes:
        title: The sponsor's name for the job; see `job_title`.
        description: A few words on what is trained.
        model: The hub name or the folder name of the base model.
        revision: The revision of the base model.
        model_license: The license of the base model.
        dataset: The CID of the data before preprocessing.
        data_terms: The licenses and consent statements of the data, followed by those of the data on which earlier jobs
            trained the base model.
        software: The versions of the sponsor's libraries.
    """

    title: Annotated[Printable, Meta(max_length=MAX_TITLE_LENGTH)] = ""
    description: _Line = ""
    model: _Line = ""
    revision: _Line = ""
    model_license: _Line = ""
    dataset: _Line = ""
    data_terms: tuple[DataTerms, ...] = ()
    software: _Line = ""

    def _validate(self) -> None:
        # Trainers and validators would refuse too large a spec only after its opening fee is paid.
        if len(self.canonical_bytes()) > _MAX_PROVENANCE_BYTES:
            raise ValueError("the licenses and consent statements of the data are too long; combine fewer campaigns")


class EngineSpec(Document, frozen=True, kw_only=True):
    """The part of a `TrainingSpec` that is needed to run a job's training steps: model size, data and hyperparameters.

    It is a class of its own because a sponsor must run the job once before it can state the rest of the spec, such as
    the digest of the first gradient.

    Attributes:
        arithmetic: The version of the exact arithmetic that defines every result.
        dataset: The CID of the dataset manifest.
        parameters: The number of trainable parameters.
        frozen: The number of elements in the tensors that are not trained.
        frozen_bytes: The size of those tensors, on disk and in memory.
        optimizer: The optimizer and its learning rate schedule.
        global_batch: The samples in each step, summed over all trainers.
        steps: The number of optimizer steps.
        seed: The seed for shuffling, dropout and the validation split.
        min_trainers: The trainers that are required to start. More can join later.
        seats: The most trainers that work on the job at one time. At least `min_trainers`.
        min_link_speed: The slowest supported uplink in bytes per second, shared by the all-reduce and all validators.
            Default time limits follow from it.
        shares: The policy that divides each step's samples among the trainers.
        validation_split: The fraction of the dataset that is used for evaluation and never trained on.
        codec: The quantization of vectors on the wire and on disk. "int8" and "int4" need 1/4 and 1/8 of the bytes.
        max_grad_norm: The limit on the L2 norm of each step's aggregated gradient; 0 disables it. Validators apply it
            too, so it bounds what one false step can do even if all trainers collude.
        clip: How many times the norm of the other trainers' gradients one trainer's gradient may have before it is
            scaled down (see `vectors.clip_factors`); 0 disables it.
        browsers: Whether the job is planned so that browsers can compute it. Gateways take no other jobs.
    """

    version: Literal[1] = 1
    arithmetic: Literal[1] = 1
    dataset: Annotated[str, Meta(min_length=1, max_length=128)]
    parameters: Annotated[int, Meta(ge=1, lt=1 << 48)]
    frozen: Annotated[int, Meta(ge=0, lt=1 << 48)] = 0
    frozen_bytes: Annotated[int, Meta(ge=0, lt=1 << 50)] = 0
    optimizer: OptimizerSpec
    global_batch: Annotated[int, Meta(ge=1, le=MAX_GLOBAL_BATCH)]
    steps: Annotated[int, Meta(ge=1, le=100_000_000)]
    seed: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    min_trainers: Annotated[int, Meta(ge=1, le=MAX_SEATS)] = 2
    seats: Annotated[int, Meta(ge=1, le=MAX_SEATS)] = MAX_SEATS
    min_link_speed: Annotated[int, Meta(ge=10_000, le=10**11)] = HOME_LINK_SPEED
    shares: Literal["equal", "waterfill", "rl"] = "rl"
    validation_split: Fraction = 0.0
    codec: CodecName = "fp32"
    max_grad_norm: Annotated[float, Meta(ge=0.0, le=1e6)] = 0.0
    clip: Annotated[float, Meta(ge=0.0, le=1e6)] = CLIP_SLACK
    browsers: bool = False

    def _validate(self) -> None:
        if self.seats < self.min_trainers:
            raise ValueError(f"seats is {self.seats}, but the job needs {self.min_trainers} trainers to start")

    @classmethod
    def make(cls, **fields: object) -> Self:
        """Build and validate a spec from keyword arguments. Nested sections may be dicts. Raises InvalidSpecError."""
        try:
            return cls.from_dict(fields)
        except ValidationError as error:
            raise _to_spec_error(error) from None


class TrainingSpec(EngineSpec, frozen=True, kw_only=True):
    """The complete description of a training job, whose hash is stored on chain. `EngineSpec` has the other attributes.

    Attributes:
        program: The CID of the folder with the job's graphs and initial weights.
        first_gradient: The sponsor's digest of the gradient of the first micro-batch. A machine that computes another
            digest declines the job.
        provenance: The origin of the weights and the data.
        audit_rate: The share of the steps that the job's validators recompute in full. At 1, every validator recomputes
            every step before it certifies that step. At 0, not even single trainers' gradients are recomputed.
    """

    program: Annotated[str, Meta(min_length=1, max_length=128)]
    first_gradient: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    provenance: Provenance = Provenance()
    audit_rate: Annotated[float, Meta(ge=0.0, le=1.0)]

    def digest(self) -> bytes:
        """Return the SHA-256 hash of the spec's canonical JSON, which the job's contract stores as `specHash`."""
        return hashlib.sha256(self.canonical_bytes()).digest()


def parse(document: bytes) -> TrainingSpec:
    """Parse untrusted JSON as a training spec. Raises InvalidSpecError, whose message names the first invalid field."""
    if len(document) > MAX_SPEC_BYTES:
        raise InvalidSpecError(f"the training spec has {len(document)} bytes", expected=f"at most {MAX_SPEC_BYTES}")
    try:
        return TrainingSpec.from_json(document)
    except ValidationError as error:
        raise _to_spec_error(error) from None


def parse_published(document: bytes, spec_hash: bytes) -> TrainingSpec:
    """Parse the training spec of a job that is on chain, and check it against the `spec_hash` that the contract stores.

    Raises:
        InvalidSpecError: The document is invalid, is not in canonical form, or has another hash.
    """
    spec = parse(document)
    if hashlib.sha256(document).digest() != spec_hash or spec.canonical_bytes() != document:
        raise InvalidSpecError(
            "the training spec does not match the on-chain hash",
            expected=f"canonical JSON with sha-256 {spec_hash.hex()}",
            remedy="ask the sponsor for the published document",
        )
    return spec


def vector_format(spec: EngineSpec) -> VectorFormat:
    """Return the length and the quantization of the gradient vectors that a job's trainers exchange."""
    return VectorFormat(spec.parameters, CODECS[spec.codec])


def milestone_spacing(spec: EngineSpec) -> int:
    """Return the steps between a job's *milestones*: the checkpoints that compete for being its exported model.

    They follow from the spec alone, so that every machine of the job's sponsor chooses among the same ones.
    """
    return math.ceil(spec.steps / MILESTONES)


def total_parameter_count(spec: EngineSpec) -> int:
    """Return the number of trainable and frozen parameters of the spec's model."""
    return spec.parameters + spec.frozen


def job_title(spec: TrainingSpec) -> str:
    """Return the name under which commands and pages show a job: the sponsor's title, or else what it trains."""
    return spec.provenance.title or spec.provenance.description or "custom model"


def describe_model(spec: TrainingSpec) -> str:
    """Return one line on what a job trains: the sponsor's description, followed by the number of parameters."""
    description = spec.provenance.description or "custom model"
    if spec.frozen:
        return f"{description}, {spec.parameters:,} of {total_parameter_count(spec):,} parameters trained"
    return f"{description}, {spec.parameters:,} parameters"


def _to_spec_error(error: ValidationError) -> InvalidSpecError:
    return InvalidSpecError(f"invalid training spec: {error}", remedy="correct it and try again")
