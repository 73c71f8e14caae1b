"""What the scorer sees of a campaign's rows.

A row holds all that a job trains on. Scoring needs less, in a uniform shape: one class, and one text, one picture of a
fixed size, or the cells of a table. The view follows from the policy's columns alone, and never changes the dataset.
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

from hydra_node.datasets import cells, images, items, unicode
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
    "prompt": {"text", "messages"},
    "completion": {"text", "messages"},
    "system": {"text"},
    "unused": {"category", "number"},
}

Modality = Literal["tabular", "image", "text", "audio"]


@dataclass(frozen=True)
class RowView:
    """The scorer's view of items with these `columns`. Methods take well-formed items, unless they say otherwise."""

    columns: tuple[Column, ...]

    def check(self) -> None:
        """Raise InvalidDataError or MalformedManifestError unless a campaign can collect these untrusted columns."""
        check_columns(self.columns)
        items.max_bytes(self.columns)
        for column in self.columns:
            if column.kind not in _KINDS_BY_ROLE[column.role]:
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
        """The columns that make a row new. Labels, groups, system prompts and transcripts only describe them."""
        recordings = tuple(column for column in self.columns if column.kind == "audio")
        return recordings or tuple(column for column in self.columns if column.role in _CONTENT_ROLES)

    @cached_property
    def unchecked_columns(self) -> tuple[Column, ...]:
        """The inputs and targets that no signal judges. If there are any, every accepted item is unchecked."""
        if self.modality == "audio":
            return tuple(with_role(self.columns, "label"))  # the classes of speech are its transcripts
        return tuple(column for column in with_role(self.columns, "label") if column.kind != "category")

    @cached_property
    def modality(self) -> Modality:
        """How validators compare items. A single grid of bytes is an image."""
        first, *others = self.content_columns
        if first.kind == "audio":
            return "audio"
        if first.kind in _TEXT_KINDS:
            return "text"
        is_grid = first.kind == "array" and first.dtype == "uint8" and len(first.shape) > 1 and not others
        return "image" if first.kind == "image" or is_grid else "tabular"

    @property
    def image_shape(self) -> tuple[int, ...]:
        """The shape at which images are compared."""
        return self.content_columns[0].shape

    @property
    def is_picture(self) -> bool:
        """Whether items are grayscale or RGB images that are large enough to be aligned and embedded."""
        shape = self.image_shape
        return self.modality == "image" and shape[2:] in ((), (3,)) and min(shape[:2]) >= MIN_PICTURE_SIDE

    @property
    def has_replies(self) -> bool:
        """Whether items are conversations or several texts, whose last part must fit the rest."""
        columns = self.content_columns
        return self.modality == "text" and (len(columns) > 1 or columns[0].kind == "messages")

    @cached_property
    def class_column(self) -> Column | None:
        """The label, if it gives each row one class."""
        return next((column for column in with_role(self.columns, "label") if column.kind == "category"), None)

    @property
    def class_names(self) -> tuple[str, ...]:
        """The name of each class; empty without a `class_column`."""
        return self.class_column.names if self.class_column else ()

    @property
    def classes(self) -> int:
        """The number of classes. Without a `class_column`, all items are in one."""
        return max(1, len(self.class_names))

    @cached_property
    def item_bytes(self) -> int:
        """The size of the largest item."""
        return items.max_bytes(self.columns)

    @cached_property
    def text_bytes(self) -> int:
        """The most UTF-8 bytes in the columns that `text` reads."""
        return sum(column.shape[0] for column in self._text_columns)

    def is_well_formed(self, item: Item) -> bool:
        """Return whether untrusted bytes are a row of this campaign whose last text, if it has any, is not blank."""
        if len(item) > self.item_bytes:
            return False
        try:
            values = items.decode(self.columns, item)
        except InvalidDataError:
            return False
        return not self._text_columns or any(text.strip() for _, text in _turns(self._text_columns[-1:], values))

    def cells(self, item: Item) -> Cells:
        """Return all values of an item."""
        return items.parse(self.columns, item)

    def label(self, item: Item) -> int:
        """Return the index of an item's class."""
        if self.class_column is None:
            return 0
        return self._class_indices[items.split(self.columns, item)[self.class_column.name]]

    def labels(self, found: Sequence[Item]) -> NDArray[np.int64]:
        """Return the class indices (n,) of `n` items."""
        return np.array([self.label(item) for item in found], np.int64)

    def content(self, item: Item) -> bytes:
        """Return the bytes that an item shares with its exact copies, whatever labels and groups those claim."""
        if any(column.kind == "messages" for column in self.content_columns):
            turns = _turns(self.content_columns, self.cells(item))
            return msgspec.json.encode([(role, text) for role, text in turns if role != "system"])
        encoded = items.split(self.columns, item)
        parts = [encoded[column.name] for column in self.content_columns]
        return items.join(parts) if len(parts) > 1 else parts[0] or b""

    def content_digest(self, item: Item) -> bytes:
        """Return the SHA-256 of an item's `content`, by which exact copies are found without holding every item."""
        return hashlib.sha256(self.content(item)).digest()

    def text(self, item: Item) -> str:
        """Return an item's texts and messages as lines.

        System prompts are left out. Some signals read only the first words, so a fluent one would hide any nonsense.
        """
        return _lines(text for role, text in _turns(self._text_columns, self.cells(item)) if role != "system")

    def prompt_and_reply(self, item: Item) -> tuple[str, str]:
        """Divide an item's `text`. The reply is the last column or, in a conversation, its assistant's messages."""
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
        """Return the system prompts of an item. Jobs train with them, but no signal reads them."""
        columns = [each for each in self.columns if each.kind == "messages" or each.role == "system"]
        if not columns:
            return set()
        return {text for role, text in _turns(columns, self.cells(item)) if text and role == "system"}

    def pixels(self, item: Item) -> NDArray[np.uint8]:
        """Return an item's image, stretched to `image_shape`."""
        pixels: NDArray[np.uint8] = self.cells(item)[self.content_columns[0].name]
        if pixels.shape == self.image_shape:
            return pixels
        return images.to_pixels(Image.fromarray(pixels), self.image_shape)

    def table(self, found: Sequence[Item]) -> tuple[NDArray[np.float32], NDArray[np.object_]]:
        """Return the inputs of `n` rows of a table, in the order of its columns.

        Returns:
            The unscaled numbers (n, p), with arrays flattened and NaN for a gap, and the names of the categories
            (n, q), with "" for a gap.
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
        return [column for column in self.columns if column.kind in _TEXT_KINDS and column.role in _CONTENT_ROLES]

    @cached_property
    def _class_indices(self) -> dict[bytes | None, int]:
        return {name.encode(): index for index, name in enumerate(self.class_names)}


def written_texts(columns: Sequence[Column], values: Cells) -> list[str]:
    """Return all that a contributor has written into a row: texts, messages, and categories other than its label."""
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
    """Return a message's content with its further fields, which a chat template may show to the model too."""
    fields = [str(value) for name, value in message.items() if name != "role" and value]
    return "\n".join(fields)


def _lines(texts: Iterable[str]) -> str:
    """Join texts so that every Python release reads them alike."""
    return unicode.mask_new_characters("\n".join(filter(None, texts)))


def _numbers(column: Column, value: Any) -> list[float]:
    if column.kind == "array":
        return list(value.ravel().tolist())
    if value is None:
        return [math.nan]
    return [value]
