"""The description of a dataset's columns: their names, the kinds of their values and their roles in training."""

import math
import re
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, NotRequired, TypedDict, get_args

import msgspec

from hydra_node.datasets.dates import DateOrder
from hydra_node.datasets.errors import MalformedManifestError
from hydra_node.datasets.spelling import spelling_key

if TYPE_CHECKING:
    from numpy.typing import NDArray

MAX_COLUMNS = 10_000
MAX_ROW_BYTES = 64 * 1024 * 1024
MISSING_GROUP = "(missing)"
"""The name of the group of rows that have no value in a column."""

LabelKind = Literal["category", "number"]
ListKind = Literal["words", "categories", "tags"]
"""The kinds of columns that only datasets of Hydra 0.5 have. They can be exported, but not collected or trained on."""
LIST_KINDS = get_args(ListKind)
Kind = Literal["text", "messages", "image", "audio", "array", "tokens", LabelKind, ListKind]
Role = Literal["input", "label", "prompt", "completion", "rejected", "system", "tools", "unused"]
"""How training uses a column. `system` and `tools` are a conversation's system prompt and JSON list of tool schemas.

`rejected` is an answer to which people preferred the row's `completion`.
"""

LANGUAGE_NAME = re.compile(r"\w[\w '\u2019()-]{0,39}")
"""What the name of a language may consist of. It enters the prompts, the card and the script of a translator."""

Row = dict[str, Any]
"""Values by column name. A missing value is None. Otherwise the type follows the column's kind:

text: `str`; messages: `list[Message]`; image: the encoded file as `bytes`; number: `float`;
category: an index into `names`; array: a read-only ndarray; tokens: a read-only 1-D int32 ndarray of any length;
audio: a clip, which is a read-only 1-D int16 ndarray of up to 30 seconds at 16 kHz (see `audio`);
words: `list[str]`; categories: a list of indices into `names`; tags: a list with such an index for each word.
"""


class ColumnValues(NamedTuple):
    """The values of one column in some rows. That of row `i` is `distinct[codes[i]]`, with a type as in a `Row`.

    Numbers are an array of float64, in which NaN is a missing value. Other values are an array of objects.
    """

    distinct: NDArray[Any]
    codes: NDArray[Any]

    def take(self, rows: NDArray[Any]) -> ColumnValues:
        """Return the values of some of the rows."""
        return ColumnValues(self.distinct, self.codes[rows])

    def to_list(self) -> list[Any]:
        """Return the value of each row, or None if it is missing."""
        values = self.distinct[self.codes].tolist()
        return list(values) if self.distinct.dtype == object else [None if math.isnan(v) else v for v in values]


class ToolCall(TypedDict):
    """An assistant's call of a tool. `function` has the tool's `name`, and the call's `arguments` as a mapping."""

    id: NotRequired[str]
    type: str
    function: dict[str, Any]


class ChatMessage(TypedDict):
    """One turn of a conversation, as transformers' chat templates read it."""

    role: str
    content: str
    reasoning_content: NotRequired[str]
    tool_calls: NotRequired[list[ToolCall]]
    tool_call_id: NotRequired[str]
    name: NotRequired[str]


class Column(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """The description of one column of a dataset: its name, the type of its values and its role in training.

    Attributes:
        name: The name, which is unique within the dataset.
        kind: The type of the values. See `Row`.
        role: How training uses the column.
        names: For a category, the names of its values: `i` means `names[i]`.
        shape: The shape of an array. For images, texts and messages, the shape used where a fixed size is required:
            `(height, width)` if grayscale, `(height, width, 3)`, or `(UTF-8 bytes,)`. In a campaign it is also a limit:
            on an image's longer side, a recording's samples, or the bytes of a text, conversation or name. The values
            of a category with such a limit are any names, instead of indices.
        dtype: The element type of an array: "uint8", "int32" or "float32".
        mean: Built-in models receive numbers and arrays as `(value - mean) / scale`.
        scale: The divisor in that formula.
        missing: Whether the column has missing values.
        date: Set if the column's numbers are dates, in seconds since 1970. See `dates`.
        language: The name of the texts' language, if the column is one side of a translator's parallel sentences.
    """

    name: str
    kind: Kind
    role: Role = "input"
    names: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()
    dtype: str = ""
    mean: float = 0.0
    scale: float = 1.0
    missing: bool = False
    date: DateOrder | None = None
    language: str = ""

    @cached_property
    def indices(self) -> dict[str, int]:
        """The index of each category by its name. Searching 100,000 `names` for every row would take minutes."""
        return {name: index for index, name in enumerate(self.names)}

    def respell(self, name: str) -> str:
        """Return a category's name as this column spells it, or as it is if the column has no such category.

        In a group column, such as a dialect, the case may differ too. Keyboards and spreadsheets capitalize by
        themselves, which would split a group in two, and cost a contributor any bonus for that group.
        """
        if name in self.indices:
            return name
        key = spelling_key(name)
        return self._spellings.get(key) or self._group_spellings.get(key.casefold()) or name

    @cached_property
    def _spellings(self) -> dict[str, str]:
        return {spelling_key(name): name for name in reversed(self.names)}

    @cached_property
    def _group_spellings(self) -> dict[str, str]:
        """The names of a group column by their case-folded key, or "" where several differ only in case."""
        folded: dict[str, str] = {}
        for key, name in self._spellings.items() if self.role == "unused" else ():
            folded[key.casefold()] = "" if key.casefold() in folded else name
        return folded

    def describe(self) -> str:
        """Return a summary of the type, such as "category (2: cat, dog)"."""
        if self.date:
            return "date" if self.date is DateOrder.EVIDENT else f"date ({self.date})"
        if self.kind == "category":
            return f"{self.kind} ({len(self.names):,}: {abbreviate(self.names)})"
        return f"array {list(self.shape)} of {self.dtype}" if self.kind == "array" else self.kind


def with_role(columns: Sequence[Column], role: Role) -> list[Column]:
    """Return the columns that have `role`, in order."""
    return [column for column in columns if column.role == role]


def abbreviate(names: Sequence[str], limit: int = 8) -> str:
    """Join the first `limit` names with commas for a message, escaping control characters."""
    return ", ".join(repr(name[:80])[1:-1] for name in names[:limit]) + (", ..." if len(names) > limit else "")


def to_node(columns: Sequence[Column]) -> Any:
    """Return the columns as lists and dicts, for dag-cbor or JSON."""
    return msgspec.json.decode(msgspec.json.encode(columns))


def check_columns(columns: Sequence[Column]) -> None:
    """Validate untrusted column descriptions. Raises MalformedManifestError."""
    if not 0 < len(columns) == len({column.name for column in columns}) <= MAX_COLUMNS:
        raise MalformedManifestError("invalid columns", expected=f"1 to {MAX_COLUMNS:,} columns with unique names")
    for column in columns:
        shape = column.shape
        requirements = {
            "shape": len(shape) <= 4 and min(shape, default=1) > 0 and math.prod(shape) <= MAX_ROW_BYTES,
            "image shape": column.kind != "image" or (len(shape) != 1 and shape[2:] in ((), (3,))),
            "dtype": column.kind != "array" or column.dtype in ("uint8", "int32", "float32"),
            "mean or scale": math.isfinite(column.mean) and 0 < column.scale < math.inf,
            "date": not column.date or column.kind == "number",
            "language": not column.language or LANGUAGE_NAME.fullmatch(column.language),
            "names": len(set(column.names)) == len(column.names),
        }
        for field, valid in requirements.items():
            if not valid:
                raise MalformedManifestError(f"column {column.name[:80]!r}: invalid {field}")
