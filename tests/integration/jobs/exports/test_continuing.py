"""A job whose base is an export starts with what that export's job has learned."""

import itertools

import pytest
import torch
import transformers

from harness.single_process import evaluate
from hydra_node.compute.inputs import open_samples
from hydra_node.models.recipe import Task
from tests.support.ipfs.datasets import picture, write_files
from tests.support.recordings import recording, tone
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

WORDS = ("good", "very", "film", "bad")
COLORS = dict(zip(WORDS, ("red", "green", "blue", "white"), strict=True))
MODELS = {Task.CAUSAL_LM: "llama", Task.IMAGE_CLASSIFICATION: "vit", Task.TRANSCRIPTION: "whisper"}


def rows_of(task, classes):
    def row(name, *rest):
        words = [name] * 4 + list(rest)
        text = " ".join(words)
        return {
            Task.TEXT_CLASSIFICATION: {"text": text, "label": name},
            Task.REGRESSION: {"text": text, "score": 100.5 * text.count("good")},
            Task.IMAGE_CLASSIFICATION: {"image": f"{name}.png", "label": name},
            Task.TRANSCRIPTION: {"audio": f"{text}.wav", "text": text},
        }.get(task, {"prompt": text, "completion": name})

    return list(itertools.starmap(row, itertools.product(classes, repeat=3)))


def first_draft(workshop, task, **options):
    write_files(workshop.root, {f"{name}.png": picture(color) for name, color in COLORS.items()})
    tones = {name: recording(tone(300 * n)) for n, name in enumerate(WORDS, 1)}
    clips = {row["audio"]: tones[row["text"].split()[0]] for row in rows_of(Task.TRANSCRIPTION, WORDS)}
    write_files(workshop.root, clips)
    base = save_model(MODELS.get(task, "bert"), workshop.save())
    return workshop.draft(base, rows_of(task, WORDS[:3]), task=task, **options)


def scores_by_name(model, task):
    inputs = {"input_ids": torch.tensor([[2, 5, 7, 3]])}
    if task is Task.IMAGE_CLASSIFICATION:
        inputs = {"pixel_values": torch.ones(1, 3, 16, 16)}
    return {name: model(**inputs).logits[..., index] for index, name in model.config.id2label.items()}


@pytest.mark.parametrize("task", [each for each in Task if each is not Task.PREFERENCE])  # whose loss starts at log 2
def test_a_second_job_starts_at_the_loss_and_the_scores_of_the_first(workshop, task):
    first = workshop.compile(first_draft(workshop, task, lora=2))
    trained = workshop.disturb(first)
    out = workshop.export(first, trained)
    second = workshop.compile(workshop.draft(out, rows_of(task, WORDS[:3])[::-1], task=task, lora=2))
    ended = evaluate(first, trained, open_samples(workshop.ipfs, first)).loss
    started = evaluate(second, second.read_parameters(), open_samples(workshop.ipfs, second)).loss
    assert started == pytest.approx(ended, rel=3e-3)
    if task.traits.label_kind != "category":
        return

    expected = scores_by_name(getattr(transformers, task.traits.auto_class).from_pretrained(out), task)
    with_fewer_classes = workshop.draft(out, rows_of(task, WORDS[:2]), task=task, lora=2)
    torch.testing.assert_close(scores_by_name(with_fewer_classes.module, task), expected)


def test_data_with_a_new_class_gets_a_new_head(workshop):
    task = Task.TEXT_CLASSIFICATION
    out = workshop.finish(first_draft(workshop, task, lora=2, steps=20))
    model = workshop.draft(out, rows_of(task, WORDS)).module
    texts = transformers.AutoTokenizer.from_pretrained(out)([f"{word} " * 6 for word in WORDS], return_tensors="pt")
    assert tuple(model.config.id2label[index] for index in model(**texts).logits.argmax(dim=1).tolist()) == WORDS
    assert any(note.startswith("new head with 4 outputs, instead of") for note in workshop.notes)
    assert set(workshop.draft(out, rows_of(task, WORDS[2:])).module.config.label2id) == set(WORDS[2:])


def test_changes_that_16_bits_cannot_hold_reach_the_second_job_if_all_weights_were_trained(workshop):
    drafted = first_draft(workshop, Task.CAUSAL_LM, lora=0)
    program = workshop.compile(drafted)
    trained = workshop.disturb(program, 1e-4)
    state = {name: torch.from_numpy(each) for name, each in program.unflatten(trained).items()}
    drafted.module.load_state_dict(state, strict=False)
    second = workshop.draft(workshop.export(program, trained), rows_of(Task.CAUSAL_LM, WORDS), lora=2)
    tokens = torch.arange(40)[None]
    torch.testing.assert_close(second.module(tokens).logits, drafted.module(tokens).logits, rtol=0, atol=1e-6)
