"""From parallel sentences to a translator whose answers are scored beside its base model, saved, and chatted with."""

import csv
import json
import random
import subprocess
import sys

import pytest
import sacrebleu
import transformers
from typer.testing import CliRunner

from hydra_node import Client, Config, HydraError, ReadOptions
from hydra_node.cli.main import app
from tests.support.model_cards import run_script
from tests.support.training.pretrained import CHAT_TEMPLATE, save_model

pytestmark = pytest.mark.slow

WORDS = {"red": "rot", "boat": "Boot", "fish": "Fisch", "old": "alt", "sea": "Meer", "wind": "Wind"}
FORMULA = '=HYPERLINK("x") sea'


def sentence(number):
    words = random.Random(number).choices(list(WORDS), k=3)
    return {"de": f"Das {' '.join(map(WORDS.get, words))}", "en": " ".join(words)}


def write(path, rows):
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return path


def hydra(root, *arguments):
    done = CliRunner().invoke(app, list(map(str, arguments)), env={"HYDRA_HOME": str(root / "home")})
    assert done.exit_code == 0, (done.output, done.exception)
    return done.output


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Return a folder with a `base` model, a `translator` that was trained from it, and that job's `output`."""
    root = tmp_path_factory.mktemp("answers")
    base = save_model("llama", root / "base", max_position_embeddings=256)
    (base / "chat_template.jinja").write_text("<system>You help.</s>" + CHAT_TEMPLATE)
    write(root / "train.jsonl", ({"translation": sentence(number)} for number in range(120)))
    rows = [sentence(number) | {"coast": "NS"[number % 2]} for number in range(200, 224)]
    write(
        root / "test.jsonl", [*rows, {"en": FORMULA, "de": "Meer", "coast": "N"}, {"en": "a", "de": "", "coast": "N"}]
    )
    (root / "job.toml").write_text("lr = 0.02")
    data = ["--data", root / "train.jsonl", "--prompt", "en", "--completion", "de", "--test", root / "test.jsonl"]
    training = ["--model", base, "--steps", 40, "--batch", 8, "--file", root / "job.toml"]
    (root / "output").write_text(
        hydra(root, "job", "create", "--local", *data, *training, "--out", root / "translator")
    )
    return root


@pytest.fixture
def client(root):
    return Client(Config(home=root / "home"))


def test_a_job_shows_the_users_words_and_scores_its_answers_beside_the_base_model(root):
    output = (root / "output").read_text()
    assert "each prompt begins with 'Translate from English to German:'" in output
    prompts = [line.split(maxsplit=1)[1] for line in output.splitlines() if line.startswith("  prompt:")]
    assert len(prompts) == 3 and all(set(each.split()) <= set(WORDS) for each in prompts)
    assert " bits per byte, give or take" in output
    [comparison] = [line for line in output.splitlines() if " chrF, give or take" in line]
    assert comparison.startswith("all rows, compared with the base model: +") and comparison.endswith("better")


def test_each_answer_is_saved_and_gives_the_chrf_of_sacrebleu(root, client, tmp_path):
    models, file = [root / "base", root / "translator"], tmp_path / "answers.jsonl"
    outcomes = client.evaluate(*models, test=root / "test.jsonl", group_by=["coast"], answers=file)
    saved = [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
    assert [row["prompt"] for row in saved[-2:]] == [sentence(223)["en"], FORMULA]
    for model, outcome in zip(models, outcomes, strict=True):
        scores = {part.name: part.score.value for part in (outcome.answers.overall, *outcome.answers.slices)}
        for name, coasts in {"all rows": "NS", "coast=N": "N", "coast=S": "S"}.items():
            rows = [row for row in saved if row["group: coast"] in coasts]
            expected = sacrebleu.corpus_chrf([r[f"answer: {model}"] for r in rows], [[r["reference"] for r in rows]])
            assert scores[name] == pytest.approx(expected.score, abs=1e-9)
    [answer] = client.answer(root / "translator", [saved[0]["prompt"]], max_tokens=40)
    assert answer.text == saved[0][f"answer: {models[1]}"] != ""
    with pytest.raises(HydraError, match="exists"):
        client.evaluate(*models, test=root / "test.jsonl", answers=file)


def test_a_spreadsheet_of_answers_has_no_formula(root, tmp_path):
    columns = ["--test", root / "test.jsonl", "--prompt", "en", "--completion", "de"]
    output = hydra(root, "job", "evaluate", root / "base", *columns, "--answers", tmp_path / "a.csv", "--max-tokens", 2)
    assert "chrF" in output and "25 of the 25 answers were cut off" in output
    with (tmp_path / "a.csv").open(encoding="utf-8-sig", newline="") as file:
        assert list(csv.DictReader(file))[-1]["prompt"] == f"'{FORMULA}"


def test_final_numbers_are_matched_and_blank_answers_are_counted(client, tmp_path):
    mute = save_model("llama", tmp_path / "mute")
    model = transformers.AutoModelForCausalLM.from_pretrained(mute)
    model.model.norm.weight.data.zero_()  # so the first token always wins
    model.generation_config.eos_token_id = 0
    model.save_pretrained(mute)
    test = write(tmp_path / "sums.jsonl", ({"question": f"{n} + 1?", "answer": f"#### {n + 1}"} for n in range(12)))
    [outcome] = client.evaluate(mute, test=test)
    assert (outcome.answers.metric, outcome.answers.overall.score.value) == ("exact match of final numbers", 0)
    assert outcome.answers.warnings == ["12 of the 12 answers are blank"]
    assert client.evaluate(mute, test=test, metric="none")[0].answers is None


def test_a_published_classifier_is_scored_and_a_bare_encoder_is_refused(client, tmp_path):
    encoder = save_model("bert", tmp_path / "bert")
    rows = [{"words": "very " * n + "good film", "mood": ("sad", "glad")[n % 2]} for n in range(12)]
    test = {"test": write(tmp_path / "moods.jsonl", rows), "columns": ReadOptions(text="words", label="mood")}
    with pytest.raises(HydraError, match="no trained output layer"):
        client.evaluate(encoder, **test)
    auto = transformers.AutoModelForSequenceClassification
    auto.from_pretrained(encoder, id2label={0: "sad", 1: "glad"}, label2id={"sad": 0, "glad": 1}).save_pretrained(
        encoder
    )
    labels = transformers.pipeline("text-classification", str(encoder))([row["words"] for row in rows])
    right = sum(found["label"] == row["mood"] for found, row in zip(labels, rows, strict=True))
    assert client.evaluate(encoder, **test)[0].overall.score.value == pytest.approx(right / 12)
    with pytest.raises(HydraError, match="only a language model"):
        client.evaluate(encoder, **test, metric="chrf")


def test_the_export_translates_a_bare_sentence_and_says_so(root, client):
    folder = root / "translator"
    card = (folder / "README.md").read_text(encoding="utf-8")
    assert "\n# base, fine-tuned to translate from English to German\n" in card
    assert "ollama create" in card and "convert_hf_to_gguf.py" in card
    assert "Translate from English to German:" in (folder / "Modelfile").read_text()
    expected = [each.text for each in client.answer(folder, ["red boat", "old sea"])]
    assert run_script(folder, "red", "boat") == expected[0]
    command = [sys.executable, folder / "predict.py", "--chat"]
    printed = subprocess.check_output(command, input="red boat\n\nold sea\n", text=True)
    assert [each.strip() for each in printed.split("> ") if each.strip()] == expected
