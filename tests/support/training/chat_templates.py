"""Chat templates that format a chat of texts as those of well-known families of models do."""

from hydra_node.models.huggingface.tasks.chat import PLAIN_CHAT_TEMPLATE

_HEADER = "<|start_header_id|>{}<|end_header_id|>\n\n"
_SPLIT = (
    "{% set system = messages[0].content if messages[0].role == 'system' else '' %}"
    "{% set turns = messages[1:] if system else messages %}"
)
_GEMMA = (
    "{{ bos_token }}" + _SPLIT + "{% for m in turns %}<start_of_turn>{{ 'user' if m.role == 'user' else 'model' }}\n"
    "{{ system ~ '\n\n' if system and loop.first }}{{ m.content | trim }}<end_of_turn>\n{% endfor %}"
    "{{ '<start_of_turn>model\n' if add_generation_prompt }}"
)
_CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ CONTENT }}<|im_end|>\n{% endfor %}"
    "{{ '<|im_start|>assistant\n' if add_generation_prompt }}"
)
TEMPLATES = {
    "llama3": (
        "{{ bos_token }}" + _SPLIT + _HEADER.format("system") + "Today Date: 26 Jul 2024\n\n{{ system }}<|eot_id|>"
        "{% for m in turns %}" + _HEADER.format("{{ m.role }}") + "{{ m.content | trim }}<|eot_id|>{% endfor %}"
        "{% if add_generation_prompt %}" + _HEADER.format("assistant") + "{% endif %}"
    ),
    "qwen2": (
        "{% if messages[0].role != 'system' %}<|im_start|>system\n"
        + 'You are "Qwen" \\ \u901a\u4e49, {{ "{{" }} and help.<|im_end|>\n{% endif %}'
        + _CHATML.replace("CONTENT", "m.content")
    ),
    "qwen3": _CHATML.replace("CONTENT", "m.content.split('</think>')[-1].lstrip()"),
    "gemma2": "{{ raise_exception('no system role') if messages[0].role == 'system' }}" + _GEMMA,
    "gemma3": _GEMMA,
    "plain": PLAIN_CHAT_TEMPLATE,
}
