"""Replace a stranger's chat template by one that only joins texts.

A template is a Jinja program, and no test shows that it ends for every conversation. So it is run once, in a sandbox,
to see what it writes between messages. The replacement writes the same, in time linear in the conversation.
"""

import json
import logging
from collections.abc import Mapping, Sequence

from transformers.utils.chat_template_utils import render_jinja_template

MAX_PROBE_CHARACTERS = 1 << 16
_MARKER = "hydra0message"
_TURNS = ("user", "assistant", "user", "assistant")
_log = logging.getLogger(__name__)

# A last message has a key of its own, since some templates give only the last answer room for reasoning.
_REPLACEMENT = """\
{%- set uses_tools = tools or messages | selectattr("tool_calls") | list -%}
{%- set has_parts = messages | rejectattr("content", "string") | list -%}
{%- macro join(key) -%}
    {%- if uses_tools or has_parts or key not in between -%}
        {{- raise_exception("This template formats only plain conversations. See chat_template.original.txt.") -}}
    {%- endif -%}
    {{- between[key] -}}
{%- endmacro -%}
{%- for message in messages -%}
    {%- set previous = "start" if loop.first else messages[loop.index0 - 1].role -%}
    {{- join(previous ~ " " ~ message.role ~ (" last" if loop.last else "")) -}}
    {{- message.content | trim if message.role in trimmed else message.content -}}
{%- endfor -%}
{{- join(messages[-1].role ~ (" prompt" if add_generation_prompt else " end")) -}}
"""


def flatten(template: str, special_tokens: Mapping[str, str]) -> str:
    """Return a template that formats plain conversations like `template`, and refuses others. Call it in a sandbox.

    In a plain conversation, a user and the assistant take turns, after an optional system message.
    """

    def render(roles: Sequence[str], content: str, *, prompt: bool) -> str:
        messages = [{"role": role, "content": content} for role in roles]
        try:
            texts, _ = render_jinja_template(
                [messages], chat_template=template, add_generation_prompt=prompt, **special_tokens
            )
        except Exception as error:  # noqa: BLE001  many refuse a system message; the replacement then does too
            _log.debug("the chat template refuses the roles %s: %s", roles, error)
            return ""
        return str(texts[0])

    between: dict[str, str] = {}
    trimmed: set[str] = set()
    conversations = [(*system, *_TURNS[: turn + 1]) for system in ((), ("system",)) for turn in range(len(_TURNS))]
    for roles in conversations:
        for prompt in (False, True):
            text = render(roles, _MARKER, prompt=prompt)
            if text.count(_MARKER) != len(roles) or len(text) > MAX_PROBE_CHARACTERS:
                continue
            for key, part in zip(_keys(roles, prompt=prompt), text.split(_MARKER), strict=True):
                between.setdefault(key, part)
            _, *following = render(roles, f"{_MARKER}\t", prompt=prompt).split(_MARKER)
            trimmed.update(role for role, part in zip(roles, following, strict=False) if not part.startswith("\t"))
    # JSON's strings are also Jinja's, so the template's output stays data.
    constants = {"between": between, "trimmed": sorted(trimmed)}
    lines = [f"{{%- set {name} = {json.dumps(value, ensure_ascii=False)} -%}}" for name, value in constants.items()]
    return "\n".join([*lines, _REPLACEMENT])


def _keys(roles: Sequence[str], *, prompt: bool) -> list[str]:
    """Name the text before each message, and that after the last."""
    keys = [f"{previous} {role}" for previous, role in zip(("start", *roles), roles, strict=False)]
    keys[-1] += " last"
    return [*keys, roles[-1] + (" prompt" if prompt else " end")]
