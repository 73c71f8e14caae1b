"""Each task goes from a file to an export that plain transformers scores and runs, with tiny models."""

import json
import re

import pytest
import transformers

from examples.demo.cluster import Outcome
from harness.job_data import read_job
from harness.plain_finetune import PlainModel
from harness.planning import store_program
from harness.single_process import evaluate, train_single
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.jobs import trained_model
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface import base_model
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import Task
from tests.support.ipfs.datasets import picture, write_files
from tests.support.recordings import recording, tone
from tests.support.training.exports import export_folder
from tests.support.training.pretrained import save_model
from tests.support.training.validation import measured

# The task that each kind of data gets by default. A task that only `--task` selects needs no entry.
ROWS: dict[Task, list[dict]] = {
    Task.TEXT_CLASSIFICATION: [{"text": "good film", "rating": 5}, {"text": "bad", "rating": 1}],
    Task.REGRESSION: [{"text": "good film", "score": 900.5}, {"text": "bad", "score": 700}],
    Task.CAUSAL_LM: [{"prompt": "good film", "completion": "yes no"}, {"prompt": "very very bad", "completion": "bad"}],
    Task.PREFERENCE: [{"prompt": text, "chosen": "good", "rejected": "bad"} for text in ("which film", "very bad")],
}


@pytest.fixture
def draft(ipfs, tmp_path):
    def draft(model, rows, **given):
        if model in ("bert", "gpt2", "vit", "whisper"):
            model = save_model(model, tmp_path / model)
        file, options = tmp_path / "rows.json", TrainingOptions(**given)
        file.write_text(json.dumps(rows))
        data = importing.create(ipfs, str(file), options.for_reading(ReadOptions()), license_name="none", report=print)
        return draft_model(ipfs, str(model), data, options, print)

    return draft


@pytest.mark.parametrize("task", ROWS)
def test_the_task_is_inferred_and_even_two_rows_get_a_validation_split(draft, task):
    drafted = draft("gpt2" if task.generates else "bert", ROWS[task])
    assert drafted.recipe.task is task
    assert int(drafted.schedule["validation_split"] * len(ROWS[task])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("task", Task)
def test_every_task_learns(ipfs, draft, tmp_path, monkeypatch, task):
    """A new task gets a model for its head, and rows for its kind of label."""
    model = {"CAUSAL_LM": "gpt2", "IMAGE_CLASSIFICATION": "vit"}.get(task.traits.model_kind, "bert")
    rows = {each.traits.label_kind: ROWS[each] for each in ROWS if each is task or each is not Task.PREFERENCE}
    if model == "vit":
        write_files(tmp_path, {"red.png": picture("red"), "blue.png": picture("blue")})
        rows["category"] = [{"image": f"{color}.png", "label": color} for color in ("red", "blue")]
    if task is Task.REGRESSION:  # a fitted output layer would leave nothing to learn from two rows
        monkeypatch.setattr("hydra_node.models.huggingface.warm_start._assign", lambda *_: None)
    if task is Task.TRANSCRIPTION:
        model = "whisper"
        write_files(tmp_path, {"low.wav": recording(tone(200)), "high.wav": recording(tone(900))})
        rows[None] = [{"audio": f"{pitch}.wav", "text": pitch} for pitch in ("low", "high")]
    drafted = draft(model, rows[task.traits.label_kind] * 20, task=task, steps=20, batch=8, lr=0.01)
    program = open_program(ipfs, store_program(ipfs, drafted, TrainingOptions()))
    train, validation = open_samples(ipfs, program).split(program.spec)
    trained = train_single(program, train, validation).parameters
    assert evaluate(program, trained, train).loss < evaluate(program, program.read_parameters(), train).loss


def test_a_named_task_decides_how_labels_are_read(draft):
    rows = [{"text": text, "label": text.replace(" ", ",")} for text in ("good film", "good", "film")]
    assert draft("bert", rows, task=Task.TEXT_CLASSIFICATION).module.config.num_labels == 3


def test_lora_is_the_default_unless_the_model_is_small_or_convolutional(draft, monkeypatch, tmp_path):
    rows = ROWS[Task.TEXT_CLASSIFICATION]
    assert draft("bert", rows).recipe.describe() == "all weights"
    monkeypatch.setattr(base_model, "SMALL_MODEL", 0)
    assert draft("bert", rows).recipe.describe() == "LoRA rank 8"
    assert draft("bert", rows, lora=0).recipe.describe() == "all weights"
    assert draft("bert", rows, head_only=True).recipe.describe() == "head only"
    assert base_model.choose_lora_rank(transformers.AutoModel.from_pretrained(save_model("resnet", tmp_path))) == 0


@pytest.mark.parametrize(
    ("config", "kind"),
    [
        ({"model_type": "wav2vec2"}, "speech"),
        ({"model_type": "t5"}, "encoder-decoder"),
        ({"architecture": "resnet18", "pretrained_cfg": {}}, "timm"),
    ],
)
def test_an_unsupported_model_is_refused_with_what_works(draft, tmp_path, config, kind):
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(HydraError, match=f"{kind}.*not support.*language modeling"):
        draft(tmp_path, ROWS[Task.CAUSAL_LM])


@pytest.mark.slow
@pytest.mark.parametrize("model", ["bert", "gpt2"])
def test_the_export_gives_the_answer_that_it_was_taught(ipfs, draft, tmp_path, monkeypatch, model):
    monkeypatch.setattr(saving, "call_once", lambda call, *_: call())  # a sandbox would import transformers again
    monkeypatch.setattr(saving, "start_in_advance", lambda *_: None)
    # Copies are never held out apart from each other, so one row has an input of its own.
    rows = [*ROWS[Task.TEXT_CLASSIFICATION] * 20, {"text": "very bad", "rating": 1}]
    out = tmp_path / "out"
    spec = store_program(ipfs, draft(model, rows, steps=80, batch=8, lr=0.02), TrainingOptions())
    program = open_program(ipfs, spec)
    train, validation = open_samples(ipfs, program).split(spec)
    parameters = train_single(program, train, validation).parameters
    trained = trained_model.TrainedModel(
        1, spec, ipfs.add(b"".join(checkpoint_buffers(program, parameters, spec.steps)))
    )
    export_folder(ipfs, trained, out)
    metrics = measured(ipfs, trained).metrics

    data = read_job(ipfs, spec, Outcome(1, [], {}), tmp_path / "initial")
    assert PlainModel(tmp_path / "initial", data).evaluate()["loss"] == pytest.approx(
        metrics["before"]["loss"], rel=0.01
    )
    assert PlainModel(out, data).evaluate()["loss"] == pytest.approx(metrics["after"]["loss"], abs=0.01)
    [best] = transformers.pipeline("text-classification", model=str(out))("good film")
    assert best["label"] == "5"

    monkeypatch.chdir(out)
    exec((out / "README.md").read_text().split("```python")[1].split("```")[0], {})


AMHARIC = "ውሃው ዛሬ ንጹህ ነው"


def test_data_is_refused_if_one_language_is_unreadable(draft):
    rows = [{"text": "good film", "label": label} for label in "ab" * 30]
    unreadable = [rows[0] | {"text": AMHARIC}]
    draft("bert", rows + unreadable)  # one stray row stops nothing
    with pytest.raises(HydraError, match=r"6 of 66 rows.*row 61, column 'text'.*multilingual model.*--model"):
        draft("bert", rows + unreadable * 6)


def test_emoji_do_not_make_a_text_unreadable(draft):
    assert draft("bert", [{"text": "good 🎉 🎉 🎉", "label": label} for label in "ab" * 9]).lengths


def test_a_contributed_row_that_the_model_cannot_read_stops_no_job(ipfs, tmp_path):
    model, notes = save_model("llama", tmp_path / "llama"), []
    chats: list[list[dict]] = [
        [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "yes"}] for n in range(12)
    ]
    chats[0].insert(0, {"role": "system", "content": "Be brief."})
    template = model / "chat_template.jinja"
    template.write_text("{{ raise_exception('no system') if messages[0].role == 'system' }}" + template.read_text())

    def draft_from(origins):
        rows = [{"messages": each} for each in chats]
        lineage = Lineage.of([DataTerms("MIT")], origins)
        data = sharded.write(ipfs, [Column("messages", "messages")], rows, license_name="MIT", lineage=lineage)
        draft_model(ipfs, str(model), data, TrainingOptions(), notes.append)

    draft_from([RowOrigin("network", 1)])
    assert any(re.search(r"left out 1 contributed row .* row 1: .*no system", note) for note in notes)
    with pytest.raises(HydraError, match=r"row 1: .*no system"):  # the sponsor can correct its own rows
        draft_from([None, RowOrigin("network", 1)])
