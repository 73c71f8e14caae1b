"""Convert conversations and tools in the formats of OpenAI and ShareGPT to what transformers' chat templates read."""

import ast
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from hydra_node.datasets.columns import ChatMessage, ToolCall
from hydra_node.datasets.readers import row_flags

_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
_CONTENT_FIELDS = ("content", "value", "text")
_CALL_FIELDS = ("tool_calls", "function_call")
_KNOWN_FIELDS = frozenset({"role", "from", "name", "tool_call_id", *_CONTENT_FIELDS, *_CALL_FIELDS, *_REASONING_FIELDS})
_PART_FIELDS = ("text", "value", "content", "thinking", "reasoning")
_TEXT_PARTS = ("text", "input_text", "output_text")
_REASONING_PARTS = ("reasoning", "thinking")
_PAIR = ("user", "assistant")
_CALLERS = ("function_call", "tool_call")  # ShareGPT's speakers whose text is a call
_ROLES = {
    "human": "user",
    "prompter": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "chatbot", "ai", *_CALLERS), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}
_SPEAKERS = frozenset({"system", *_ROLES, *_ROLES.values()})
_WRITTEN_OBJECT = re.compile(r"""\s*+\[?\s*+\{\s*+["']""")
_WRITTEN_SPEAKER = re.compile(r"""["'](?:role|from)["']\s*+:""")
_STRING_OR_GAP = re.compile(r"""('(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?)|\}(?=\s++\{)""")
"""A quoted text, or the end of an object after which NumPy writes no comma."""
_MAX_PYTHON_CHARACTERS = 1 << 20  # Python's parser needs hundreds of bytes for each


class _Content(NamedTuple):
    """What the content of a message consists of."""

    text: str
    reasoning: str = ""
    calls: tuple[dict[str, Any], ...] = ()


def find_messages(cell: Any) -> list[dict[str, Any]]:
    """Return the messages in a cell that is one message, or that has some written as text. Otherwise return none.

    A model may also be taught to write JSON with a field `role` or `from`. So the objects count as messages only if one
    has both a usual speaker and something to say.
    """
    if isinstance(cell, str) and not (_WRITTEN_OBJECT.match(cell) and _WRITTEN_SPEAKER.search(cell)):
        return []
    try:
        turns = _objects(cell)
    except ValueError:  # an ordinary text
        return []
    speakers = [str(turn.get("role") or turn.get("from") or "").lower() for turn in turns]
    speaking = (
        each for each, turn in zip(speakers, turns, strict=True) if turn.keys() & {*_CONTENT_FIELDS, *_CALL_FIELDS}
    )
    return turns if all(speakers) and not _SPEAKERS.isdisjoint(speaking) else []


def unread_fields(turn: dict[str, Any]) -> Iterator[str]:
    """Yield the names of those fields of a message, and of its parts, whose values `to_messages` leaves out."""
    if _is_plain(turn):
        return
    yield from _unread(turn, _KNOWN_FIELDS, _CONTENT_FIELDS, _REASONING_FIELDS, _CALL_FIELDS)
    content = _first(turn, _CONTENT_FIELDS)
    for part in content if isinstance(content, list) else ():
        if isinstance(part, dict) and part.get("type") in (*_TEXT_PARTS, *_REASONING_PARTS):
            yield from (f"content.{name}" for name in _unread(part, frozenset({"type", *_PART_FIELDS}), _PART_FIELDS))


def _is_plain(turn: dict[str, Any]) -> bool:
    """Return whether a message has a role and a text and nothing else, as nearly all do. That spares most checks."""
    return len(turn) == 2 and type(turn.get("role")) is str and type(turn.get("content")) is str


def _unread(fields: dict[str, Any], known: frozenset[str], *synonyms: tuple[str, ...]) -> Iterator[str]:
    """Yield the filled fields that are not `known`, and those that differ from an earlier field of the same meaning."""
    filled = {name: value for name, value in fields.items() if value not in (None, "", [], {})}
    yield from (str(name) for name in filled if name not in known)
    for names in synonyms:
        yield from (name for name in names if name in filled and filled[name] != _first(fields, names))


def _first(fields: dict[str, Any], names: tuple[str, ...]) -> Any:
    """Return the value of the first field with one of the `names` that is not empty, or else an empty one or None."""
    present = [fields[name] for name in names if fields.get(name) is not None]
    return next(filter(None, present), present[0] if present else None)


def to_messages(value: Any, *, is_prompt: bool) -> list[ChatMessage]:
    """Convert a conversation in the format of OpenAI or ShareGPT to a list of messages with a `role` and a `content`.

    Args:
        value: One message, or a list of messages or of pairs of a question and its answer. It may be written as text.
        is_prompt: Whether the model only reads these messages. Then there may be none, and their flags do not matter.

    Raises:
        ValueError: The value is no conversation, or a message is malformed or has a flag such as `weight: 0`.
    """
    turns = parse_written(value or [])
    if is_prompt and not turns:
        return []
    if isinstance(turns, dict) and find_messages(turns):
        turns = [turns]
    if isinstance(turns, list) and all(isinstance(pair, list) and len(pair) == len(_PAIR) for pair in turns):
        turns = [{"role": role, "content": text} for pair in turns for role, text in zip(_PAIR, pair, strict=True)]
    if not (isinstance(turns, list) and turns and all(isinstance(turn, dict) for turn in turns)):
        raise ValueError('not a conversation such as [{"role": "user", "content": "Hi"}]')
    messages = []
    for number, turn in enumerate(turns, 1):
        try:
            messages.append(_to_message(turn))
            if not (is_prompt or _is_plain(turn)):
                _refuse_flags(turn, messages[-1]["role"])
        except (ValueError, TypeError, msgspec.ValidationError) as error:
            raise ValueError(f"message {number}: {error}") from error
    return messages


def to_tools(value: Any) -> str:
    """Return the schemas of a row's tools as a JSON list, or "" if the row has none. Raises ValueError."""
    tools = []
    for tool in _objects(value):
        is_bare = "name" in tool and "function" not in tool
        tools.append({"type": "function", "function": tool} if is_bare else tool)
    return msgspec.json.encode(tools).decode() if tools else ""


def _to_message(turn: dict[str, Any]) -> ChatMessage:
    if _is_plain(turn) and turn["role"] in _PAIR:
        turn["content"].encode()  # which rejects unpaired surrogates
        return ChatMessage(role=turn["role"], content=turn["content"])
    turn = {name: value for name, value in turn.items() if value is not None}  # exporters write absent fields as null
    speaker = turn.get("role", turn.get("from"))
    if not isinstance(speaker, str):
        raise TypeError("it must have a role")
    speaker = speaker.lower()
    role = _ROLES.get(speaker, speaker)
    given = _first(turn, _CONTENT_FIELDS)
    calls = _objects(_first(turn, _CALL_FIELDS))
    if speaker in _CALLERS:
        content = _Content("", calls=tuple(_objects(given)))
    else:
        content = _Content("") if calls and not given else _to_content(given, role)
    calls = [*calls, *content.calls]
    if speaker in _CALLERS and not calls:
        raise ValueError("it must have a tool call")
    if calls and role != "assistant":
        raise ValueError("only the assistant can call tools")

    reasoning = _first(turn, _REASONING_FIELDS)
    if content.reasoning and reasoning != content.reasoning:
        reasoning = (reasoning or "") + content.reasoning
    optional = {
        "reasoning_content": reasoning,
        "tool_calls": [_to_call(call) for call in calls],
        "tool_call_id": turn.get("tool_call_id"),
        "name": turn.get("name"),
    }
    fields: dict[str, Any] = {"role": role, "content": content.text}
    fields |= {name: value for name, value in optional.items() if value}
    # Encoding rejects unpaired surrogates, and decoding checks the types.
    return msgspec.json.decode(msgspec.json.encode(fields), type=ChatMessage)


def _refuse_flags(turn: dict[str, Any], role: str) -> None:
    fields = {name: value for name, value in turn.items() if name not in _KNOWN_FIELDS}
    if flag := row_flags.find_message_flag(fields, role):
        raise ValueError(
            f"it has {flag}, but training learns all of the assistant's messages alike, and no others; put the "
            "messages that are only context into a column 'prompt' and the rest into 'completion', or remove the "
            "unfit messages and that field"
        )


def _to_content(given: Any, role: str) -> _Content:
    if isinstance(given, str):
        return _Content(given)
    is_parts = isinstance(given, list) and all(isinstance(part, dict) for part in given)
    if role == "tool" and not (is_parts and given and all(map(_is_text_part, given))):
        return _Content(json.dumps(given, ensure_ascii=False))  # a tool may return any value
    if not is_parts:
        raise TypeError(f"it must have a tool call, or a text in one of the fields {', '.join(_CONTENT_FIELDS)}")
    texts, thoughts, calls = [], [], []
    for part in given:
        kind, value = part.get("type") or "text", _first(part, _PART_FIELDS)
        if kind in _CALLERS:
            calls += _objects(value or part)
        elif kind in _REASONING_PARTS and isinstance(value, str):
            thoughts.append(value)
        elif isinstance(value, str) and (kind in _TEXT_PARTS or part.get("text")):
            texts.append(value)
        else:
            raise TypeError(
                f"its part of the type {str(kind)[:40]!r} has no text, and a language model reads only text; "
                'write each part as {"type": "text", "text": "Hi"}, or remove it'
            )
    return _Content("".join(texts), "".join(thoughts), tuple(calls))


def _is_text_part(part: dict[str, Any]) -> bool:
    return part.get("type") in _TEXT_PARTS and isinstance(_first(part, _PART_FIELDS), str)


def _to_call(given: dict[str, Any]) -> ToolCall:
    function = given.get("function") or given
    if not isinstance(function, dict) or not function.get("name"):
        raise ValueError("a tool call must have a name")
    # OpenAI writes the arguments as JSON text, which a template would quote a second time.
    arguments = parse_written(function.get("arguments") or function.get("parameters") or function.get("args") or {})
    if not isinstance(arguments, dict):
        raise TypeError("the arguments of a tool call must be a JSON object")
    call = ToolCall(type="function", function={"name": function["name"], "arguments": arguments})
    if given.get("id"):
        return {"id": given["id"], **call}
    return call


def _objects(value: Any) -> list[dict[str, Any]]:
    """Return none, one or several JSON objects as a list. The list and each of its items may be written as text."""
    parsed = parse_written(value or []) or []
    items = list(map(parse_written, parsed)) if isinstance(parsed, list) else [parsed]
    if not all(isinstance(item, dict) for item in items):
        raise ValueError("tools and their calls must be JSON objects")
    return items


def parse_written(value: Any) -> Any:
    """Return a value, or what it spells if it is a text: JSON, or a list as pandas writes it into a CSV file."""
    if not isinstance(value, str):
        return value
    with suppress(ValueError, RecursionError):  # not JSON
        return json.loads(value)
    if value.lstrip().startswith(("[", "{")) and len(value) <= _MAX_PYTHON_CHARACTERS:
        with_commas = _STRING_OR_GAP.sub(lambda found: found[1] or "},", value.strip())
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):  # not Python either
            return json.loads(json.dumps(ast.literal_eval(with_commas)))  # runs no code
    raise ValueError(f"{value[:60]!r} is not valid JSON")
