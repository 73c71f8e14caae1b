"""Convert the untyped cells of records to the values of typed columns.

Conversations and tools in the formats of OpenAI and ShareGPT become what transformers' chat templates read.
"""

import ast
import json
import math
import re
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import dates, unicode
from hydra_node.datasets.columns import ChatMessage, Column, DateOrder, ToolCall, abbreviate

_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
KNOWN_FIELDS = frozenset(
    {"role", "from", "content", "value", "name", "tool_calls", "function_call", "tool_call_id", *_REASONING_FIELDS}
)
_CALLERS = ("function_call", "tool_call")  # ShareGPT's speakers whose text is a call
_ROLES = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "ai", *_CALLERS), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}


def to_messages(value: Any) -> list[ChatMessage]:
    """Return the messages of a conversation, which may be written as JSON. Raises ValueError."""
    turns = _parsed(value)
    if not (isinstance(turns, list) and turns and all(isinstance(turn, dict) for turn in turns)):
        raise ValueError('not a conversation such as [{"role": "user", "content": "Hi"}]')
    messages = []
    for number, turn in enumerate(turns, 1):
        try:
            messages.append(_to_message(turn))
        except (ValueError, TypeError, msgspec.ValidationError) as error:
            raise ValueError(f"message {number}: {error}") from error
    return messages


def to_tools(value: Any) -> str:
    """Return the schemas of a row's tools as a JSON list, or "" if it has none. Raises ValueError."""
    tools = []
    for tool in _objects(value):
        is_bare = "name" in tool and "function" not in tool
        tools.append({"type": "function", "function": tool} if is_bare else tool)
    return msgspec.json.encode(tools).decode() if tools else ""


def _to_message(turn: dict[str, Any]) -> ChatMessage:
    speaker = turn.get("role", turn.get("from"))
    if not isinstance(speaker, str):
        raise TypeError("it must have a role")
    speaker = speaker.lower()
    role = _ROLES.get(speaker, speaker)
    content = turn.get("content", turn.get("value"))
    calls = _objects(turn.get("tool_calls") or turn.get("function_call"))
    if speaker in _CALLERS:
        calls += _objects(content)
        content = None
    if calls and role != "assistant":
        raise ValueError("only the assistant can call tools")
    if role == "assistant" and turn.get("weight") == 0:
        raise ValueError("it has weight 0, but every assistant message is trained on")

    optional = {
        "reasoning_content": next(filter(None, map(turn.get, _REASONING_FIELDS)), None),
        "tool_calls": [_to_call(call) for call in calls],
        "tool_call_id": turn.get("tool_call_id"),
        "name": turn.get("name"),
    }
    fields: dict[str, Any] = {"role": role, "content": "" if calls and not content else _to_text(content, role)}
    fields |= {name: value for name, value in optional.items() if value}
    # Encoding rejects unpaired surrogates, and decoding checks the types.
    return msgspec.json.decode(msgspec.json.encode(fields), type=ChatMessage)


def _to_text(content: Any, role: str) -> str:
    if isinstance(content, str):
        return content
    is_parts = isinstance(content, list) and all(isinstance(part, dict) and "text" in part for part in content)
    if role == "tool" and not (is_parts and content and all(part.get("type") == "text" for part in content)):
        return json.dumps(content, ensure_ascii=False)  # a tool may return any value
    if not is_parts:
        raise TypeError("it must have text content or a tool call")
    return "".join(part["text"] for part in content)


def _to_call(given: dict[str, Any]) -> ToolCall:
    function = given.get("function") or given
    if not isinstance(function, dict) or not function.get("name"):
        raise ValueError("a tool call must have a name")
    # OpenAI writes the arguments as JSON text, which a template would quote a second time.
    arguments = _parsed(function.get("arguments") or function.get("parameters") or function.get("args") or {})
    if not isinstance(arguments, dict):
        raise TypeError("the arguments of a tool call must be a JSON object")
    call = ToolCall(type="function", function={"name": function["name"], "arguments": arguments})
    if given.get("id"):
        return {"id": given["id"], **call}
    return call


def _objects(value: Any) -> list[dict[str, Any]]:
    """Return none, one or several JSON objects as a list. The list and each of its items may be written as text."""
    parsed = _parsed(value or []) or []
    items = list(map(_parsed, parsed)) if isinstance(parsed, list) else [parsed]
    if not all(isinstance(item, dict) for item in items):
        raise ValueError("tools and their calls must be JSON objects")
    return items


def _parsed(value: Any) -> Any:
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{value[:60]!r} is not valid JSON") from error


SINGLE_KINDS = ("category", "number", "text")
"""The kinds of columns whose cells hold one name or number."""
NULLS = frozenset({"NaN", "nan", "NAN", "NULL", "Null", "null", "<NA>", "#N/A", "\\N"})
"""What programs write for a missing value. It is a class only if the source declares it as one."""
MISSING = NULLS | {"", "NA", "N/A", "n/a", "NaT", "None", "?"}
"""Spellings of a missing number. Among names, "None" can be an answer and "NA" a country."""
MAX_NAME = 200
_NUMBER = re.compile(r"[-+]?((\d++\.?\d*|\.\d+|(\d+|\d{1,3}(\.\d{3})+),\d+)(e[-+]?\d+)?|inf|infinity)", re.A | re.I)
_MAX_FLOAT32 = float(np.finfo(np.float32).max)
_ITEM = re.compile(r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|-?\d++(?:\.\d*+)?+|true|false|True|False""")
_WRITTEN_LIST = re.compile(rf"\s*+\[\s*+(?:(?:{_ITEM.pattern})[,\s]*+)*+\]\s*+")


class MissingLabelError(ValueError):
    """A row has no label."""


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
    """Return a short string's canonical spelling as a category and, if it is a number, its value."""
    name = unicode.normalize("NFC", text.strip(), portable=False)
    if not _NUMBER.fullmatch(name):
        return name, None
    digits = name.replace(".", "").replace(",", ".") if "," in name else name
    return name.removesuffix(".0") or "0", float(digits)


def converter(column: Column) -> Callable[[Any], Any]:
    """Return a function that converts a value for `column`, or raises ValueError or TypeError with the reason."""
    if column.role == "tools":
        return to_tools
    indices = {name: index for index, name in enumerate(column.names)}
    converters: dict[str, Callable[[Any], Any]] = {
        "text": to_text,
        "number": partial(_to_date, column.date) if column.date else _to_number,
        "category": partial(_to_category, indices),
        "categories": lambda names: sorted(set(_to_indices(indices, names))),
        "tags": partial(_to_indices, indices),
        "words": _to_words,
        "image": to_image,
        "messages": to_messages,
        "array": partial(_to_array, column),
    }
    is_open = column.kind == "category" and column.shape and column.role == "input"
    convert = to_name if is_open else converters[column.kind]
    is_table_cell = column.role == "input" and column.kind in ("number", "category")
    optional = is_table_cell or column.role in ("unused", "prompt", "system")

    def checked(value: Any) -> Any:
        result = None if value is None else convert(value)
        if result is None and column.role == "label":
            raise MissingLabelError("the row has no label")
        if result is None and not optional:
            raise ValueError(f"the row has no {column.kind if column.role == 'input' else column.role}")
        if result is None and column.role == "prompt" and column.kind == "text":
            return ""
        return result

    return checked


def to_image(value: Any) -> bytes:
    """Return the encoded file, given as bytes or as a Hugging Face `Image` struct."""
    data = value.get("bytes") if isinstance(value, dict) else value
    if not isinstance(data, bytes):
        raise TypeError(f"{to_text(value)[:60]!r} is not an image")
    return data


def _to_number(value: Any) -> float | None:
    name, number = parse(to_text(value))
    if name not in MISSING and (number is None or abs(number) > _MAX_FLOAT32):
        raise ValueError(f"{name[:60]!r} is not a finite number")
    return number


def _to_date(order: DateOrder, value: Any) -> float | None:
    name = to_name(value)
    return None if name in MISSING else float(dates.parse(name, order))


def to_name(value: Any) -> str:
    """Return any value's canonical spelling as a category."""
    return parse(to_text(value))[0]


def name_of(column: Column, cell: Any) -> str:
    """Return the canonical spelling of a stored cell of one of the SINGLE_KINDS, or "" if it is missing."""
    if cell is not None and column.kind == "category":
        return str(column.names[cell])
    return to_name(cell)


def _to_category(indices: dict[str, int], value: Any) -> int | None:
    name, _ = parse(to_text(value))
    if name not in indices and name not in MISSING:
        raise ValueError(f"{name[:60]!r} is not one of {abbreviate(list(indices))}")
    return indices.get(name)


def _to_indices(indices: dict[str, int], names: list[str]) -> list[int]:
    for name in names:
        if name not in indices:
            raise ValueError(f"{name[:60]!r} is not one of {abbreviate(list(indices))}")
    return [indices[name] for name in names]


def _to_words(value: Any) -> list[str]:
    words = split(value)
    if not all(isinstance(word, str) for word in words):
        raise TypeError("the words must be strings, not token IDs")
    "".join(words).encode()  # rejects unpaired surrogates
    return words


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


def split(value: Any, separator: str | None = None) -> list[Any]:
    """Return the items of a cell.

    Args:
        value: A list, a text or a single item.
        separator: What divides a text that is not a written list. None stands for whitespace, and "" for nothing.

    Raises:
        ValueError: An item is neither a string nor a number.
    """
    if isinstance(value, str):
        return _split_text(value, separator)
    if isinstance(value, np.ndarray):
        value = value.tolist()
    items = value if isinstance(value, list) else [value]
    for item in items:
        if not isinstance(item, str | int | float):
            raise ValueError(f"{str(item)[:60]} is neither a string nor a number")
    return items


def _split_text(text: str, separator: str | None) -> list[Any]:
    if is_list(text):
        # Item by item, because NumPy writes no commas, and Python would join adjacent strings.
        return [_read_item(item) for item in _ITEM.findall(text)]
    parts = [text] if separator == "" else text.split(separator)
    return [part for part in parts if part.strip()]


def _read_item(literal: str) -> Any:
    with suppress(ValueError):  # not JSON
        return json.loads(literal)
    try:
        return ast.literal_eval(literal)  # runs no code, and `_ITEM` admits only one string, number or boolean
    except SyntaxError as error:
        raise ValueError(f"{literal[:60]!r} is not a valid list item") from error
