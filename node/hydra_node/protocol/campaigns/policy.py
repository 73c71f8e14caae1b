"""The policy of a campaign: the JSON document in which a sponsor says what data it collects, and on which terms.

The policy is stored on IPFS and its hash on chain, so the sponsor cannot change it after contributors have agreed.
"""

import hashlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec import Meta, ValidationError

from hydra_node.datasets import items, judgments
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.protocol.campaigns.row_view import MIN_PICTURE_SIDE, RowView
from hydra_node.protocol.campaigns.wanted_groups import MAX_WANTS, WantedGroup, check_wants
from hydra_node.system.schema import Document

MAX_POLICY_BYTES = 1024 * 1024
MAX_MODEL_BYTES = 4 * 2**30
MAX_TOKENS = 256
"""The most tokens of a submitted text that the validators' embedding model reads. The rest is cut off."""
FLUENCY_TOKENS = 16
"""The most tokens of a submitted text that validators give to a language model, to test whether the text is fluent.

The model reads the excerpt forward and backward, and real sentences are likelier forward. The excerpt begins at a
random word, so a contributor cannot know which part is tested.
"""
SPEECH_FRAMES = 400
"""The most spectrogram frames, of 10 ms each, of a submitted recording that the validators' embedding model reads.

Pauses are removed first, and the speech after these frames is cut off.
"""
MIN_REFERENCE, ADVISED_REFERENCE = 22, 120
MIN_ITEMS = 12
"""The fewest distinct items in one submission of a contributor whom the sponsor has not invited.

Validators need that many to detect that a submission consists of altered copies of other people's items.
"""
FEE_ITEMS, TABLE_FEE_ITEMS = 4, 7
"""The fee for each submission of an uninvited contributor, in prices of one item: in general, and for tables.

A small submission of junk can pass the checks by luck. The fee, which is burned, makes it unprofitable to split junk
into many small submissions from different wallets. Junk passes most easily in a table, whose labels are the hardest to
predict, so that fee is higher.
"""


class InvalidPolicyError(RefusedInputError):
    """A campaign's policy is malformed, contradicts itself, or does not match its hash on chain."""


class PinnedModel(Document, frozen=True, kw_only=True):
    """A pretrained model with which validators score a campaign's data, identified by the CIDs of its files."""

    name: Annotated[str, Meta(max_length=200)]  # for display only
    files: Annotated[dict[Annotated[str, Meta(max_length=64)], str], Meta(max_length=8)]  # CIDs by file name
    size: Annotated[int, Meta(ge=0, le=MAX_MODEL_BYTES)]  # bytes of all files


class PostedPrompts(Document, frozen=True, kw_only=True, omit_defaults=True):
    """The entry of a campaign's policy that locates its prompts, such as the sentences that contributors read aloud."""

    columns: tuple[str, ...]  # the names of those that the sponsor supplies
    cid: Annotated[str, Meta(max_length=128)]  # of the prompts, packed like a submission
    count: Annotated[int, Meta(ge=1, le=items.MAX_ITEMS)]
    may_change: bool = False  # whether invited contributors may also answer later prompts, of which no policy tells


def check_prompt_columns(columns: Sequence[Column], supplied: Collection[str]) -> None:
    """Check that a sponsor's prompts fill in some of a campaign's `columns`, and leave others for contributors.

    Args:
        columns: All columns of the campaign.
        supplied: The names of the columns that the prompts have.

    Raises:
        InvalidPolicyError: The prompts have an unknown column, no column that is trained on, or all of those.
    """
    trained = [column.name for column in columns if column.role not in ("unused", "system", "tools")]
    names = set(supplied)
    if names.isdisjoint(trained) or not names <= {column.name for column in columns}:
        raise InvalidPolicyError(
            "the columns of the prompts do not match those of the reference",
            expected=f"some of {abbreviate(trained, 20)}",
            remedy="name them alike",
        )
    if names.issuperset(trained):
        raise InvalidPolicyError(
            f"the prompts have all columns of the reference ({abbreviate(trained)}), so nothing is left to answer",
            remedy="give the answers a column of their own in the reference, and leave it out of the prompts",
        )


def check_model_roles(view: RowView, roles: Collection[str]) -> None:
    """Raise InvalidPolicyError unless scoring models in these `roles` ("encoder", "language") can read the items."""
    has_encoder = view.is_picture or view.modality == "audio"
    unusable = sorted(role for role in roles if role != "encoder" or not has_encoder)
    if unusable and view.modality != "text":
        model = "an encoder" if unusable[0] == "encoder" else f"a {unusable[0]} model"
        raise InvalidPolicyError(
            f"the items cannot be read by {model}",
            expected=f"texts, or for an encoder speech or images of at least {MIN_PICTURE_SIDE} pixels a side",
        )


class CampaignPolicy(Document, frozen=True, kw_only=True):
    """A sponsor's description of a campaign: its columns, reference set, license, consent text, price and limits.

    Contributors agree to the policy when they submit, and validators score submissions against it.
    """

    version: Literal[2] = 2
    title: Annotated[str, Meta(min_length=1, max_length=200)]
    instructions: Annotated[str, Meta(max_length=2000)] = ""  # for contributors; validators do not read them
    columns: tuple[Column, ...]  # of the rows to collect; those with the role "unused" name groups
    # CID of the sponsor's clean reference set, packed like a submission. Speech with prompts needs none.
    reference: str = ""
    prompts: PostedPrompts | None = None  # if set, every item must answer one of them
    reference_lineage: Lineage = Lineage()  # for the dataset, if the reference came from an earlier one
    license: Annotated[str, Meta(min_length=1, max_length=200)]  # of the reference and of every submission
    consent: Annotated[str, Meta(min_length=1, max_length=2000)]  # consent statement for contributors
    max_items: Annotated[int, Meta(ge=MIN_ITEMS, le=100_000)]
    # The average size that the sponsor expects, or 0. See `Capacity`.
    usual_item_bytes: Annotated[int, Meta(ge=0, le=items.MAX_ITEM_BYTES)] = 0
    # What an ordinary item earns, as long as the reward lasts.
    price_wei: Annotated[int, Meta(gt=0)]
    wants: Annotated[tuple[WantedGroup, ...], Meta(max_length=MAX_WANTS)] = ()  # groups to count and to pay more for
    # ISO 639 codes of the accepted languages, the reference's main one first. Of speech, they only describe the data.
    languages: Annotated[tuple[Annotated[str, Meta(pattern=r"^[a-z]{2,3}\Z")], ...], Meta(max_length=256)] = ()
    models: dict[Literal["encoder", "language"], PinnedModel] = msgspec.field(default_factory=dict)  # by role
    # Reference items per class and then per wanted group, for display only.
    reference_counts: tuple[Annotated[int, Meta(ge=0, le=items.MAX_ITEMS)], ...] = ()

    @property
    def view(self) -> RowView:
        """A new `RowView`, which decodes items with the campaign's columns.

        A view caches what it derives from the columns, so store it in a variable instead of reading this property for
        each item.
        """
        return RowView(self.columns)

    def _validate(self) -> None:
        try:
            self.view.check()
            check_wants(self.wants, self.view)
        except HydraError as error:
            raise ValueError(str(error)) from error
        check_model_roles(self.view, self.models)
        if self.prompts:
            check_prompt_columns(self.columns, self.prompts.columns)
        if self.view.has_judgments and (self.reference or self.models or self.wants):
            raise ValueError("judgments of answers have no reference, no models and no wanted groups")
        if self.view.has_judgments and self.prompts and self.prompts.columns != judgments.POSTED:
            raise ValueError("the prompts of judgments are a prompt and two answers")

    def wanted_items(self, budget: int) -> int:
        """Return how many items a `budget` in wei pays for at the campaign's price, without any bonuses."""
        return budget // self.price_wei

    def digest(self) -> bytes:
        """Return the SHA-256 of the policy's canonical JSON, which the chain stores as the campaign's `specHash`."""
        return hashlib.sha256(self.canonical_bytes()).digest()

    @classmethod
    def from_bytes(cls, data: bytes, *, digest: bytes | None = None) -> Self:
        """Parse a policy from untrusted JSON, and verify it against the SHA-256 `digest` from the chain, if given.

        Raises:
            InvalidPolicyError: The data is too large or malformed, or has another hash.
        """
        if len(data) > MAX_POLICY_BYTES:
            raise InvalidPolicyError(f"the policy has {len(data)} bytes", expected=f"at most {MAX_POLICY_BYTES}")
        if digest is not None and hashlib.sha256(data).digest() != digest:
            raise InvalidPolicyError("the policy's bytes differ from the hash on chain", remedy="ask its sponsor")
        with _translate_errors():
            return cls.from_json(data)

    @classmethod
    def from_fields(cls, **fields: Any) -> Self:
        """Build and validate a policy from keyword arguments. Nested documents may be given as dictionaries.

        Raises:
            InvalidPolicyError: A field is invalid. The message names it.
        """
        with _translate_errors():
            # The round trip through JSON applies the same checks, including the size limit, that validators will apply.
            return cls.from_bytes(cls.from_dict(fields).canonical_bytes())


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ValidationError as error:
        raise InvalidPolicyError(f"the policy is malformed: {error}") from error
