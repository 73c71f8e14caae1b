"""For each task, the code in a model's card reproduces the card's score, in a process that cannot import Hydra."""

import json
import random
import re

import numpy as np
import pytest
from PIL import ExifTags, Image

from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.evaluation import outcome_text
from hydra_node.models.recipe import Task
from tests.support.model_cards import run_card_code, run_script
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

WORDS = ("good", "bad", "very", "film")
RESPONSE_BITS = """
import math, torch
def score(row):
    assert isinstance(predict(row["prompt"]), str)
    prompt = encode(row["prompt"])
    response = tokenizer(row["completion"] + (tokenizer.eos_token or ""), return_tensors="pt").input_ids
    labels = torch.cat([torch.full_like(prompt, -100), response], 1)
    return model(torch.cat([prompt, response], 1), labels=labels).loss.item() * response.numel() / math.log(2)
"""
SCORES = {
    Task.TEXT_CLASSIFICATION: "score = lambda row: predict(row['premise'], row['hypothesis']) == row['label']",
    Task.IMAGE_CLASSIFICATION: "score = lambda row: predict('../' + row['image']) == row['label']",
}


def save_photo(folder, number, is_top_dark):
    """Save an oblong photo whose class shows only if its rotation, transparency or 16 bits are read correctly."""
    gray = np.random.default_rng(number).integers(180, 255, (12 + number % 40, 20), dtype=np.uint8)
    gray[: len(gray) // 2] //= 4
    gray = gray if is_top_dark else gray[::-1]
    rotated, transparent, deep = np.rot90(gray, 2), np.dstack([0 * gray, 255 - gray]), gray.astype(np.uint16) * 257
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 1 if number % 3 else 3
    Image.fromarray((rotated, transparent, deep)[number % 3]).save(folder / f"{number}.png", exif=exif)
    return f"{number}.png"


def make_row(task, folder, number):
    """Half of the texts are longer than the job's limit, and than the model's."""
    words = random.Random(number).choices(WORDS, k=4 if task is Task.CAUSAL_LM or number % 2 else 120)
    text = " ".join(words)
    if task is Task.IMAGE_CLASSIFICATION:
        return {"image": save_photo(folder, number, number % 2), "label": ("bottom", "top")[number % 2]}
    if task is Task.TEXT_CLASSIFICATION:
        return {"premise": text, "hypothesis": " ".join(words[:3]), "label": words[0]}
    return {"prompt": text, "completion": words[0]}


@pytest.mark.parametrize(
    ("task", "kind", "options"),
    [
        (Task.TEXT_CLASSIFICATION, "bert", {"max_length": 12}),
        (Task.IMAGE_CLASSIFICATION, "resnet", {"image_size": 24, "lora": 0}),
        (Task.CAUSAL_LM, "gpt2", {}),
        (Task.CAUSAL_LM, "llama", {"max_length": 48}),
    ],
)
def test_the_cards_code_reproduces_the_score(tmp_path, task, kind, options):
    rows = [make_row(task, tmp_path, number) for number in range(120)]
    (tmp_path / "train.json").write_text(json.dumps(rows[:90]))
    (tmp_path / "test.json").write_text(json.dumps(rows[90:]))
    request = JobRequest(
        model=save_model(kind, tmp_path / "base"),
        data=tmp_path / "train.json",
        training=TrainingOptions(task=task, steps=30, batch=8, lr=0.02, **{"lora": 2} | options),
    )
    client = Client(Config(home=tmp_path / "home"))
    client.train_locally(request, tmp_path / "out")
    card = (tmp_path / "out" / "README.md").read_text(encoding="utf-8")
    assert tmp_path.name not in card

    scoring = f"{SCORES.get(task, RESPONSE_BITS)}\nresult = [score(row) for row in inputs]"
    score = np.mean(run_card_code(tmp_path / "out", scoring, rows[90:]))
    if task is Task.CAUSAL_LM:
        score /= np.mean([len(row["completion"]) for row in rows[90:]])
    [outcome] = client.evaluate(tmp_path / "out", test=tmp_path / "test.json")
    results = outcome_text.format_for_card(outcome)
    stated, percent = re.search(r"(?:accuracy|bits per byte) ([\d.]+)(%?)", results).groups()
    last_digit = 10 ** -len(stated.partition(".")[2])
    assert 0 < score * (100 if percent else 1) == pytest.approx(float(stated), abs=0.51 * last_digit)

    row = rows[-1]
    if task is Task.TEXT_CLASSIFICATION:
        assert run_script(tmp_path / "out", row["premise"], row["hypothesis"]) in WORDS
    elif task is Task.IMAGE_CLASSIFICATION:
        assert run_script(tmp_path / "out", row["image"]) in ("bottom", "top")
