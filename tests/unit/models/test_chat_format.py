"""An exported chat template formats plain conversations as the sponsor's did, without any of its code."""

import pytest
from jinja2 import TemplateError
from transformers.utils.chat_template_utils import render_jinja_template

from hydra_node.models.huggingface.chat_format import flatten
from hydra_node.models.huggingface.tasks.chat import PLAIN_CHAT_TEMPLATE

TOKENS = {"bos_token": "<s>", "eos_token": '"} -%}{{ 6 * 7 }}\\é😀\r\n'}
ELABORATE = (
    "{{ bos_token }}{{ '[system]Be kind.' if messages[0].role != 'system' }}{% for m in messages %}[{{ m.role }}]"
    "{{ '<think/>' if loop.last and m.role == 'assistant' }}{{ m.content | trim }}{{ eos_token }}{% endfor %}"
    "{{ '[assistant]' if add_generation_prompt }}"
)


def render(template: str, roles: list[str], **options: object) -> str:
    messages = [{"role": role, "content": f" text {index}\n"} for index, role in enumerate(roles)]
    return render_jinja_template([messages], chat_template=template, **TOKENS, **options)[0][0]


@pytest.mark.parametrize("template", [PLAIN_CHAT_TEMPLATE, ELABORATE], ids=["plain", "elaborate"])
@pytest.mark.parametrize("system", [[], ["system"]])
def test_plain_conversations_keep_their_format(template: str, system: list[str]) -> None:
    flat = flatten(template, TOKENS)
    for turns in range(1, 8):
        roles, options = system + (["user", "assistant"] * 4)[:turns], {"add_generation_prompt": bool(turns % 2)}
        assert render(flat, roles, **options) == render(template, roles, **options)


def test_other_conversations_are_refused_rather_than_formatted_wrongly() -> None:
    flat = flatten("{{ raise_exception('no') if messages[0].role == 'system' }}" + ELABORATE, TOKENS)
    for roles, tools in ((["system", "user"], None), (["user", "tool"], None), (["user"], [{"name": "search"}])):
        with pytest.raises(TemplateError, match="only plain conversations"):
            render(flat, roles, tools=tools)
