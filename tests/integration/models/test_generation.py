"""Answers that are written in batches are those that transformers writes for one chat at a time."""

import io

import pytest
import torch
import transformers

from hydra_node.errors import HydraError
from hydra_node.models.huggingface import generation
from hydra_node.models.huggingface.generation import Answer, generate_answers
from hydra_node.system.sandbox.device_names import own_device
from tests.support.training.pretrained import save_model

TEXTS = ["a", "What is the tide?", "Sail now, or wait for the wind?", "No."]


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return save_model("llama", tmp_path_factory.mktemp("llama"), initializer_range=1.0, tie_word_embeddings=False)


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_batches_give_the_answers_of_single_chats(kind, tmp_path):
    folder = save_model(kind, tmp_path, initializer_range=1.0, tie_word_embeddings=False)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    expected = []
    for text in TEXTS:
        prompt = f"<user>{text}</s><assistant>" if kind == "llama" else f"{text}\n"
        ids = tokenizer(prompt, return_tensors="pt").input_ids
        written = model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=12)[0, ids.shape[1] :]
        expected.append(tokenizer.decode(written, skip_special_tokens=True).strip())
    chats = [*TEXTS[:2], *([{"role": "user", "content": text}] for text in TEXTS[2:])]
    assert [each.text for each in generate_answers(folder, chats, max_tokens=12)] == expected
    assert len(set(expected)) == len(TEXTS)


def test_samples_differ_and_follow_the_seed(llama):
    first, again, other = (generate_answers(llama, ["a"] * 3, max_tokens=8, temperature=2, seed=n) for n in (1, 1, 2))
    assert first == again != other
    assert len(set(first)) == 3


def test_an_answer_ends_where_the_model_runs_out_of_positions(llama):
    too_long, cut, short = generate_answers(llama, ["x" * 200, "x" * 75, "x"], max_tokens=6)
    assert too_long == Answer("", 0, is_complete=False)
    assert (cut.tokens, cut.is_complete, short.tokens) == (3, False, 6)


def test_a_batch_that_does_not_fit_is_halved(llama, monkeypatch):
    expected = generate_answers(llama, TEXTS, max_tokens=4)
    write = generation.Writer._write

    def write_few(writer, prompts, *rest):
        if len(prompts) > 1:
            raise torch.OutOfMemoryError
        return write(writer, prompts, *rest)

    monkeypatch.setattr(generation.Writer, "_write", write_few)
    assert generate_answers(llama, TEXTS, max_tokens=4) == expected


@pytest.mark.parametrize(("device", "cards"), [("auto", [0, 1]), ("cpu", []), ("cuda:1", [1]), ("opencl:0", [])])
def test_the_setting_decides_which_cards_write(device, cards, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    with own_device.set(lambda: device):
        assert generation.allowed_cards() == cards


def test_an_encoder_is_refused(tmp_path):
    with pytest.raises(HydraError, match="encoder model"):
        generate_answers(save_model("bert", tmp_path), ["a"])


def test_a_chat_streams_its_answers_and_remembers_the_turns_that_fit(llama, monkeypatch, capsys):
    chatbot = generation.Writer.load(llama).chatbot
    chatbot.model.generation_config.update(max_new_tokens=5, max_length=None)
    pieces = []
    answer = chatbot.predict("a", pieces.append)
    assert "".join(pieces) == answer != ""

    asked = []
    monkeypatch.setattr(chatbot, "predict", lambda messages, _: asked.append([m["content"] for m in messages]) or "ok")
    monkeypatch.setattr("sys.stdin", io.StringIO(f"one\ntwo\n{'x' * 200}\n{'y' * 40}\n"))
    chatbot.talk()
    assert asked == [["one"], ["one", "ok", "two"], ["two", "ok", "y" * 40]]
    notes = capsys.readouterr().err
    assert "too long" in notes and "no longer reads its start" in notes
