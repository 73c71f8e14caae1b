"""What a training job is: a small validated document, the same bytes and the same hash for everybody."""

import hashlib
import json
import math
from collections.abc import Callable
from typing import Annotated, Literal, Self

from pydantic import Field, ValidationError, model_validator

from hydra_node.errors import HydraError, first_fault
from hydra_node.training.config.model_config import Fraction, ModelSpec, Part, Size

MAX_SPEC_BYTES = 64 * 1024
MAX_PARAMETERS = 100_000_000
MAX_EPOCHS = 100_000
MAX_ROUND_STEPS = 1000
"""Then a segment of 64 members, the most that a swarm has, can be read."""
MAX_ROUND_BYTES = 1 << 30
"""Of the agreed gradients of a round: the largest file that auditors fetch."""

Rate = Annotated[float, Field(ge=0.0, le=10.0, allow_inf_nan=False)]


class InvalidSpecError(HydraError):
    """A training spec cannot be used as it stands."""


class _OptimizerSpec(Part):
    lr: Annotated[float, Field(gt=0.0, le=10.0, allow_inf_nan=False)]
    weight_decay: Rate = 0.0
    schedule: Literal["constant", "linear"] = "constant"
    """`linear` lowers the rate to zero over the job's steps."""
    warmup: int = Field(default=0, ge=0, le=1_000_000)
    """The rate rises from zero over so many steps."""


class SgdSpec(_OptimizerSpec):
    """SGD with momentum, weight decay added to the gradient."""

    name: Literal["sgd"]
    momentum: Fraction = 0.9


class _AdamWSpec(_OptimizerSpec):
    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    eps: Annotated[float, Field(gt=1e-12, le=1.0, allow_inf_nan=False)] = 1e-8


class AdamWSpec(_AdamWSpec):
    """AdamW: weight decay apart from the gradient."""

    name: Literal["adamw"]


class MuonSpec(_AdamWSpec):
    """Muon with `momentum` for the weights of hidden layers, AdamW for the rest; only with local steps."""

    name: Literal["muon"]
    momentum: Fraction = 0.95


class LocalSteps(Part):
    """Members take `steps` steps by themselves before they agree; `lr` and `momentum` are the outer optimizer's."""

    steps: int = Field(default=50, ge=2, le=100_000)
    lr: Annotated[float, Field(gt=0.0, le=10.0, allow_inf_nan=False)] = 0.7
    momentum: Fraction = 0.9


class TrainingSpec(Part):
    """A training job. Lengths of batch and job are in samples and steps; `dataset` is the manifest's CID."""

    version: Literal[1] = 1
    dataset: str = Field(min_length=1, max_length=128)
    shape: tuple[Size, ...] = Field(min_length=1, max_length=3)
    classes: int = Field(ge=2, le=65_536)
    scale: Annotated[float, Field(gt=0.0, le=1e6, allow_inf_nan=False)] = 1.0
    """Features are multiplied by it before they reach the model."""
    model: ModelSpec
    optimizer: SgdSpec | AdamWSpec | MuonSpec = Field(discriminator="name")
    global_batch: int = Field(ge=1, le=1_048_576)
    steps: int = Field(ge=1, le=100_000_000)
    seed: int = Field(ge=0, lt=2**63)
    local: LocalSteps | None = None
    """None: members agree on each gradient. Else `global_batch` and `steps` count what lies between two agreements."""
    round_steps: int = Field(ge=1, le=MAX_ROUND_STEPS)
    """Steps of one settlement round: each trainer posts one journal segment a round."""
    min_trainers: int = Field(default=2, ge=1, le=64)
    """The training starts once so many trainers have found each other; others come in later."""
    audit_rate: float = Field(ge=0.0, le=1.0, allow_inf_nan=False)
    """Share of the contributions that auditors recompute."""
    shares: Literal["equal", "throughput", "waterfill", "rl"] = "rl"
    precision: Literal["fp32", "bf16"] = "fp32"
    """bf16: gradients are computed under autocast; parameters, sums and optimizer stay float32."""
    held_out: Fraction = 0.0
    """Share of the dataset that is never trained on: the model is evaluated on it."""
    codec: Literal["fp32", "bf16", "int8"] = "fp32"
    """The form in which vectors travel: half or a quarter of the bytes, and less exact."""
    clip: Annotated[float, Field(ge=0.0, le=1e6, allow_inf_nan=False)] = 4.0
    """Contributions longer than this many times the median, adjusted to their share, are scaled down; 0: none is."""

    @model_validator(mode="after")
    def _fits_together(self) -> Self:
        if misfit := self.model.misfit(self.shape):
            raise ValueError(misfit)
        if self.local is not None and self.audit_rate > 0:
            raise ValueError("local steps cannot be audited: set audit_rate to 0, and train with people you trust")
        if self.local is None and isinstance(self.optimizer, MuonSpec):
            raise ValueError(
                "muon multiplies matrices, which no two kinds of processor do to the last bit: use it with local steps"
            )
        if self.codec != "fp32" and self.audit_rate > 0:
            raise ValueError("auditors compare exact gradients: set codec to fp32, or audit_rate to 0")
        if parameter_count(self) > MAX_PARAMETERS:
            raise ValueError(f"the model has {parameter_count(self):,} parameters, more than {MAX_PARAMETERS:,}")
        if self.round_steps > (most := MAX_ROUND_BYTES // (4 * parameter_count(self))):
            raise ValueError(
                f"auditors cannot read the gradients of so long a round: set round_steps to {most} at most"
            )
        return self

    def canonical_bytes(self) -> bytes:
        """The document whose hash names the job: JSON with sorted keys and no spaces."""
        return json.dumps(self.model_dump(mode="json"), sort_keys=True, separators=(",", ":"), allow_nan=False).encode()

    def digest(self) -> bytes:
        """SHA-256 of the canonical bytes: the `specHash` on chain."""
        return hashlib.sha256(self.canonical_bytes()).digest()


def parse(document: bytes) -> TrainingSpec:
    """Reads a spec from JSON; a `InvalidSpecError` names the first field that is wrong in one line."""
    if len(document) > MAX_SPEC_BYTES:
        raise InvalidSpecError(f"the training spec has {len(document)} bytes", expected=f"at most {MAX_SPEC_BYTES}")
    try:
        return TrainingSpec.model_validate_json(document)
    except ValidationError as error:
        raise _bad(error) from None


def parse_draft(document: bytes, count: Callable[[str], int]) -> TrainingSpec:
    """As `parse`, for a document that may say `epochs` in the place of `steps`.

    `count` tells how many samples a dataset has. The published spec says `steps`.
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
        raise InvalidSpecError(
            f"bad training spec: epochs: {epochs!r}", expected=f"a number above 0, at most {MAX_EPOCHS:,}"
        )
    size = count(spec.dataset)
    trained = size - int(size * spec.held_out)
    return spec.model_copy(update={"steps": max(1, math.ceil(epochs * trained / spec.global_batch))})


def make(**fields: object) -> TrainingSpec:
    """Builds a spec from keyword arguments, with the same one-line errors as `parse`."""
    try:
        return TrainingSpec.model_validate(fields)
    except ValidationError as error:
        raise _bad(error) from None


def parse_published(document: bytes, spec_hash: bytes) -> TrainingSpec:
    """Reads the spec that the chain names: the bytes must be canonical and hash to `spec_hash`."""
    spec = parse(document)
    if hashlib.sha256(document).digest() != spec_hash or spec.canonical_bytes() != document:
        raise InvalidSpecError(
            "the training spec is not the one that the chain names",
            expected=f"canonical JSON with sha-256 {spec_hash.hex()}",
            remedy="ask the sponsor for the published document",
        )
    return spec


def parameter_count(spec: TrainingSpec) -> int:
    """How many float32 parameters the spec's model has."""
    return spec.model.parameters(spec.shape, spec.classes)


def _bad(error: ValidationError) -> InvalidSpecError:
    where, what = first_fault(error, TrainingSpec.model_fields)
    more = f" (and {error.error_count() - 1} more)" if error.error_count() > 1 else ""
    fault = f"{where}: {what}" if where else what
    return InvalidSpecError(f"bad training spec: {fault}{more}", remedy="correct it and try again")
