"""Convert the untyped cells of records to the values of typed columns."""

import ast
import json
import math
import re
import unicodedata
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import audio, dates, items, unicode
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.readers.conversations import to_messages, to_tools
from hydra_node.datasets.spelling import find_name, spelling_key, without_stray_marks

SINGLE_KINDS = ("category", "number", "text")
"""The kinds of columns whose cells hold one name or number."""
NULLS = frozenset({"NaN", "nan", "NAN", "NULL", "Null", "null", "<NA>", "#N/A", "\\N"})
"""The spellings that programs write for a missing value.

A row with such a label counts as unlabeled, unless the file declares a class of that name.
"""
MISSING = NULLS | {"", "NA", "N/A", "n/a", "NaT", "None", "?"}
"""The spellings that mean a missing value in a column of numbers.

`NULLS` has fewer, because in a column of categories "None" can be a real answer, and "NA" a country code.
"""
MAX_NAME = 200
_FORMULA_SIGNS = ("=", "+", "-", "@")
_AFTER_SEMICOLON = re.compile(r';(?="*[=+@-])')
_NUMBER = re.compile(r"[-+]?((\d++\.?\d*|\.\d+|(\d+|\d{1,3}(\.\d{3})+),\d+)(e[-+]?\d+)?|inf|infinity)", re.A | re.I)
_SPACED_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}([ \u00a0\u2009\u202f]\d{3})+([.,]\d+)?", re.A)
_SIGNS = str.maketrans("\u2212\uff0d\u066b\uff0e", "--..", "\u066c")
"""Other scripts' minus signs and decimal points. The Arabic thousands separator is dropped."""
MAX_FLOAT32 = float(np.finfo(np.float32).max)
_ITEM = re.compile(r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|-?\d++(?:\.\d*+)?+|true|false|True|False""")
_WRITTEN_LIST = re.compile(rf"\s*+\[\s*+(?:(?:{_ITEM.pattern})[,\s]*+)*+\]\s*+")


@dataclass(frozen=True)
class Recording:
    """A table's cell that holds sound, which is decoded only when it is needed.

    Attributes:
        decode: Returns the samples, or raises InvalidDataError.
        name: The audio file's name, if there is one.
        times: For a part of a file, the cells that delimit it.
        source: For a part of a file, an ID of that file which does not reveal its name.
        span: For a part of a file, where it lies. None if the times cannot be read, which `decode` then explains.
        channel: The only channel of the file that is decoded, if the speaker has one.
    """

    decode: Callable[[], audio.Clip] = field(repr=False)
    name: str = ""
    times: tuple[str, ...] = ()
    source: str = ""
    span: audio.Excerpt | None = None
    channel: int | None = None


class UnreadFile(str):
    """A table's cell that names a file which could not be loaded: it is absent, too large, or no photo or recording."""

    __slots__ = ()


class MissingLabelError(ValueError):
    """A row has no label."""


class NotANumberError(ValueError):
    """A cell among numbers holds something else, such as "-" or "<0.5"."""


def to_text(value: Any) -> str:
    """Return any value as a string, which is empty if the value is missing."""
    if isinstance(value, str):
        return value
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    value = value.tolist() if isinstance(value, np.ndarray) else value
    return json.dumps(value, ensure_ascii=False, default=str) if isinstance(value, list | dict | bool) else str(value)


@lru_cache(4096)
def parse(text: str) -> tuple[str, float | None]:
    """Normalize the text of a short cell, and return it together with its value as a number, or None if it is no
    number.

    A number may have the digits of any script. Its normalized text has ASCII digits, so "১৮" and "18" are one name.
    Spaces may separate its thousands.
    """
    name = unicode.normalize("NFC", without_stray_marks(text), portable=False)
    plain = name if name.isascii() else "".join(str(unicodedata.decimal(c, c)) for c in name.translate(_SIGNS))
    if _SPACED_NUMBER.fullmatch(plain):
        return name, float("".join(plain.split()).replace(",", "."))
    if not _NUMBER.fullmatch(plain):
        return name, None
    digits = plain.replace(".", "").replace(",", ".") if "," in plain else plain
    return plain.removesuffix(".0") or "0", float(digits)


def is_date(name: str) -> bool:
    """Return whether a cell's normalized text is a date, perhaps with a time of day."""
    return bool(dates.date_readings(name))


def is_number_or_date(name: str) -> bool:
    """Return whether a cell's normalized text is a number or a date."""
    return parse(name)[1] is not None or is_date(name)


def converter(column: Column) -> Callable[[Any], Any]:
    """Return a function that converts a raw cell of a user's file to the type of `column`.

    The function returns None for a missing value where one is allowed, and raises ValueError or TypeError with the
    reason if the cell does not fit.
    """
    if column.role == "tools":
        return to_tools
    converters: dict[str, Callable[[Any], Any]] = {
        "text": to_text,
        "number": partial(_to_date, column.date) if column.date else _to_number,
        "category": partial(_to_category, column.names, index_spellings(column.names)),
        "image": to_image,
        "audio": _to_clip,
        "messages": partial(to_messages, is_prompt=column.role == "prompt"),
        "array": partial(_to_array, column),
    }
    is_open = column.kind == "category" and column.shape and column.role != "label"
    convert = to_name if is_open else converters[column.kind]
    optional = items.is_optional(column)

    def checked(value: Any) -> Any:
        is_absent = value is None or (column.kind in ("image", "audio") and value == "")
        result = None if is_absent else convert(value)
        if result is None and column.role == "label":
            raise MissingLabelError("the row has no label")
        if result is None and not optional:
            raise ValueError(f"the row has no {column.kind if column.role == 'input' else column.role}")
        if result is None and column.role == "prompt" and column.kind == "text":
            return ""
        return result

    return checked


def to_image(value: Any) -> bytes:
    """Return the image file in a cell that holds bytes or a Hugging Face `Image` struct. Raises TypeError otherwise."""
    data = value.get("bytes") if isinstance(value, dict) else value
    if not isinstance(data, bytes):
        raise TypeError(f"{to_text(value)[:60]!r} is not an image")
    return data


def _to_clip(value: Any) -> audio.Clip:
    if not isinstance(value, Recording):
        raise TypeError(f"{to_text(value)[:60]!r} is not a recording in the data's folder")
    return value.decode()


def _to_number(value: Any) -> float | None:
    name, number = parse(to_text(value))
    if name not in MISSING and (number is None or abs(number) > MAX_FLOAT32):
        raise NotANumberError(f"{name[:60]!r} is not a finite number")
    return number


def _to_date(order: dates.DateOrder, value: Any) -> float | None:
    name = to_name(value)
    return None if name in MISSING else float(dates.parse_date(name, order))


def to_name(value: Any) -> str:
    """Return a raw cell as the normalized text under which it counts as a category: 7.0 and " 7" become "7"."""
    return parse(to_text(value))[0]


def name_of(column: Column, cell: Any) -> str:
    """Return a stored number or text as normalized text, a category as its name, and a missing value as ""."""
    if cell is not None and column.kind == "category":
        return str(column.names[cell])
    return to_name(cell)


def defuse_formula(text: str) -> str:
    """Put an apostrophe wherever a spreadsheet would begin a formula in an untrusted text of a CSV file.

    That is at its start, and also after a semicolon, at which many countries' spreadsheets divide cells.
    """
    defused = _AFTER_SEMICOLON.sub(";'", text) if ";" in text else text
    return f"'{defused}" if text.lstrip().startswith(_FORMULA_SIGNS) else defused


def index_spellings(names: Sequence[str]) -> dict[str, int]:
    """Return the index of each category for `find_name`. Booleans have each usual spelling: true, True and TRUE."""
    indices = {name: index for index, name in enumerate(names)}
    for index, name in enumerate(names):
        indices.setdefault(spelling_key(name), index)
        if name.lower() in ("true", "false"):
            for spelling in (name.lower(), name.title(), name.upper()):
                indices.setdefault(spelling, index)
    return indices


def _to_category(names: Sequence[str], indices: dict[str, int], value: Any) -> int | None:
    name, _ = parse(to_text(value))
    index = find_name(indices, name)
    if index is None and name not in MISSING:
        raise ValueError(f"{name[:60]!r} is not one of {abbreviate(names)}")
    return index


def _to_array(column: Column, value: Any) -> NDArray[Any]:
    array = np.asarray(value)
    if array.shape not in (column.shape, (math.prod(column.shape),)) or array.dtype.kind not in "biuf":
        raise ValueError(f"got shape {list(array.shape)} of {array.dtype}, not numbers of shape {list(column.shape)}")
    with np.errstate(invalid="ignore", over="ignore"):
        stored = array.astype(column.dtype)
    if column.dtype == "uint8" and (stored != array).any():
        raise ValueError("values are not integers in 0..255")
    if not np.isfinite(stored).all():
        raise ValueError("values are not finite")
    return stored.reshape(column.shape)


def is_list(value: Any) -> bool:
    """Return whether a value is a list, or a flat list as JSON, Python or NumPy writes it into a CSV file."""
    if isinstance(value, str):
        return _WRITTEN_LIST.fullmatch(value) is not None
    return isinstance(value, list | np.ndarray)


def list_length(value: Any) -> int:
    """Return the number of items in a value for which `is_list` holds."""
    if isinstance(value, str):
        return len(_ITEM.findall(value))
    return value.size if isinstance(value, np.ndarray) else len(value)


def without_list(value: Any) -> Any:
    """Unwrap a cell that is a list of one item, even if it is written as text. An empty list gives None.

    Any other value is returned as it is. Raises ValueError if the written item cannot be parsed.
    """
    if not is_list(value) or list_length(value) > 1:
        return value
    if not list_length(value):
        return None
    if isinstance(value, str):
        return _read_item(_ITEM.findall(value)[0])
    return value.item() if isinstance(value, np.ndarray) else value[0]


def _read_item(literal: str) -> Any:
    with suppress(ValueError):  # not JSON
        return json.loads(literal)
    try:
        return ast.literal_eval(literal)  # runs no code, and `_ITEM` admits only one string, number or boolean
    except SyntaxError as error:
        raise ValueError(f"{literal[:60]!r} is not a valid list item") from error
