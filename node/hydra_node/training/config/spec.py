"""The training spec: a validated job description with a canonical encoding and hash."""

import hashlib
import json
import math
from collections.abc import Callable
from typing import Annotated, Literal, Self

from pydantic import Field, FiniteFloat, ValidationError, model_validator

from hydra_node.collective.options import CodecName
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import VectorFormat
from hydra_node.errors import HydraError, first_validation_error
from hydra_node.training.config.model_config import Fraction, FrozenConfig, ModelSpec, PretrainedSpec, Size

MAX_SPEC_BYTES = 64 * 1024
MAX_EPOCHS = 100_000
MAX_GLOBAL_BATCH = 1 << 20
MAX_TOLERANCE = 0.5  # skipping half of a batch causes a relative error of about 1
MIN_LOCAL_EPS = 1e-5  # below it, AdamW turns the rounding errors of vanishing gradients into full-size updates
MAX_ROUND_STEPS = 1000  # a round of large records is posted in several segments

_Line = Annotated[str, Field(max_length=256, pattern=r"^\P{C}*$")]
Rate = Annotated[float, Field(ge=0.0, le=10.0, allow_inf_nan=False)]


class InvalidSpecError(HydraError):
    """A training spec failed validation."""


class _OptimizerSpec(FrozenConfig):
    lr: Annotated[float, Field(gt=0.0, le=10.0, allow_inf_nan=False)]
    weight_decay: Rate = 0.0
    schedule: Literal["constant", "linear"] = "constant"  # "linear" decays the learning rate to zero over the job
    warmup: int = Field(default=0, ge=0, le=1_000_000)  # steps of linear learning rate warmup


class SgdSpec(_OptimizerSpec):
    """SGD with momentum and L2 weight decay."""

    name: Literal["sgd"]
    momentum: Fraction = 0.9


class _AdamWSpec(_OptimizerSpec):
    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    eps: Annotated[float, Field(gt=1e-12, le=1.0, allow_inf_nan=False)] = 1e-8


class AdamWSpec(_AdamWSpec):
    """Adam with decoupled weight decay."""

    name: Literal["adamw"]


class MuonSpec(_AdamWSpec):
    """Muon with `momentum` for hidden layer weights and AdamW for all other parameters. Requires DiLoCo."""

    name: Literal["muon"]
    momentum: Fraction = 0.95


class LocalSteps(FrozenConfig):
    """DiLoCo settings: `steps` inner steps per outer step, and the outer optimizer's `lr` and `momentum`."""

    steps: int = Field(default=50, ge=2, le=100_000)
    lr: Annotated[float, Field(gt=0.0, le=10.0, allow_inf_nan=False)] = 0.7
    momentum: Fraction = 0.9


class Tolerance(FrozenConfig):
    """Audit thresholds on a gradient's relative L2 error, in addition to what rounding explains for its batch.

    Attributes:
        accept: Contributions up to this error are paid.
        reject: Contributions above this error are slashed. Those in between are inconclusive.
    """

    accept: float = Field(gt=0.0, allow_inf_nan=False)
    reject: float = Field(le=MAX_TOLERANCE, allow_inf_nan=False)

    @model_validator(mode="after")
    def _check_gap(self) -> Self:
        if self.reject < 4 * self.accept:
            raise ValueError("reject must be at least 4 times accept")
        return self


# The default, and also the minimum, so that a sponsor cannot have honest trainers slashed.
MIN_TOLERANCE = Tolerance(accept=1e-4, reject=1e-3)
MIN_LOCAL_TOLERANCE = Tolerance(accept=2e-3, reject=1e-2)  # local steps accumulate and amplify rounding errors


class Provenance(FrozenConfig):
    """The sponsor's statement of where a job's inputs came from, for the model card. It does not affect training.

    `dataset` is the CID of the data before preprocessing, `model` a hub or folder name, and `job` the earlier job whose
    result this one starts from, if any. `software` lists the sponsor's library versions.
    """

    model: _Line = ""
    revision: _Line = ""
    model_license: _Line = ""
    dataset: _Line = ""
    job: int = Field(default=0, ge=0)
    software: _Line = ""


class TrainingSpec(FrozenConfig):
    """Immutable description of a training job.

    Attributes:
        dataset: CID of the dataset manifest.
        shape: Shape of one sample; for a pretrained text model, the length of the longest.
        classes: Number of classes, or the vocabulary size of a language model.
        scale: Factor applied to the features before the forward pass.
        model: Model family and dimensions.
        weights: CID of a folder with the initial weights, or "" to initialize them from the seed.
        provenance: Origin of the weights and the data.
        optimizer: Optimizer and learning rate schedule; with DiLoCo, the inner optimizer.
        global_batch: Samples per step (per outer step with DiLoCo), summed over all trainers.
        steps: Number of steps (outer steps with DiLoCo).
        seed: Seed for initialization, shuffling, dropout and the validation split.
        local: DiLoCo settings, or None to all-reduce every gradient.
        round_steps: Steps per settlement round. Each trainer posts one journal segment per round.
        min_trainers: Trainers required to start; more can join later.
        audit_rate: Fraction of contributions that auditors recompute.
        min_link_speed: Slowest supported uplink in bytes per second, shared by the all-reduce and all validators.
            Deadlines for evidence follow from it.
        shares: Policy that sizes the local batches.
        gradient_sketch: Random projections of the sponsor's first gradient. Trainers and auditors whose
            libraries build a different model cannot reproduce them, and decline the job.
        tolerance: Audit thresholds; defaults to `min_tolerance`.
        validation_split: Fraction of the dataset that is used for evaluation and never trained on.
        codec: Quantization of vectors on the wire and in evidence; "int8" and "int4" need 1/4 and 1/8 of the bytes.
        max_grad_norm: Limit on the L2 norm of each step's aggregated gradient; 0 disables it. Auditors apply it too, so
            it bounds what one false step can do even if all trainers collude. With DiLoCo it limits each inner
            gradient, and the pseudo-gradient is limited to what the inner steps can add up to.
        min_capacity: Fraction of its initial effective parameters that the model must keep. Auditors roll back a
            segment that falls below it, and end the job the second time; 0 disables the check.
        clip: Maximum contribution norm as a multiple of the median, adjusted for local batch size; 0 disables clipping.
        browser_wait: Seconds that a gateway may wait for its browsers in each step; 0 admits no browsers.
    """

    version: Literal[1] = 1
    dataset: str = Field(min_length=1, max_length=128)
    shape: tuple[Size, ...] = Field(min_length=1, max_length=3)
    classes: int = Field(ge=2, le=1 << 24)
    scale: Annotated[float, Field(gt=0.0, le=1e6, allow_inf_nan=False)] = 1.0
    model: ModelSpec
    weights: str = Field(default="", max_length=128)
    provenance: Provenance = Provenance()
    optimizer: SgdSpec | AdamWSpec | MuonSpec = Field(discriminator="name")
    global_batch: int = Field(ge=1, le=MAX_GLOBAL_BATCH)
    steps: int = Field(ge=1, le=100_000_000)
    seed: int = Field(ge=0, lt=2**63)
    local: LocalSteps | None = None
    round_steps: int = Field(ge=1, le=MAX_ROUND_STEPS)
    min_trainers: int = Field(default=2, ge=1, le=64)
    audit_rate: float = Field(ge=0.0, le=1.0, allow_inf_nan=False)
    min_link_speed: int = Field(default=625_000, ge=10_000, le=10**11)
    shares: Literal["equal", "throughput", "waterfill", "rl"] = "rl"
    tolerance: Tolerance = MIN_TOLERANCE
    gradient_sketch: tuple[FiniteFloat, ...] = Field(default=(), max_length=64)
    validation_split: Fraction = 0.0
    codec: CodecName = "fp32"
    max_grad_norm: Annotated[float, Field(ge=0.0, le=1e6, allow_inf_nan=False)] = 0.0
    min_capacity: float = Field(default=0.35, ge=0.0, le=0.5, allow_inf_nan=False)
    clip: Annotated[float, Field(ge=0.0, le=1e6, allow_inf_nan=False)] = 4.0
    browser_wait: float = Field(default=0.0, ge=0.0, le=300.0, allow_inf_nan=False)

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        self.model.check_shape(self.shape)
        audited_local_steps = self.local is not None and self.audit_rate > 0
        if audited_local_steps and not isinstance(self.optimizer, SgdSpec) and self.optimizer.eps < MIN_LOCAL_EPS:
            raise ValueError(f"audited local steps need an optimizer.eps of at least {MIN_LOCAL_EPS:g}")
        if self.browser_wait and self.local is not None:
            raise ValueError("browsers compute single fp32 gradients: remove local steps or browser_wait")
        if self.local is None and isinstance(self.optimizer, MuonSpec):
            raise ValueError("muon is not bitwise reproducible across processors: use it with local steps")
        return self

    @model_validator(mode="before")
    @classmethod
    def _default_tolerance(cls, fields: object) -> object:
        if isinstance(fields, dict) and fields.get("local"):
            return {"tolerance": MIN_LOCAL_TOLERANCE, **fields}
        return fields

    @model_validator(mode="after")
    def _check_tolerance(self) -> Self:
        floor = self.min_tolerance
        if self.tolerance.accept < floor.accept or self.tolerance.reject < floor.reject:
            raise ValueError(f"the tolerance of this job must be at least {floor}")
        return self

    @property
    def min_tolerance(self) -> Tolerance:
        """The lowest audit thresholds that honest trainers can be held to."""
        return MIN_LOCAL_TOLERANCE if self.local else MIN_TOLERANCE

    @property
    def inner_steps(self) -> int:
        """The optimizer steps that a trainer takes for one contribution."""
        return self.local.steps if self.local else 1

    def canonical_bytes(self) -> bytes:
        """Return the canonical encoding: JSON with sorted keys and no whitespace."""
        return json.dumps(self.model_dump(mode="json"), sort_keys=True, separators=(",", ":"), allow_nan=False).encode()

    def digest(self) -> bytes:
        """Return the SHA-256 of the canonical encoding, stored on chain as `specHash`."""
        return hashlib.sha256(self.canonical_bytes()).digest()


def parse(document: bytes) -> TrainingSpec:
    """Parse and validate a spec.

    Args:
        document: JSON of at most 64 KiB.

    Returns:
        The validated spec.

    Raises:
        InvalidSpecError: The document is invalid. The one-line message names the first invalid field.
    """
    if len(document) > MAX_SPEC_BYTES:
        raise InvalidSpecError(f"the training spec has {len(document)} bytes", expected=f"at most {MAX_SPEC_BYTES}")
    try:
        return TrainingSpec.model_validate_json(document)
    except ValidationError as error:
        raise _to_spec_error(error) from None


def parse_draft(document: bytes, count: Callable[[str], int]) -> TrainingSpec:
    """Parse a draft spec, converting `epochs` to `steps`.

    Args:
        document: JSON that may specify `epochs` instead of `steps`.
        count: Maps a dataset's CID to its number of samples.

    Returns:
        A spec whose `steps` cover that many epochs of the training split, rounded up.

    Raises:
        InvalidSpecError: The document is invalid.
    """
    try:
        draft = json.loads(document)
    except ValueError:
        return parse(document)
    if not isinstance(draft, dict) or "epochs" not in draft or "steps" in draft:
        return parse(document)
    epochs = draft.pop("epochs")
    spec = parse(json.dumps(draft | {"steps": 1}).encode())
    if not isinstance(epochs, int | float) or not 0 < epochs <= MAX_EPOCHS:
        raise InvalidSpecError(f"invalid training spec: epochs: {epochs!r}", expected=f"0 < epochs <= {MAX_EPOCHS:,}")
    size = count(spec.dataset)
    trained = size - int(size * spec.validation_split)
    return spec.model_copy(update={"steps": max(1, math.ceil(epochs * trained / spec.global_batch))})


def make(**fields: object) -> TrainingSpec:
    """Build a spec from keyword arguments.

    Args:
        **fields: Attributes of `TrainingSpec`. Nested sections may be dicts.

    Returns:
        The validated spec.

    Raises:
        InvalidSpecError: A field is missing, unknown or invalid.
    """
    try:
        return TrainingSpec.model_validate(fields)
    except ValidationError as error:
        raise _to_spec_error(error) from None


def parse_published(document: bytes, spec_hash: bytes) -> TrainingSpec:
    """Parse a published spec and verify it against its on-chain hash.

    Args:
        document: Canonical JSON.
        spec_hash: The job's 32-byte `specHash`.

    Returns:
        The verified spec.

    Raises:
        InvalidSpecError: The document is invalid, is not canonical or has a different hash.
    """
    spec = parse(document)
    if hashlib.sha256(document).digest() != spec_hash or spec.canonical_bytes() != document:
        raise InvalidSpecError(
            "the training spec does not match the on-chain hash",
            expected=f"canonical JSON with sha-256 {spec_hash.hex()}",
            remedy="ask the sponsor for the published document",
        )
    return spec


def parameter_count(spec: TrainingSpec) -> int:
    """Return the number of trainable parameters of the spec's model."""
    return spec.model.parameter_count(spec.shape, spec.classes)


def vector_format(spec: TrainingSpec) -> VectorFormat:
    """Return the format of the job's contributions and results."""
    return VectorFormat(parameter_count(spec), CODECS[spec.codec])


def total_parameter_count(spec: TrainingSpec) -> int:
    """Return the number of trainable and frozen parameters of the spec's model."""
    return parameter_count(spec) + getattr(spec.model, "frozen", 0)


def describe_model(spec: TrainingSpec) -> str:
    """Return one line on what a job trains."""
    model, after = spec.model, f" after job {spec.provenance.job}" if spec.provenance.job else ""
    if not isinstance(model, PretrainedSpec):
        return f"{model.family}{after}, {parameter_count(spec):,} parameters"
    method = f"LoRA rank {model.lora}" if model.lora else "head only" if model.head_only else "full fine-tuning"
    trained = f"{model.size:,} of {total_parameter_count(spec):,} parameters trained"
    return f"{spec.provenance.model}{after} ({model.task}, {method}, {trained})"


def _to_spec_error(error: ValidationError) -> InvalidSpecError:
    where, what = first_validation_error(error, TrainingSpec.model_fields)
    more = f" (and {error.error_count() - 1} more)" if error.error_count() > 1 else ""
    fault = f"{where}: {what}" if where else what
    return InvalidSpecError(f"invalid training spec: {fault}{more}", remedy="correct it and try again")
