"""The resources that a full campaign needs. Sponsors derive their defaults from the model that validators enforce."""

import math
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.datasets import items, records
from hydra_node.datasets.columns import with_role
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES
from hydra_node.protocol.campaigns.policy import FLUENCY_TOKENS, MAX_TOKENS, MIN_ITEMS, ItemSchema
from hydra_node.protocol.campaigns.terms import InvalidTermsError

FETCHES_PER_SECOND = 10
LINK_BYTES_PER_SECOND = 2_500_000
DEFAULT_MAX_ITEMS = 2000
DEFAULT_MEMORY_BYTES = 4 * 2**30
MAX_DEFAULT_WINDOW = 2 * 86_400
_TIME_MARGIN = 2
_MODEL_COPIES = 4  # the files, the weights and their quantized copy; the last two double if the files hold float16
_SECONDS_PER_BYTE_AND_TOKEN = 1.5e-11  # of float32 weights, on one core
_LABEL_ITEMS, _SECONDS_PER_PRODUCT = 2048, 5e-10  # the label check inverts a matrix of up to this size
_IMAGE_TOKENS = 65
_PHOTO_BYTES, _PHOTO_SECONDS = 10_000, 0.03  # to align one photo with earlier ones
_SUBMISSION_SECONDS = 0.15  # each is compared with a sample of the reference
_SECONDS_PER_TEXT_BYTE = 3e-6
_CATEGORY_FEATURES = 64
_DEGRADED_ITEMS = 192  # versions of reference items that the encoder also reads
_SMALLER = "lower --max-items, --max-submissions or the size of an item"


def payload_limit(schema: ItemSchema, count: int) -> int:
    """Return the most bytes that `count` packed or sealed items may take."""
    return min(count * (items.item_bytes(schema) + 64) + 2**16, items.MAX_PAYLOAD_BYTES)


@dataclass(frozen=True, slots=True)
class Capacity:
    """A campaign in which every submission is as large as its terms admit. `model_bytes` is keyed by role."""

    schema: ItemSchema
    reference_items: int
    max_submissions: int
    max_items: int
    model_bytes: Mapping[str, int] = field(default_factory=dict)

    @property
    def rows(self) -> int:
        return self.reference_items + self.max_submissions * self.max_items

    @property
    def disk_bytes(self) -> int:
        return self.max_submissions * payload_limit(self.schema, self.max_items) + sum(self.model_bytes.values())

    @property
    def memory_bytes(self) -> int:
        """The items, their features in several copies, the fitted signals, and the models with quantized copies."""
        per_row = 2 * items.item_bytes(self.schema) + 12 * self._width + 5000
        if self.schema.is_picture:
            per_row += _PHOTO_BYTES
        models = _MODEL_COPIES * sum(self.model_bytes.values())
        return self.rows * per_row + 40 * self.reference_items * self._width + models

    @property
    def model_seconds(self) -> float:
        """The time that the pretrained models may need for one item, on one core."""
        text_bytes = self.schema.shape[0]
        parts = 2 if self.schema.has_replies else 1
        tokens = {
            "encoder": _IMAGE_TOKENS if self.schema.is_picture else min(parts * MAX_TOKENS, text_bytes),
            "language": 2 * FLUENCY_TOKENS,
        }
        return _SECONDS_PER_BYTE_AND_TOKEN * sum(size * tokens[role] for role, size in self.model_bytes.items())

    @property
    def compute_seconds(self) -> float:
        """Scoring time on one core. The search for copies compares all pairs of items."""
        known = min(self.reference_items, _LABEL_ITEMS)
        per_label = _SECONDS_PER_PRODUCT * known * (known + min(known, self.schema.classes))
        encoding = _PHOTO_SECONDS if self.schema.is_picture else 3e-6 * self._width
        per_item = 1e-3 + encoding + per_label + self.model_seconds
        if self.schema.modality == "text":
            per_item += _SECONDS_PER_TEXT_BYTE * self.schema.shape[0]
        per_pair = 3e-8 + 1e-10 * self._width
        scoring = (self.rows + _DEGRADED_ITEMS) * (per_item + per_pair * self.rows)
        return scoring + self.max_submissions * _SUBMISSION_SECONDS

    @property
    def _width(self) -> int:
        """The most features of an item."""
        columns = self.schema.typed_columns()
        if records.is_table(columns):
            inputs = with_role(columns, "input")
            return sum(_CATEGORY_FEATURES if each.kind == "category" else math.prod(each.shape) for each in inputs)
        if self.schema.modality != "text" and not self.model_bytes:
            return math.prod(self.schema.shape)
        width = 1024 if self.model_bytes else 512
        return width + 1024 if self.schema.has_replies else width

    @property
    def window(self) -> int:
        """Seconds per phase. In the commit phase, a validator may have to both fetch and score everything."""
        fetching = self.max_submissions / FETCHES_PER_SECOND + self.disk_bytes / LINK_BYTES_PER_SECOND
        return math.ceil(fetching + _TIME_MARGIN * self.compute_seconds)

    def check(self, window: int) -> None:
        """Raise InvalidTermsError if a full campaign would overrun its window or the size of a report."""
        size = f"{self.max_submissions} submissions of {self.max_items} items"
        # The scoring report and the dataset's manifest are one block each.
        per_submission = max(451 + 2 * self.max_items, 300 + 5 * self.max_items)
        if self.max_submissions * per_submission + 24 * self.schema.classes + 2**16 > MAX_BLOCK_BYTES:
            raise InvalidTermsError(f"the scores of {size} do not fit in a report", remedy=_SMALLER)
        if window < self.window:
            raise InvalidTermsError(
                f"a window of {window} s is too short to score {size}",
                expected=f"at least {self.window} s",
                remedy=f"raise --window, or {_SMALLER}",
            )

    def check_ceilings(self, ceilings: Ceilings) -> None:
        """Raise JobTooLargeError if a full campaign would exceed the deployment's ceilings."""
        ceilings.check(_SMALLER, memory=self.memory_bytes, disk=self.disk_bytes)


def default_max_items(smallest: Capacity, window: int | None, ceilings: Ceilings) -> int:
    """Return the most items per submission that fit `window`, or else MAX_DEFAULT_WINDOW, and the memory limit."""
    memory = min(DEFAULT_MEMORY_BYTES, ceilings.memory)

    def exceeds(count: int) -> bool:
        capacity = replace(smallest, max_items=count)
        is_too_large = capacity.memory_bytes > memory or capacity.disk_bytes > ceilings.disk
        return is_too_large or capacity.window > (window or MAX_DEFAULT_WINDOW)

    return MIN_ITEMS + bisect_left(range(MIN_ITEMS + 1, DEFAULT_MAX_ITEMS + 1), True, key=exceeds)
