"""An export reads and writes texts as its job did: with the same template and limits."""

import json
import shutil
import string

import pytest
import transformers
from transformers import AutoTokenizer

from hydra_node.errors import HydraError
from hydra_node.models.huggingface import processor_files
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

TEMPLATE = (
    "{# a program #}{{ tools | tojson if tools }}{% for m in messages %}<{{ m.role }}>"
    "{{ m.reasoning_content if loop.last }}"
    "{{ m.content if m.content is string else m.content | map(attribute='text') | join }}</s>{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt }}{{ 'briefly' if enable_thinking is false }}\n"
)
REPLY = {"role": "assistant", "content": "yes", "reasoning_content": "since"}
CHATS = [{"messages": [{"role": "user", "content": f"{n}?"}, REPLY]} for n in range(10)]
IN_PARTS = [{"role": "user", "content": [{"type": "text", "text": "hi"}]}]
PHRASES = [{"prompt": f"tag {letter}", "completion": "la la la"} for letter in string.ascii_lowercase]
REVIEWS = [{"text": "very " * n + f"{word} " * 120, "label": word} for n in range(6) for word in ("good", "bad")]


def chat_model(workshop, template=TEMPLATE):
    base = save_model("llama", workshop.save())
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template = template
    tokenizer.save_pretrained(base)
    return base


@pytest.mark.parametrize("template", [TEMPLATE, {"default": TEMPLATE, "tool_use": "tools"}], ids=["one", "named"])
def test_a_sponsor_gets_its_own_template_back(workshop, caplog, template):
    drafted = workshop.draft(chat_model(workshop, template), CHATS, steps=2, lora=2)
    out = workshop.finish(drafted)
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert tokenizer.chat_template == template
    assert tokenizer.apply_chat_template(IN_PARTS, tokenize=False, enable_thinking=False) == "<user>hi</s>briefly"
    assert "export" not in caplog.text and not list(out.glob("*original*"))
    continued = workshop.samples(workshop.draft(out, CHATS, steps=2))
    assert continued == workshop.samples(drafted) and "since" in tokenizer.decode(continued[0][0])


def test_a_strangers_template_does_not_return_through_a_job_of_ones_own(workshop):
    foreign = workshop.finish(workshop.draft(chat_model(workshop), CHATS, steps=2), is_own=False)
    with pytest.raises(HydraError, match="if you trust the sponsor"):
        workshop.draft(foreign, CHATS, steps=2)
    (foreign / "chat_template.original.txt").replace(foreign / "chat_template.jinja")
    assert AutoTokenizer.from_pretrained(foreign).chat_template == TEMPLATE


def test_the_settings_of_a_former_task_do_not_forbid_the_trained_text(workshop):
    base = save_model("gpt2", workshop.save())
    transformers.GenerationConfig(min_length=40, no_repeat_ngram_size=2, num_beams=2).save_pretrained(base)
    out = workshop.finish(workshop.draft(base, PHRASES, steps=2))
    exported = transformers.GenerationConfig.from_pretrained(out)
    assert exported.num_beams == 2 and not exported.min_length and not exported.no_repeat_ngram_size
    assert any("min_length, no_repeat_ngram_size" in note for note in workshop.notes)


def test_a_language_is_refused_where_it_has_no_effect(workshop):
    for model, rows in ((chat_model(workshop), CHATS), ("mlp", REVIEWS)):
        with pytest.raises(HydraError, match=r"target.language"):
            workshop.draft(model, rows, target_language="fr")


def test_the_length_limit_lasts_until_a_later_job_changes_it(workshop):
    drafted = workshop.draft(save_model("bert", workshop.save()), REVIEWS, steps=2, max_length=12)
    out = workshop.finish(drafted)
    read = AutoTokenizer.from_pretrained(out)([row["text"] for row in REVIEWS], truncation=True).input_ids
    assert sorted(read) == sorted(tokens for tokens, _ in workshop.samples(drafted))
    assert set(workshop.draft(out, REVIEWS).lengths) == {12}
    assert set(workshop.draft(out, REVIEWS, max_length=96).lengths) == {96}
    with pytest.raises(HydraError, match="at most 96"):
        workshop.draft(out, REVIEWS, max_length=97)


def test_a_tokenizer_that_an_export_would_break_is_refused_in_the_draft(workshop, monkeypatch):
    monkeypatch.setattr(processor_files, "VOCABULARIES", ("vocab.json",))
    with pytest.raises(HydraError, match="that this job would export"):
        workshop.draft(chat_model(workshop), CHATS)


def test_a_tokenizer_that_gives_other_tokens_the_next_time_is_refused(workshop):
    base = save_model("gpt2", workshop.save(), vocab_size=258)
    settings = json.loads((base / "tokenizer.json").read_text(encoding="utf-8"))
    settings["model"] |= {"merges": [["l", "a"]], "dropout": 0.5}
    settings["model"]["vocab"] |= {"</s>": 256, "la": 257}
    (base / "tokenizer.json").write_text(json.dumps(settings))
    with pytest.raises(HydraError, match="differently than the job"):
        workshop.draft(base, [{"text": "la" * n} for n in range(20, 30)])


def test_a_program_does_not_depend_on_where_its_base_is(workshop, tmp_path):
    out = workshop.finish(workshop.draft(chat_model(workshop), CHATS, steps=2, lora=2))
    moved = shutil.copytree(out, tmp_path / "else" / "where")
    first, second = (workshop.compile(workshop.draft(each, CHATS, steps=2, lora=2)) for each in (out, moved))
    assert first.spec.program == second.spec.program
    published = [second.spec.canonical_bytes(), *(file.read_bytes() for file in out.rglob("*.json"))]
    assert tmp_path.name.encode() not in b"".join(published)
