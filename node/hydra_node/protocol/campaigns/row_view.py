"""Reduce a campaign's encoded rows to the uniform parts that the scorer compares.

A row holds all that a job trains on. Scoring needs less: one class, and either one text, one picture of a fixed size,
one recording, or the cells of a table. This view of a row follows from the policy's columns alone, and never changes
the dataset.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray
from PIL import Image

from hydra_node.datasets import cells, dates, images, items, judgments, unicode
from hydra_node.datasets.columns import ChatMessage, Column, check_columns, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Cells, Item

MIN_PICTURE_SIDE = 24
_TEXT_KINDS = frozenset({"text", "messages"})
_TABLE_KINDS = frozenset({"number", "category", "array"})
_CONTENT_ROLES = ("input", "prompt", "completion")
_KINDS_BY_ROLE = {
    "input": {*_TEXT_KINDS, *_TABLE_KINDS, "image", "audio"},
    "label": {"category", "number"},
    "prompt": {"text", "messages", "image", "audio"},
    "completion": {"text", "messages"},
    "system": {"text"},
    "tools": {"text"},
    "rejected": set(),  # preference pairs follow from judgments, and no contributor gives them
    "unused": {"category", "number"},
}

Modality = Literal["tabular", "image", "text", "audio"]


@dataclass(frozen=True)
class RowView:
    """Reads a campaign's encoded rows (items) for the scorer: their class, text, pixels or table cells.

    Methods expect items that have passed `is_well_formed`, unless they say otherwise.

    Attributes:
        columns: The campaign's columns.
    """

    columns: tuple[Column, ...]

    def check(self) -> None:
        """Check that a campaign can collect rows with these untrusted columns, and that a job could train on them.

        Raises:
            InvalidDataError: A column's kind does not suit its role, or the columns mix kinds of input.
            MalformedManifestError: A column is malformed.
        """
        check_columns(self.columns)
        items.max_bytes(self.columns)
        for column in self.columns:
            # Only somebody who speaks can be prompted by a picture or a recording.
            is_misplaced = column.role == "prompt" and column.kind not in _TEXT_KINDS and not self.has_free_speech
            if column.kind not in _KINDS_BY_ROLE[column.role] or is_misplaced:
                raise InvalidDataError(f"column {column.name[:80]!r}: {column.kind} cannot have the role {column.role}")
            has_classes = column.role == "label" and column.kind != "number"
            if has_classes and not 1 <= len(column.names) <= items.MAX_CLASSES:
                raise InvalidDataError("invalid label", expected=f"1 to {items.MAX_CLASSES:,} classes")
        kinds = {column.kind for column in self.content_columns}
        is_uniform = len(self.content_columns) == 1 or kinds <= _TEXT_KINDS or kinds <= _TABLE_KINDS
        if not kinds or not is_uniform or len(with_role(self.columns, "label")) > 1:
            raise InvalidDataError(
                "no job can train on these columns",
                expected="texts, a table, one image or one recording, and at most one label",
            )

    @cached_property
    def content_columns(self) -> tuple[Column, ...]:
        """The columns compared to find duplicates: the recording if there is one, and otherwise inputs and texts.

        Labels, groups, system prompts, transcripts and what a speaker was asked only describe that content.
        """
        return self._recordings or tuple(column for column in self.columns if column.role in _CONTENT_ROLES)

    @cached_property
    def has_free_speech(self) -> bool:
        """Whether each item is a recording without a transcript, such as the answer to a picture or a question."""
        return bool(self._recordings) and not with_role(self.columns, "completion")

    @cached_property
    def has_judgments(self) -> bool:
        """Whether each item is a person's judgment of two answers to a prompt."""
        return judgments.are_judgments(self.columns)

    @cached_property
    def _recordings(self) -> tuple[Column, ...]:
        return tuple(column for column in with_role(self.columns, "input") if column.kind == "audio")

    @cached_property
    def unchecked_columns(self) -> tuple[Column, ...]:
        """The label columns that validators cannot verify: those that are no category, and all labels of recordings.

        If there are any, every accepted item is marked as *unchecked*. The unchecked items of uninvited contributors
        can earn only a part of the budget.
        """
        if self.modality == "audio":
            return tuple(with_role(self.columns, "label"))  # the classes of speech are its transcripts
        return tuple(column for column in with_role(self.columns, "label") if column.kind != "category")

    @cached_property
    def modality(self) -> Modality:
        """The kind of data in the rows: "text", "image", "audio" or "tabular". A single grid of bytes is an image."""
        first, *others = self.content_columns
        if first.kind == "audio":
            return "audio"
        if first.kind in _TEXT_KINDS:
            return "text"
        is_grid = first.kind == "array" and first.dtype == "uint8" and len(first.shape) > 1 and not others
        return "image" if first.kind == "image" or is_grid else "tabular"

    @property
    def image_shape(self) -> tuple[int, ...]:
        """The shape, (height, width) or (height, width, channels), at which the scorer compares images."""
        return self.content_columns[0].shape

    @property
    def is_picture(self) -> bool:
        """Whether the items are grayscale or RGB images that are large enough for a pretrained image encoder."""
        shape = self.image_shape
        return self.modality == "image" and shape[2:] in ((), (3,)) and min(shape[:2]) >= MIN_PICTURE_SIDE

    @property
    def has_replies(self) -> bool:
        """Whether each item is a conversation or several texts, such as a question and its answer.

        Validators can then check that the reply belongs to the text before it.
        """
        columns = self.content_columns
        return self.modality == "text" and (len(columns) > 1 or columns[0].kind == "messages")

    @cached_property
    def class_column(self) -> Column | None:
        """The label column if it assigns each row a class, or None if there is no label or it is a number."""
        return next((column for column in with_role(self.columns, "label") if column.kind == "category"), None)

    @property
    def class_names(self) -> tuple[str, ...]:
        """The name of each class, in the order of the class indices. It is empty if the rows have no class label."""
        return self.class_column.names if self.class_column else ()

    @property
    def classes(self) -> int:
        """The number of classes, or 1 if the rows have no class label."""
        return max(1, len(self.class_names))

    @cached_property
    def item_bytes(self) -> int:
        """The maximum size in bytes of one encoded item with these columns."""
        return items.max_bytes(self.columns)

    @cached_property
    def text_bytes(self) -> int:
        """The maximum number of UTF-8 bytes in all text columns of one item, except a column of system prompts."""
        return sum(column.shape[0] for column in self._text_columns)

    def is_well_formed(self, item: Item) -> bool:
        """Return whether untrusted bytes decode as a row with the campaign's columns, within the size limit.

        If the row has text columns, the last of them, such as the answer to a question, must not be blank.
        """
        # The size is checked first, so that an oversized item is never decoded.
        if len(item) > self.item_bytes:
            return False
        try:
            values = items.decode(self.columns, item)
        except InvalidDataError:
            return False
        if self.has_judgments:  # most have no written answer
            return True
        return not self._text_columns or any(text.strip() for _, text in _turns(self._text_columns[-1:], values))

    def cells(self, item: Item) -> Cells:
        """Decode an item into its values, by column name."""
        return items.parse(self.columns, item)

    def label(self, item: Item) -> int:
        """Return the index of an item's class, or 0 if the rows have no class label."""
        if self.class_column is None:
            return 0
        return self._class_indices[items.split(self.columns, item)[self.class_column.name]]

    def labels(self, found: Sequence[Item]) -> NDArray[np.int64]:
        """Return the class index of each of the `n` items `found`, as an array of shape (n,)."""
        return np.array([self.label(item) for item in found], np.int64)

    def content(self, item: Item) -> bytes:
        """Return an item's content without its label and groups, as bytes that are equal for exact duplicates."""
        if any(column.kind == "messages" for column in self.content_columns):
            turns = _turns(self.content_columns, self.cells(item))
            return msgspec.json.encode([(role, text) for role, text in turns if role != "system"])
        encoded = items.split(self.columns, item)
        parts = [encoded[column.name] for column in self.content_columns]
        return items.join(parts) if len(parts) > 1 else parts[0] or b""

    def content_digest(self, item: Item) -> bytes:
        """Return the SHA-256 of an item's content without its label and groups, which identifies exact duplicates."""
        return hashlib.sha256(self.content(item)).digest()

    def text(self, item: Item) -> str:
        """Return an item's texts and chat messages as one string, joined by newlines.

        System prompts are left out. Some checks read only the first words, so a fluent one would hide any nonsense.
        """
        return _lines(text for role, text in _turns(self._text_columns, self.cells(item)) if role != "system")

    def prompt_and_reply(self, item: Item) -> tuple[str, str]:
        """Split an item's text into its prompt and its reply.

        The reply is the last text column or, if that column is a conversation, the assistant's messages in it.
        """
        values = self.cells(item)
        *earlier, last = self._text_columns
        prompt = [text for role, text in _turns(earlier, values) if role != "system"]
        reply = []
        for role, text in _turns([last], values):
            if role == "assistant" or last.kind != "messages":
                reply.append(text)
            elif role != "system":
                prompt.append(text)
        return _lines(prompt), _lines(reply)

    def system_prompts(self, item: Item) -> set[str]:
        """Return a chat item's system prompts and lists of tools. Jobs train on them, but no check reads them."""
        columns = [each for each in self.columns if each.kind == "messages" or each.role in ("system", "tools")]
        if not columns:
            return set()
        return {text for role, text in _turns(columns, self.cells(item)) if text and role in ("system", "tools")}

    def pixels(self, item: Item) -> NDArray[np.uint8]:
        """Return an item's image as an array of bytes, resized to `image_shape`."""
        pixels: NDArray[np.uint8] = self.cells(item)[self.content_columns[0].name]
        if pixels.shape == self.image_shape:
            return pixels
        return images.to_pixels(Image.fromarray(pixels), self.image_shape)

    def table(self, found: Sequence[Item]) -> tuple[NDArray[np.float32], NDArray[np.object_]]:
        """Return the input columns of the `n` tabular items `found` as two arrays, in the order of the columns.

        Returns:
            The unscaled numbers, of shape (n, p), with arrays flattened and NaN for a missing value; and the names of
            the categories, of shape (n, q), with "" for a missing value.
        """
        numeric = [column for column in self.content_columns if column.kind != "category"]
        named = [column for column in self.content_columns if column.kind == "category"]
        width = sum(math.prod(column.shape) if column.kind == "array" else 1 for column in numeric)
        numbers = np.empty((len(found), width), np.float32)
        names = np.empty((len(found), len(named)), object)
        for place, values in enumerate(map(self.cells, found)):
            numbers[place] = [number for column in numeric for number in _numbers(column, values[column.name])]
            names[place] = [values[column.name] or "" for column in named]
        return numbers, names

    @cached_property
    def _text_columns(self) -> list[Column]:
        if self.has_free_speech:  # a question is not what its answer says
            return []
        return [column for column in self.columns if column.kind in _TEXT_KINDS and column.role in _CONTENT_ROLES]

    @cached_property
    def _class_indices(self) -> dict[bytes | None, int]:
        return {name.encode(): index for index, name in enumerate(self.class_names)}


def written_texts(columns: Sequence[Column], values: Cells) -> list[str]:
    """Return every free text in a row: texts, chat messages and category names, but no label."""
    written = [column for column in columns if column.kind in _TEXT_KINDS or cells.accepts_new_categories(column)]
    return [text for _, text in _turns(written, values) if text]


def _turns(columns: Sequence[Column], values: Cells) -> Iterator[tuple[str, str]]:
    """Yield each text with the role of its message, or else of its column."""
    for column in columns:
        value = values[column.name]
        if value is None:
            continue
        if column.kind == "messages":
            yield from ((message["role"], message_text(message)) for message in value)
        else:
            yield column.role, value


def message_text(message: ChatMessage) -> str:
    """Return a chat message's content and any further fields as one text, since a model may be shown them all."""
    fields = [value for name, value in message.items() if name != "role" and value]
    return "\n".join(each if isinstance(each, str) else msgspec.json.encode(each).decode() for each in fields)


def _lines(texts: Iterable[str]) -> str:
    """Join texts so that every Python release reads them alike."""
    return unicode.mask_new_characters("\n".join(filter(None, texts)))


def _numbers(column: Column, value: Any) -> list[float]:
    if column.kind == "array":
        return list(value.ravel().tolist())
    if value is None:
        return [math.nan]
    # A date counts by its place in the week. New data is later than any reference, and no less typical for it.
    return [value % dates.WEEK / dates.DAY if column.date else value]
