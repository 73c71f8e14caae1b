"""The fixed texts of a chat template are found without knowing the template."""

import pytest
import tokenizers
import transformers

from hydra_node.models.huggingface.chat_layout import find_layout
from tests.support.training.chat_templates import TEMPLATES


def tokenizer_with(template):
    backend = tokenizers.Tokenizer(tokenizers.models.BPE())
    marks = {"bos_token": "<s>", "eos_token": "</s>"}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template, **marks)


@pytest.mark.parametrize("family", TEMPLATES)
@pytest.mark.parametrize("earlier", [[], ["user", "assistant"], ["system"], ["system", "user", "assistant"]])
def test_the_users_last_words_are_found(family, earlier):
    tokenizer = tokenizer_with(TEMPLATES[family])
    roles = [role for role in earlier if role != "system" or "gemma" not in family]
    chat = [*({"role": role, "content": "Other."} for role in roles), {"role": "user", "content": "Sail\nnow?"}]
    text = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
    layout = find_layout(tokenizer)
    assert layout.last_words(text) == "Sail\nnow?"
    assert (layout.around_system is None, layout.forgets_reasoning) == (family == "gemma2", family == "qwen3")


@pytest.mark.parametrize(
    "template",
    [
        None,
        "{{ raise_exception('untrusted') }}",
        "{% for m in messages %}[Round {{ loop.index }}]{{ m.content }}{% endfor %}",
        "{{ messages[-1].content }}",
    ],
)
def test_a_template_that_does_more_than_add_fixed_texts_has_no_layout(template):
    assert find_layout(tokenizer_with(template)) is None
