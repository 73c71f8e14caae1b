"""Trained models of every kind are measured on a test set, without a chain."""

import json
import math
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.planning import store_program
from harness.single_process import evaluate, train_single
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.evaluation import comparison, outcome_text
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.evaluation.results import Validation
from hydra_node.jobs import trained_model
from hydra_node.jobs.candidates import open_candidates
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface.base_model import locate
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import Task
from tests.integration.jobs.test_tasks import ROWS
from tests.support.ipfs.datasets import picture, write_files
from tests.support.model_cards import predictions
from tests.support.training.exports import export_folder
from tests.support.training.pretrained import save_model

SIZES = {"ant": -5, "cat": 0, "dog": 5}


@pytest.fixture(autouse=True)
def _in_a_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(saving, "call_once", lambda call, *_: call())  # a sandbox would import transformers again
    monkeypatch.setattr(saving, "start_in_advance", lambda *_: None)


def write(name, rows) -> str:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(json.dumps(rows))
    return name


def animals(*names, offset=0.0):
    return [{"size": SIZES[name] + n / 20 + offset, "label": name} for name in names for n in range(20)]


def store(ipfs, source, license_name="none"):
    return importing.create(ipfs, source, ReadOptions(keep_unused=False), license_name=license_name, report=print)


def train(ipfs, model, source, job=1, steps=60, *, license_name="none"):
    """Return the model, and its loss on its own data in exact arithmetic."""
    if model not in ("mlp", "cnn"):
        model = str(save_model(model, Path(model)))
    options = TrainingOptions(steps=steps, batch=8, lr=0.02, validation_split=0)
    data = store(ipfs, source, license_name)
    spec = store_program(ipfs, draft_model(ipfs, model, data, options, print), options)
    program = open_program(ipfs, spec)
    samples = open_samples(ipfs, program)
    parameters = train_single(program, *samples.split(spec)).parameters
    checkpoint = ipfs.add(b"".join(checkpoint_buffers(program, parameters, spec.steps)))
    return trained_model.TrainedModel(job, spec, checkpoint), evaluate(program, parameters, samples).loss


def check(ipfs, data, test, *group_by) -> list[str]:
    """Read a test set as an evaluation does, and return its warnings."""
    training = sharded.open_dataset(ipfs, store(ipfs, data))
    with open_holdout(ipfs, Holdout(test, group_by, ReadOptions()), training.used_columns(), print) as table:
        rows = HoldoutRows.read(table, training.used_columns())
        rows.groupings(group_by)
    return rows.warnings(rows.count_in(training))


def measure(ipfs, models, holdout):
    with ExitStack() as stack:
        opened = [stack.enter_context(open_candidates(ipfs, each)) for each in models]
        contenders = [contender for each in opened for contender in each.contenders(with_alternative=False)]
        return comparison.evaluate_on_test_set(ipfs, contenders, holdout, print)


def scores(outcome):
    return {each.name: (each.rows, each.score.value) for each in outcome.slices}


@pytest.mark.parametrize(
    ("rows", "group_by", "reason"),
    [
        ([{"length": 1, "label": "cat"}], [], "has no column 'size'"),
        ([{"size": 1}], [], "has no column 'label'"),
        ([*animals("cat"), {"size": "big", "label": "cat"}], [], "row 21, column 'size'"),
        ([{"size": 1, "label": "CAT"}], [], "only classes that training lacks"),
        (animals("cat"), ["home"], "no column 'home' to group by"),
    ],
)
def test_an_unusable_test_set_is_refused(ipfs, rows, group_by, reason):
    with pytest.raises(HydraError, match=reason):
        check(ipfs, write("data.json", animals("cat", "dog")), write("held.json", rows), *group_by)


def test_rows_that_would_be_trained_on_are_noticed(ipfs):
    write("data/a.json", animals("cat", "dog"))
    unseen = animals("cat", offset=0.01)
    [warning] = check(ipfs, "data", write("held.json", unseen + animals("dog")[:3]))
    assert "3 of the 23 test rows also occur" in warning

    write("splits/train.json", animals("cat", "dog"))
    write("splits/test.json", unseen)
    assert check(ipfs, "splits", "splits") == []


@pytest.mark.slow
def test_a_class_that_the_first_model_lacks_counts_as_wrong(ipfs):
    first, _ = train(ipfs, "mlp", write("few.json", animals("cat", "dog")))
    second, _ = train(ipfs, "mlp", write("all.json", animals(*SIZES)), job=2)
    rows = [row | {"home": ("farm", "town")[n % 2]} for n, row in enumerate(animals(*SIZES, offset=0.01))]
    before, after = measure(ipfs, [first, second], Holdout(write("held.json", rows), ("home",), ReadOptions()))

    assert scores(before)["label=ant"] == (20, 0) and scores(before)["home=farm, label=dog"] == (10, 1)
    assert before.worst.name == "label=ant"
    assert before.confusion.counts == [[0, 20, 0], [0, 20, 0], [0, 0, 20]]
    verdicts = {each.name: each.change.verdict for each in after.slices}
    assert (verdicts["label=ant"], verdicts["label=cat"]) == ("better", "within chance")
    assert "better: label=ant;" in outcome_text.format_for_terminal(after)

    export_folder(ipfs, second, Path("out"), after)
    assert predictions(Path("out"), rows) == [row["label"] for row in rows]
    assert "| label=ant | 20 | 100.0% | 83.9% to 100.0% | 0.0% |" in Path("out/README.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("model", ["cnn", "vit"])
def test_photos_are_grouped_by_their_metadata(ipfs, tmp_path, model):
    write_files(tmp_path, {f"photos/{color}/{n}.png": picture(color) for color in ("red", "blue") for n in range(4)})
    write_files(tmp_path, {"held/1.png": picture("red"), "held/2.png": picture("mediumblue")})
    Path("held/metadata.csv").write_text("file_name,label,camera\n1.png,red,new\n2.png,blue,new\n2.png,red,old\n")
    trained, _ = train(ipfs, model, "photos", steps=20)
    [outcome] = measure(ipfs, [trained], Holdout("held", ("camera",), ReadOptions()))
    assert (scores(outcome)["camera=new"], scores(outcome)["camera=old"]) == ((2, 1), (1, 0))
    assert "1 of the 3 test rows also occur" in outcome.warnings[0]


@pytest.mark.slow
def test_texts_are_grouped_by_a_column_that_the_model_does_not_read(ipfs):
    taught = [{"text": word, "label": word} for word in ("good", "bad")] * 10
    trained, _ = train(ipfs, "bert", write("data.json", taught))
    rows = [row | {"dialect": "plain"} for row in taught] + [{"text": "bad", "label": "good", "dialect": "slang"}] * 10
    rows += [{"text": "film", "label": "neutral"}, {"text": "", "label": "good"}]
    [outcome] = measure(ipfs, [trained], Holdout(write("held.json", rows), ("dialect",), ReadOptions()))
    found = [scores(outcome)[f"dialect={name}"] for name in ("plain", "slang", "(missing)")]
    assert found == [(20, 1), (10, 0), (1, 0)]


@pytest.mark.slow
def test_a_generator_has_the_loss_that_training_measures(ipfs):
    trained, loss = train(ipfs, "llama", write("data.json", ROWS[Task.CAUSAL_LM][:1] * 8), steps=3)
    own = trained._replace(validation=Validation())  # another machine's chat template is never run
    [outcome] = measure(ipfs, [own], Holdout("data.json", (), ReadOptions()))
    answer_bytes = len(ROWS[Task.CAUSAL_LM][0]["completion"])
    bits = loss / math.log(2) * (answer_bytes + 1)  # each byte is a token, and another token ends the answer
    assert outcome.overall.score.value == pytest.approx(bits / answer_bytes, rel=0.02)


@pytest.mark.slow
def test_a_card_does_not_offer_noncommercial_data_under_the_base_models_license(ipfs):
    taught = [{"text": word, "label": word} for word in ("good", "bad")] * 10
    trained, _ = train(ipfs, "bert", write("data.json", taught), steps=1, license_name="CC-BY-NC-4.0")
    export_folder(ipfs, trained, Path("out"))
    assert '\nlicense: "other"\n' in Path("out/README.md").read_text()
    _, origin = locate("out", print)
    assert origin["model_license"] == "mit"
