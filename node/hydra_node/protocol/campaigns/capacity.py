"""Estimate the memory, disk and time that a validator needs to score a campaign that is completely full.

Sponsors choose a campaign's limits from these estimates, and validators decline a campaign by the same estimates, so a
campaign with default limits is accepted.

The *voting window* is the time that validators have to score a campaign and vote on the result after it closes. A
validator checks each submission on arrival, and usually has little left to do by then. The window still allows for all
of the work, because a validator that has been offline, or one that judges an appeal, starts from nothing.
"""

import math
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from hydra_node.chain.contracts.ceilings import Ceilings, JobTooLargeError
from hydra_node.datasets import items
from hydra_node.datasets.columns import with_role
from hydra_node.protocol.campaigns.policy import FLUENCY_TOKENS, MAX_TOKENS, MIN_REFERENCE, SPEECH_FRAMES
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import MAX_SUBMISSIONS, MIN_SUBMISSIONS
from hydra_node.protocol.terms import InvalidTermsError

FETCHES_PER_SECOND = 10
LINK_BYTES_PER_SECOND = 2_500_000
DEFAULT_MAX_ITEMS = 2000
DEFAULT_MEMORY_BYTES = 4 * 2**30
MAX_TOTAL_ITEMS = 2**20  # as in SubmissionRegistry
PREFERRED_WINDOW = 1200
LEAST_ROOM, MOST_ROOM = 2, 16
"""The least and the most items that a campaign admits, as multiples of the number that its reward pays for.

It must admit more than it pays for, because validators reject some of the submitted items.
"""
TIME_MARGIN = 2
_MODEL_COPIES = 4  # the files, the weights and their quantized copy; the last two double if the files hold float16
_SECONDS_PER_BYTE_AND_TOKEN = 1.5e-11  # of float32 weights, on one core
_LABEL_ITEMS, _SECONDS_PER_PRODUCT = 2048, 5e-10  # the label check inverts a matrix of up to this size
_MOST_ENCODER_BYTES = 130_000_000
"""The rest of the multilingual encoder is vocabulary, which takes no time. Validators time a model before accepting."""
_IMAGE_TOKENS = 65
_PHOTO_BYTES, _PHOTO_SECONDS = 10_000, 0.03  # to align one photo with earlier ones
_FINGERPRINT_SHARE = 0.6  # of the size of a recording
_INDEX_BYTES, _INDEX_COPIES = 1000, 5  # for each row: its digests and scores, and its vectors while the index grows
_PAYLOAD_COPIES = 4  # of the one submission that is being scored
_CLIP_SECONDS, _SECONDS_PER_CLIP_BYTE = 0.12, 2e-7  # to align one recording with earlier ones, and for its spectrogram
_SPEECH_ENCODER_SHARE = 1 / 3  # of Whisper's weights; its decoder does not run
_SUBMISSION_SECONDS = 0.15  # each is compared with a sample of the reference
_SECONDS_PER_TEXT_BYTE = 7e-6  # for the costliest characters
_SECONDS_PER_CELL, _SECONDS_PER_BYTE, _SECONDS_PER_CLASS = 1e-5, 1e-8, 5e-8  # to validate and to decode an item
_CATEGORY_FEATURES = 64
_LOADING_SECONDS = 20  # to import torch and to trace the models
_SMALLER = "lower --items, --max-items, --max-submissions or the size of an item"


def payload_limit(view: RowView, count: int) -> int:
    """Return the maximum size in bytes of a packed submission of `count` items with the columns of `view`."""
    return items.payload_limit(view.item_bytes, count)


@dataclass(frozen=True, slots=True)
class Capacity:
    """The size limits of a campaign, and the resources that a validator needs if submissions reach those limits.

    Attributes:
        view: The campaign's columns.
        reference_items: The number of items in the sponsor's reference set.
        max_submissions: The maximum number of submissions.
        max_items: The maximum number of items in one submission.
        model_bytes: The size of each pretrained model that the scorer uses, by role.
        max_total_items: The maximum number of items in all submissions together.
        usual_item_bytes: The average size of an item that the sponsor expects. Only the validator of a hosted network
            believes it. With 0, every item counts at the largest size that the columns admit.
    """

    view: RowView
    reference_items: int
    max_submissions: int
    max_items: int
    model_bytes: Mapping[str, int] = field(default_factory=dict)
    max_total_items: int = MAX_TOTAL_ITEMS
    usual_item_bytes: int = 0

    @property
    def submitted_items(self) -> int:
        """The number of items that contributors have submitted once the campaign is full."""
        return min(self.max_total_items, self.max_submissions * self.max_items)

    @property
    def rows(self) -> int:
        """The number of items that the scorer processes in a full campaign, including those of the reference set."""
        return self.reference_items + self.submitted_items

    @property
    def disk_bytes(self) -> int:
        """The disk space that a validator needs for a full campaign: its submissions, models and cached features."""
        per_item = _INDEX_BYTES + _INDEX_COPIES * self._width
        if self.view.modality == "audio":
            per_item += math.ceil(_FINGERPRINT_SHARE * self._mean_item_bytes)
        return self._download_bytes + self.submitted_items * (per_item + _PHOTO_BYTES * self.view.is_picture)

    @property
    def _download_bytes(self) -> int:
        mean_items = math.ceil(self.submitted_items / max(1, self.max_submissions))
        payloads = self.max_submissions * items.payload_limit(self._mean_item_bytes, mean_items)
        return payloads + sum(self.model_bytes.values())

    @property
    def _mean_item_bytes(self) -> int:
        return min(self.usual_item_bytes or self.view.item_bytes, self.view.item_bytes)

    @property
    def memory_bytes(self) -> int:
        """The memory that a validator needs to score a full campaign.

        It holds the reference set and what is fitted to it, one submission, the index of duplicates, and the models.
        """
        reference = self.reference_items * (2 * self.view.item_bytes + 40 * self._width)
        submission = _PAYLOAD_COPIES * payload_limit(self.view, self.max_items)
        index = self.rows * (_INDEX_BYTES + _INDEX_COPIES * self._width)
        return reference + submission + index + _MODEL_COPIES * sum(self.model_bytes.values())

    @property
    def model_seconds(self) -> float:
        """The estimated seconds that the scorer's pretrained models need for one item, on one core."""
        if not self._learns:
            return 0.0
        if self.view.modality == "audio":
            encoder_bytes = _SPEECH_ENCODER_SHARE * sum(self.model_bytes.values())
            return _SECONDS_PER_BYTE_AND_TOKEN * encoder_bytes * SPEECH_FRAMES / 2
        text_bytes = self.view.text_bytes
        parts = 2 if self.view.has_replies else 1
        tokens = {
            "encoder": _IMAGE_TOKENS if self.view.is_picture else min(parts * MAX_TOKENS, text_bytes),
            "language": 2 * FLUENCY_TOKENS,
        }
        sizes = dict(self.model_bytes)
        if self.view.modality == "text" and "encoder" in sizes:
            sizes["encoder"] = min(sizes["encoder"], _MOST_ENCODER_BYTES)
        return _SECONDS_PER_BYTE_AND_TOKEN * sum(size * tokens[role] for role, size in sizes.items())

    @property
    def compute_seconds(self) -> float:
        """The estimated seconds that a validator needs to score a full campaign, on one core."""
        known = min(self.reference_items, _LABEL_ITEMS)
        per_label = _SECONDS_PER_PRODUCT * known * (known + min(known, self.view.classes))
        decoding = _SECONDS_PER_CELL * len(self.view.columns) + _SECONDS_PER_BYTE * self.view.item_bytes
        decoding += _SECONDS_PER_CLASS * sum(len(label.names) for label in with_role(self.view.columns, "label"))
        encoding = _PHOTO_SECONDS if self.view.is_picture else 3e-6 * self._width
        per_item = 1e-3 + decoding + encoding + per_label + self.model_seconds
        if self.view.modality == "text":
            per_item += _SECONDS_PER_TEXT_BYTE * self.view.item_bytes
        if self.view.modality == "audio":
            per_item += _CLIP_SECONDS + _SECONDS_PER_CLIP_BYTE * self._mean_item_bytes
        per_pair = 3e-8 + 1e-10 * self._width
        # The search for duplicates compares all pairs of items, so this grows with the square of their number.
        scoring = self.rows * (per_item + per_pair * self.rows)
        loading = _LOADING_SECONDS if self.model_bytes else 0
        return loading + scoring + self.max_submissions * (_SUBMISSION_SECONDS if self._learns else 0)

    @property
    def _learns(self) -> bool:
        """Whether the reference may be large enough for the scorer to run its models and signals."""
        return self.reference_items >= MIN_REFERENCE

    @property
    def _width(self) -> int:
        """The most features of an item."""
        if self.view.modality == "tabular":
            inputs = self.view.content_columns
            return sum(_CATEGORY_FEATURES if each.kind == "category" else math.prod(each.shape) for each in inputs)
        if self.view.modality == "image" and not self.model_bytes:
            return math.prod(self.view.image_shape)
        width = 1024 if self.model_bytes else 512
        return width + 1024 if self.view.has_replies else width

    @property
    def window(self) -> int:
        """The shortest voting window, in seconds, in which a validator can both download and score a full campaign."""
        fetching = self.max_submissions / FETCHES_PER_SECOND + self._download_bytes / LINK_BYTES_PER_SECOND
        return math.ceil(fetching + TIME_MARGIN * self.compute_seconds)

    def check(self, window: int) -> None:
        """Raise InvalidTermsError if a validator cannot download and score a full campaign within `window` seconds."""
        size = f"{self.max_submissions} submissions with {self.submitted_items} items"
        if window < self.window:
            raise InvalidTermsError(
                f"a window of {window} s is too short to score {size}",
                expected=f"at least {self.window} s",
                remedy=f"raise --window, or {_SMALLER}",
            )

    def check_ceilings(self, ceilings: Ceilings) -> None:
        """Raise JobTooLargeError if a full campaign needs more memory or disk than validators are required to have."""
        ceilings.check(_SMALLER, memory=self.memory_bytes, disk=self.disk_bytes)


def plan_capacity(empty: Capacity, wanted: int, window: int | None, ceilings: Ceilings) -> Capacity:
    """Choose how many submissions and items a campaign admits, within what its validators can score.

    A campaign admits 2 to 16 times the items that it pays for, because some submitted items are rejected. It admits
    more than twice as many only as far as `window` and `ceilings` allow.

    Args:
        empty: The campaign's properties, with zero for each limit that is to be chosen. The default `max_items` is at
            most half of all admitted items. The default `max_submissions` is twice `wanted`, so that people can submit
            one item at a time, or fewer if validators could not score so many.
        wanted: The number of items that the reward pays for.
        window: The seconds in which validators must score the campaign, or None to aim at `PREFERRED_WINDOW`.
        ceilings: The memory and the disk space that the network requires its validators to have.

    Returns:
        A copy of `empty` with all limits filled in.
    """
    if empty.max_submissions:
        return _plan_room(empty, wanted, window, ceilings)
    # Fees rise steeply in the second half of the submissions, so honest contributors should need only the first.
    submissions = min(LEAST_ROOM * wanted, MAX_SUBMISSIONS)
    while submissions > MIN_SUBMISSIONS:
        capacity = _plan_room(replace(empty, max_submissions=submissions), wanted, window, ceilings)
        try:
            capacity.check(window or capacity.window)
            capacity.check_ceilings(ceilings)
        except InvalidTermsError, JobTooLargeError:
            submissions //= 2
        else:
            return capacity
    return _plan_room(replace(empty, max_submissions=MIN_SUBMISSIONS), wanted, window, ceilings)


def _plan_room(empty: Capacity, wanted: int, window: int | None, ceilings: Ceilings) -> Capacity:
    memory = min(DEFAULT_MEMORY_BYTES, ceilings.memory)

    def with_room(total: int) -> Capacity:
        max_items = empty.max_items or min(DEFAULT_MAX_ITEMS, total // LEAST_ROOM)
        return replace(empty, max_items=max_items, max_total_items=total)

    def exceeds(total: int) -> bool:
        capacity = with_room(total)
        is_too_large = capacity.memory_bytes > memory or capacity.disk_bytes > ceilings.disk
        return is_too_large or capacity.window > (window or PREFERRED_WINDOW)

    least = LEAST_ROOM * max(wanted, empty.max_items)
    most = min(MOST_ROOM * wanted, MAX_TOTAL_ITEMS)
    # The needs grow with the number of items, so a binary search finds the largest number that fits.
    return with_room(least + bisect_left(range(least + 1, most + 1), True, key=exceeds))
