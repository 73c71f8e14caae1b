"""Convert conversations in the formats of OpenAI and ShareGPT to what transformers' chat templates read."""

import json
from typing import Any

import msgspec

from hydra_node.datasets.columns import ChatMessage

_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
_CONTENT_FIELDS = ("content", "value", "text")
KNOWN_FIELDS = frozenset({"role", "from", *_CONTENT_FIELDS, "name", *_REASONING_FIELDS})
_TOOL_FIELDS = ("tool_calls", "function_call")
_TOOL_SPEAKERS = ("function_call", "tool_call", "tool", "observation", "function", "function_response", "tool_response")
_ROLES = {
    "human": "user",
    "prompter": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant"),
}


def to_messages(value: Any, *, is_prompt: bool) -> list[ChatMessage]:
    """Convert a conversation in the format of OpenAI or ShareGPT to a list of messages with a `role` and a `content`.

    Args:
        value: A list of messages. It may be written as JSON.
        is_prompt: Whether the model only reads these messages. Then there may be none.

    Raises:
        ValueError: The value is no conversation, or a message has no text or uses a tool.
    """
    turns = _parsed(value or [])
    if is_prompt and not turns:
        return []
    if not (isinstance(turns, list) and turns and all(isinstance(turn, dict) for turn in turns)):
        raise ValueError('not a conversation such as [{"role": "user", "content": "Hi"}]')
    messages = []
    for number, turn in enumerate(turns, 1):
        try:
            messages.append(_to_message(turn))
        except (ValueError, TypeError, msgspec.ValidationError) as error:
            raise ValueError(f"message {number}: {error}") from error
    return messages


def _to_message(turn: dict[str, Any]) -> ChatMessage:
    turn = {name: value for name, value in turn.items() if value is not None}  # Parquet gives each object all fields
    speaker = turn.get("role", turn.get("from"))
    if not isinstance(speaker, str):
        raise TypeError("it must have a role")
    speaker = speaker.lower()
    if speaker in _TOOL_SPEAKERS or any(map(turn.get, _TOOL_FIELDS)):
        # Without its call, the message would teach the model to answer with nothing.
        raise ValueError("it uses a tool, which Hydra cannot train; remove such conversations from the file")
    content = next((turn[name] for name in _CONTENT_FIELDS if name in turn), None)
    optional = {
        "reasoning_content": next(filter(None, map(turn.get, _REASONING_FIELDS)), None),
        "name": turn.get("name"),
    }
    fields: dict[str, Any] = {"role": _ROLES.get(speaker, speaker), "content": _to_text(content)}
    fields |= {name: value for name, value in optional.items() if value}
    # Encoding rejects unpaired surrogates, and decoding checks the types.
    return msgspec.json.decode(msgspec.json.encode(fields), type=ChatMessage)


def _to_text(content: Any) -> str:
    if isinstance(content, str):
        return content
    is_parts = isinstance(content, list) and all(isinstance(part, dict) and "text" in part for part in content)
    if not is_parts:
        raise TypeError("it must have text content")
    return "".join(part["text"] for part in content)


def _parsed(value: Any) -> Any:
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{value[:60]!r} is not valid JSON") from error
