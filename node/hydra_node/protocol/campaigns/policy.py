"""The campaign policy: a requirements document whose hash is stored on chain."""

import hashlib
import json
import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Annotated, Any, Literal, Self

import msgspec
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from hydra_node.datasets import items, records
from hydra_node.datasets.columns import Column
from hydra_node.datasets.features import encoded_columns
from hydra_node.errors import HydraError, first_validation_error
from hydra_node.protocol.campaigns.wants import MAX_WANTS, WantedGroup, check_wants

MAX_POLICY_BYTES = 1024 * 1024
MIN_PICTURE_SIDE = 24
MAX_MODEL_BYTES = 4 * 2**30
MAX_TOKENS = 256
"""The part of a text that an encoder reads."""
FLUENCY_TOKENS = 16
"""The part that a language model reads forward and backward, from a position that contributors cannot predict."""
PASSAGE_TOKENS, PASSAGE_STRIDE = 32, 24
"""A safety model reads a whole text, in overlapping passages."""
MIN_REFERENCE, ADVISED_REFERENCE = 22, 120
MIN_ITEMS = 12
"""Minimum distinct items per submission. With fewer, items derived from other submissions cannot be detected."""


class InvalidPolicyError(HydraError):
    """A campaign policy is malformed or does not match its on-chain hash."""


class ItemSchema(BaseModel):
    """The schema of an item: a feature array and a class index."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    modality: Literal["tabular", "image", "text"] = Field(default="tabular", description="how validators compare items")
    dtype: Literal["u1", "f4"]
    shape: tuple[int, ...] = Field(min_length=1, max_length=4, fail_fast=True)
    scale: float = Field(
        gt=0, allow_inf_nan=False, description="features are divided by this before training and scoring"
    )
    classes: int = Field(ge=1, le=100_000, description="1 if the items are unlabeled")
    columns: tuple[dict[str, Any], ...] = Field(
        default=(), fail_fast=True, description="the named columns that items encode"
    )

    @property
    def is_picture(self) -> bool:
        """Whether items are grayscale or RGB images that are large enough to be aligned and embedded."""
        is_gray_or_rgb = len(self.shape) == 2 or self.shape[2:] == (3,)
        return self.modality == "image" and is_gray_or_rgb and min(self.shape[:2]) >= MIN_PICTURE_SIDE

    @property
    def has_replies(self) -> bool:
        """Whether items are conversations or several texts, whose last part must fit the rest."""
        columns = encoded_columns(self.typed_columns())
        return self.modality == "text" and (len(columns) > 1 or columns[0].kind == "messages")

    @property
    def class_names(self) -> tuple[str, ...]:
        """The name of each class; empty if the items are unlabeled."""
        return next((column.names for column in self.typed_columns() if column.role == "label"), ())

    def typed_columns(self) -> tuple[Column, ...]:
        """Return the encoded columns and the label column, if there is one."""
        return items.columns_of(self, msgspec.convert(self.columns, tuple[Column, ...]))

    @model_validator(mode="after")
    def _validate_columns(self) -> Self:
        if self.modality == "text" and self.dtype != "u1":
            raise ValueError("a text consists of bytes, so its dtype must be u1")
        try:
            if records.is_table(self.typed_columns()) and self.modality != "tabular":
                raise ValueError("numbers and categories need the modality tabular")
        except (HydraError, msgspec.ValidationError) as error:
            raise ValueError(str(error)) from error
        return self


class PinnedModel(BaseModel):
    """A pretrained model that validators score with."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    name: str = Field(max_length=200, description="for display only")
    files: dict[Annotated[str, Field(max_length=64)], str] = Field(max_length=8, description="CIDs by file name")
    size: int = Field(ge=0, le=MAX_MODEL_BYTES, description="bytes of all files")


def max_passages(text_bytes: int) -> int:
    """Return the most passages that a safety model reads per item. English has about four bytes per token, not two."""
    return 1 + max(0, math.ceil((text_bytes // 2 - PASSAGE_TOKENS) / PASSAGE_STRIDE))


def check_roles(schema: ItemSchema, roles: Collection[str]) -> None:
    """Raise InvalidPolicyError unless models in these roles can read the items."""
    unusable = sorted(role for role in roles if role != "encoder" or not schema.is_picture)
    if unusable and schema.modality != "text":
        model = "an encoder" if unusable[0] == "encoder" else f"a {unusable[0]} model"
        raise InvalidPolicyError(
            f"the items cannot be read by {model}",
            expected=f"texts, or for an encoder images of at least {MIN_PICTURE_SIDE} pixels a side",
        )


class CampaignPolicy(BaseModel):
    """The requirements that contributors submit under and validators score against."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    version: Literal[1] = 1
    title: str = Field(min_length=1, max_length=200)
    item_schema: ItemSchema
    reference: str = Field(description="CID of the sponsor's clean reference set, packed like a submission")
    licences: tuple[str, ...] = Field(min_length=1, max_length=64, fail_fast=True, description="accepted data licenses")
    consent: str = Field(min_length=1, max_length=2000, description="consent statement for contributors")
    max_items: int = Field(ge=MIN_ITEMS, le=100_000)
    max_items_each: int | None = Field(
        default=None, ge=1, description="maximum accepted items per contributor across submissions; none: unlimited"
    )
    price_wei: int | None = Field(
        default=None,
        gt=0,
        description="maximum wei for a top-scoring item, before extra pay; none: distribute the entire reward",
    )
    wants: tuple[WantedGroup, ...] = Field(
        default=(), max_length=MAX_WANTS, fail_fast=True, description="groups to count and to pay more for"
    )
    models: dict[Literal["encoder", "language", "safety"], PinnedModel] = Field(
        default={}, description="pretrained models by role"
    )
    reference_counts: tuple[Annotated[int, Field(ge=0, le=items.MAX_ITEMS)], ...] = Field(
        default=(), fail_fast=True, description="reference items per class and then per wanted group, for display only"
    )
    sealed: bool = Field(
        default=False, description="encrypt items; the committee can decrypt all, the sponsor only accepted ones"
    )

    @model_validator(mode="after")
    def _validate_against_schema(self) -> Self:
        try:
            check_wants(self.wants, self.item_schema)
        except HydraError as error:
            raise ValueError(str(error)) from error
        check_roles(self.item_schema, self.models)
        return self

    def to_bytes(self) -> bytes:
        """Serialize to canonical JSON (sorted keys, no whitespace), so that equal policies have equal hashes."""
        return json.dumps(self.model_dump(mode="json"), sort_keys=True, separators=(",", ":")).encode()

    def digest(self) -> bytes:
        """Return the SHA-256 of the canonical JSON, which is the job's `specHash` in the escrow."""
        return hashlib.sha256(self.to_bytes()).digest()

    @classmethod
    def from_bytes(cls, data: bytes, *, digest: bytes | None = None) -> Self:
        """Parse a policy and verify it against the on-chain `digest`, if given. Raises InvalidPolicyError."""
        if len(data) > MAX_POLICY_BYTES:
            raise InvalidPolicyError(f"the policy has {len(data)} bytes", expected=f"at most {MAX_POLICY_BYTES}")
        if digest is not None and hashlib.sha256(data).digest() != digest:
            raise InvalidPolicyError("the policy's bytes differ from the hash on chain", remedy="ask its sponsor")
        with _translate_errors():
            return cls.model_validate_json(data)

    @classmethod
    def from_fields(cls, **fields: Any) -> Self:
        """Build a policy (`item_schema` may be a dict), or raise InvalidPolicyError naming the invalid field."""
        with _translate_errors():
            return cls.from_bytes(cls.model_validate(fields).to_bytes())


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ValidationError as error:
        where, what = first_validation_error(error, CampaignPolicy.model_fields)
        raise InvalidPolicyError(f"the policy is malformed at {where or 'the top level'}: {what}") from error
