"""Convert conversations and tools in the formats of OpenAI and ShareGPT to what transformers' chat templates read."""

import json
from typing import Any

import msgspec

from hydra_node.datasets.columns import ChatMessage, ToolCall
from hydra_node.datasets.readers import row_flags

_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
_CONTENT_FIELDS = ("content", "value", "text")
KNOWN_FIELDS = frozenset(
    {"role", "from", *_CONTENT_FIELDS, "name", "tool_calls", "function_call", "tool_call_id", *_REASONING_FIELDS}
)
_PAIR = ("user", "assistant")
_CALLERS = ("function_call", "tool_call")  # ShareGPT's speakers whose text is a call
_ROLES = {
    "human": "user",
    "prompter": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "ai", *_CALLERS), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}


def to_messages(value: Any, *, is_prompt: bool) -> list[ChatMessage]:
    """Convert a conversation in the format of OpenAI or ShareGPT to a list of messages with a `role` and a `content`.

    Args:
        value: A list of messages, or of pairs of a question and its answer. It may be written as JSON.
        is_prompt: Whether the model only reads these messages. Then there may be none, and their flags do not matter.

    Raises:
        ValueError: The value is no conversation, or a message is malformed or has a flag such as `weight: 0`.
    """
    turns = _parsed(value or [])
    if is_prompt and not turns:
        return []
    if isinstance(turns, list) and all(isinstance(pair, list) and len(pair) == len(_PAIR) for pair in turns):
        turns = [{"role": role, "content": text} for pair in turns for role, text in zip(_PAIR, pair, strict=True)]
    if not (isinstance(turns, list) and turns and all(isinstance(turn, dict) for turn in turns)):
        raise ValueError('not a conversation such as [{"role": "user", "content": "Hi"}]')
    messages = []
    for number, turn in enumerate(turns, 1):
        try:
            messages.append(_to_message(turn))
            if not is_prompt:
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
    turn = {name: value for name, value in turn.items() if value is not None}  # exporters write absent fields as null
    speaker = turn.get("role", turn.get("from"))
    if not isinstance(speaker, str):
        raise TypeError("it must have a role")
    speaker = speaker.lower()
    role = _ROLES.get(speaker, speaker)
    content = next((turn[name] for name in _CONTENT_FIELDS if name in turn), None)
    calls = _objects(turn.get("tool_calls") or turn.get("function_call"))
    if speaker in _CALLERS:
        calls += _objects(content)
        content = None
    if calls and role != "assistant":
        raise ValueError("only the assistant can call tools")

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


def _refuse_flags(turn: dict[str, Any], role: str) -> None:
    fields = {name: value for name, value in turn.items() if name not in KNOWN_FIELDS}
    if flag := row_flags.find_message_flag(fields, role):
        raise ValueError(
            f"it has {flag}, but training learns all of the assistant's messages alike, and no others; put the "
            "messages that are only context into a column 'prompt' and the rest into 'completion', or remove the "
            "unfit messages and that field"
        )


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
