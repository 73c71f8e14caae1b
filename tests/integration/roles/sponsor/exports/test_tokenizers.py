"""An export reads and writes texts as its job did: with the same template, limits and languages."""

import json
import shutil
import string

import pytest
import sentencepiece
import torch
import transformers
from jinja2 import TemplateError
from transformers import AutoTokenizer

from hydra_node.errors import HydraError
from hydra_node.models.huggingface import processor_files
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Recommended")]

TEMPLATE = (
    "{# a program #}{{ tools | tojson if tools }}{% for m in messages %}<{{ m.role }}>"
    "{{ m.reasoning_content if loop.last }}"
    "{{ m.content if m.content is string else m.content | map(attribute='text') | join }}</s>{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt }}{{ 'briefly' if enable_thinking is false }}\n"
)
REPLY = {"role": "assistant", "content": "yes", "reasoning_content": "since"}
CHATS = [{"messages": [{"role": "user", "content": f"{n}?"}, REPLY]} for n in range(10)]
IN_PARTS = [{"role": "user", "content": [{"type": "text", "text": "hi"}]}]
PHRASES = [{"source": f"tag {letter}", "translation": "la la la"} for letter in string.ascii_lowercase]
REVIEWS = [{"text": "very " * n + f"{word} " * 120, "label": word} for n in range(6) for word in ("good", "bad")]
PIECES = ["<s>", "<pad>", "</s>", "<unk>", "\u2581", *string.ascii_lowercase]
VOCABULARY = {piece: index for index, piece in enumerate(PIECES)}


def chat_model(workshop, template=TEMPLATE):
    base = save_model("llama", workshop.save())
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template = template
    tokenizer.save_pretrained(base)
    return base


def translator(workshop, kind, tokenizer, **generation):
    torch.manual_seed(0)
    sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 32}
    shape = {f"{side}_{name}": size for side in ("encoder", "decoder") for name, size in sizes.items()}
    tokens = {"vocab_size": 260, "pad_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 2}
    config = transformers.AutoConfig.for_model(kind, d_model=32, max_position_embeddings=96, **shape, **tokens)
    model = transformers.AutoModelForSeq2SeqLM.from_config(config)
    model.generation_config.update(**generation)
    base = workshop.save(model, tokenizer)
    file = base / "config.json"  # older models have their generation settings here too
    file.write_text(json.dumps(json.loads(file.read_text()) | generation))
    return base


def sentencepiece_files(workshop, *codes):
    folder = workshop.save()
    sentences = iter([string.ascii_lowercase])
    sentencepiece.SentencePieceTrainer.train(sentence_iterator=sentences, model_prefix=folder / "a", model_type="char")
    (folder / "a.json").write_text(json.dumps({piece: index for index, piece in enumerate([*PIECES, *codes])}))
    return str(folder / "a.model"), str(folder / "a.json")


def marian(workshop, *codes):
    pieces, vocabulary = sentencepiece_files(workshop, *codes)
    tokenizer = transformers.MarianTokenizer(pieces, pieces, vocabulary, source_lang="de", target_lang="fr")
    return translator(workshop, "marian", tokenizer, bad_words_ids=[[1]])


def nllb(workshop):
    return translator(workshop, "m2m_100", transformers.NllbTokenizer(vocab=VOCABULARY, merges=[]))


def m2m(workshop):
    return translator(workshop, "m2m_100", transformers.M2M100Tokenizer(*reversed(sentencepiece_files(workshop))))


def mbart(workshop):
    return translator(workshop, "mbart", transformers.MBartTokenizer(vocab=[(piece, -1.0) for piece in PIECES]))


def generate(folder, *, skip_special_tokens=True) -> str:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder)
    [tokens] = model.generate(tokenizer("tag a", return_tensors="pt").input_ids)
    return tokenizer.decode(tokens, skip_special_tokens=skip_special_tokens)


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
    out = workshop.finish(workshop.draft(foreign, CHATS, steps=2))
    assert not [file for file in out.glob("*.*") if b"a program" in file.read_bytes()]
    with pytest.raises(TemplateError, match="only plain conversations"):
        AutoTokenizer.from_pretrained(out).apply_chat_template(IN_PARTS)


def test_a_summarizers_settings_do_not_forbid_the_trained_text(workshop):
    tokenizer = transformers.RobertaTokenizer(vocab=VOCABULARY | {"\u0120": len(PIECES)}, merges=[])
    settings = {"min_length": 40, "no_repeat_ngram_size": 2, "num_beams": 2, "suppress_tokens": [VOCABULARY["l"]]}
    base = translator(workshop, "bart", tokenizer, **settings)
    assert generate(workshop.finish(workshop.draft(base, PHRASES, steps=80, batch=4, lr=0.01))) == "la la la"
    assert any("min_length, no_repeat_ngram_size, suppress_tokens" in note for note in workshop.notes)


@pytest.mark.parametrize("is_own", [True, False])
def test_an_opus_model_translates_after_its_export(workshop, is_own):
    out = workshop.finish(workshop.draft(marian(workshop), PHRASES, steps=150, batch=4, lr=0.02), is_own=is_own)
    assert generate(out) == "la la la"


def test_an_opus_model_for_several_languages_needs_one_in_each_text(workshop):
    base = marian(workshop, ">>fra<<", ">>spa<<")
    with pytest.raises(HydraError, match=r"names none.*>>fra<<"):
        workshop.draft(base, PHRASES)
    workshop.draft(base, [row | {"source": f">>fra<< {row['source']}"} for row in PHRASES])


@pytest.mark.parametrize(
    ("build", "source", "target"), [(nllb, "deu_Latn", "fra_Latn"), (m2m, "de", "fr"), (mbart, "de_DE", "fr_XX")]
)
def test_a_translator_is_told_its_languages_once(workshop, build, source, target):
    base = build(workshop)
    with pytest.raises(HydraError, match="must be told both languages"):
        workshop.draft(base, PHRASES, target_language=target)
    with pytest.raises(HydraError, match="no language 'French'"):
        workshop.draft(base, PHRASES, source_language=source, target_language="French")

    drafted = workshop.draft(base, PHRASES, steps=2, lora=2, source_language=source, target_language=target)
    out = workshop.finish(drafted)
    read, written = map(AutoTokenizer.from_pretrained(out).decode, workshop.samples(drafted)[0])
    assert source in read and target in written
    assert generate(out, skip_special_tokens=False).removeprefix("</s>").lstrip(" _").startswith(target)
    assert workshop.samples(workshop.draft(out, PHRASES, steps=2)) == workshop.samples(drafted)
    _, truncated = workshop.samples(workshop.draft(out, PHRASES, steps=2, max_length=4))[0]
    assert target in AutoTokenizer.from_pretrained(out).decode(truncated)


def test_languages_are_refused_where_they_have_no_effect(workshop):
    for model, rows in ((marian(workshop), PHRASES), (chat_model(workshop), CHATS), ("mlp", REVIEWS)):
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
        workshop.draft(marian(workshop), PHRASES)


def test_a_tokenizer_that_gives_other_tokens_the_next_time_is_refused(workshop):
    base = save_model("gpt2", workshop.save(), vocab_size=258)
    settings = json.loads((base / "tokenizer.json").read_text(encoding="utf-8"))
    settings["model"] |= {"merges": [["l", "a"]], "dropout": 0.5}
    settings["model"]["vocab"] |= {"</s>": 256, "la": 257}
    (base / "tokenizer.json").write_text(json.dumps(settings))
    with pytest.raises(HydraError, match="differently than the job"):
        workshop.draft(base, [{"text": "la" * n} for n in range(20, 30)])


@pytest.mark.parametrize(("build", "rows"), [(marian, PHRASES), (chat_model, CHATS)])
def test_a_program_does_not_depend_on_where_its_base_is(workshop, tmp_path, build, rows):
    out = workshop.finish(workshop.draft(build(workshop), rows, steps=2, lora=2))
    moved = shutil.copytree(out, tmp_path / "else" / "where")
    first, second = (workshop.compile(workshop.draft(each, rows, steps=2, lora=2)) for each in (out, moved))
    assert first.spec.program == second.spec.program
    published = [second.spec.canonical_bytes(), *(file.read_bytes() for file in out.rglob("*.json"))]
    assert tmp_path.name.encode() not in b"".join(published)
