"""A classifier starts from a fitted output layer, and its plan shows what is free."""

import numpy as np
import pytest

from harness.planning import plan_request
from harness.single_process import accuracy
from hydra_node import JobRequest
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import images, sharded
from hydra_node.datasets.columns import Column
from hydra_node.evaluation.baseline import fit_baseline
from hydra_node.evaluation.predictions import predict
from hydra_node.jobs.planning import plan_report
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface import base_model, linear_probe, warm_start
from hydra_node.models.options import TrainingOptions
from hydra_node.models.saving import read_recipe
from hydra_node.models.saving import save_model as export
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

LABEL = Column("label", "category", "label", names=("negative", "positive"))
ROWS = 120


def texts(ipfs, flipped=()):
    def text(row: int) -> str:
        digits = (("very", "film")[int(digit)] for digit in f"{row // 2:b}")
        return " ".join([*digits, *[("bad", "good")[row % 2]] * 8, "!" * (row % 2)])

    rows = [{"text": text(row), "label": (row + (row in flipped)) % 2} for row in range(ROWS)]
    return sharded.write(ipfs, [Column("text", "text"), LABEL], rows, license_name="none")


def photos(ipfs):
    pixels = (np.full((16, 16, 3), (200 * (row % 2), row, 50), np.uint8) for row in range(ROWS))
    rows = [{"image": images.encode(each), "label": row % 2} for row, each in enumerate(pixels)]
    return sharded.write(ipfs, [Column("image", "image", shape=(16, 16, 3)), LABEL], rows, license_name="none")


def draft(ipfs, model, data, **options):
    return draft_model(ipfs, str(model), data, TrainingOptions(**options), lambda _: None)


def initial_accuracy(ipfs, planned) -> float:
    program = open_program(ipfs, planned.spec)
    _, validation = open_samples(ipfs, program).split(planned.spec)
    return accuracy(program, program.read_parameters(), validation)


@pytest.mark.parametrize(
    ("kind", "data"), [("bert", texts), ("gpt2", texts), ("vit", photos), ("clip", photos), ("resnet", photos)]
)
def test_the_untrained_job_is_as_good_as_the_baseline_that_its_plan_shows(ipfs, tmp_path, kind, data) -> None:
    options = TrainingOptions(head_only=True, validation_split=0.25)
    fields = {"model": str(save_model(kind, tmp_path)), "data": str(data(ipfs)), "training": options}
    planned = plan_request(ipfs, **fields)
    baseline = planned.validation.baseline
    assert initial_accuracy(ipfs, planned) > 0.9 and baseline.held_out.value > 0.9

    request = JobRequest(**fields, details=True)
    shown = str(plan_report.report_unpriced_plan(request, planned, lambda _: None, ""))
    assert f"baseline: {baseline.method}, accuracy {baseline.score.value:.1%}" in shown
    assert "up to 4 trainers can" in shown and "--local is faster than this job" in shown
    slow = str(plan_report.report_unpriced_plan(request, planned._replace(samples_per_s=0.1), lambda _: None, ""))
    assert "--local is faster" not in slow


def test_adapters_stay_out_of_an_output_layer_that_has_no_separate_backbone(ipfs, tmp_path) -> None:
    drafted = draft(ipfs, save_model("clip", tmp_path), photos(ipfs), lora=2)
    assert base_model.output_layer(drafted.module) is drafted.module.classifier


def test_a_model_that_averages_two_heads_is_not_fitted(ipfs, tmp_path) -> None:
    assert draft(ipfs, save_model("swiftformer", tmp_path), photos(ipfs)).embeddings is None


def test_the_fit_never_sees_a_held_out_label(ipfs, tmp_path) -> None:
    model = save_model("bert", tmp_path)
    first = draft(ipfs, model, texts(ipfs))
    rows = first.split.validation.tolist()
    second = draft(ipfs, model, texts(ipfs, flipped=rows))
    assert base_model.output_layer(first.module).weight.equal(base_model.output_layer(second.module).weight)
    assert rows and second.split.validation.tolist() == rows


def test_the_baseline_does_not_repeat_the_fit_of_the_start(ipfs, tmp_path, monkeypatch) -> None:
    data = photos(ipfs)
    drafted = draft(ipfs, save_model("vit", tmp_path), data)
    fit = linear_probe.fit_logistic
    repeated = []

    def watch(features, *rest):
        training = drafted.embeddings.values[np.isin(drafted.embeddings.rows, drafted.split.training)]
        repeated.append({row.tobytes() for row in features} == {row.tobytes() for row in training})
        return fit(features, *rest)

    monkeypatch.setattr(linear_probe, "fit_logistic", watch)
    fitted = fit_baseline(sharded.open_dataset(ipfs, data), drafted, drafted.recipe)
    assert repeated and not any(repeated) and fitted.summary.held_out.value > 0.9


def test_rows_that_run_together_get_the_answers_that_they_get_alone(ipfs, tmp_path) -> None:
    data = texts(ipfs)
    planned = plan_request(ipfs, model=str(save_model("bert", tmp_path / "base")), data=str(data))
    program = open_program(ipfs, planned.spec)
    (folder := tmp_path / "out").mkdir()
    export(program, program.read_parameters(), folder, is_own=True)
    rows = [{"text": "", "label": 0}, *sharded.open_dataset(ipfs, data)]
    together = predict(folder, read_recipe(program), rows)
    assert {each.answer for each in together[1:]} == set(LABEL.names)
    for index in (0, 1, 2, 61, ROWS):
        assert [together[index]] == predict(folder, read_recipe(program), [rows[index]])


def test_a_head_that_knows_the_classes_is_kept(ipfs, tmp_path) -> None:
    planned = plan_request(ipfs, model=str(save_model("bert", tmp_path / "base")), data=str(texts(ipfs)))
    program = open_program(ipfs, planned.spec)
    (tmp_path / "trained").mkdir()
    export(program, program.read_parameters(), tmp_path / "trained", is_own=True)
    continued = plan_request(ipfs, model=str(tmp_path / "trained"), data=str(texts(ipfs, flipped=range(ROWS))))
    assert initial_accuracy(ipfs, continued) < 0.1 and continued.validation.baseline.held_out.value > 0.9


@pytest.mark.parametrize(("operations", "is_fitted"), [(3_000_000, True), (1, False)])
def test_a_costly_model_is_fitted_on_fewer_samples_or_none(ipfs, tmp_path, monkeypatch, operations, is_fitted) -> None:
    monkeypatch.setattr(warm_start, "MAX_OPERATIONS", operations)
    drafted = draft(ipfs, save_model("bert", tmp_path), texts(ipfs), head_only=True)
    assert drafted.module.bert.pooler.dense.weight.requires_grad != is_fitted
    if is_fitted:
        assert 0 < np.isin(drafted.embeddings.rows, drafted.split.training).sum() < ROWS / 2
    else:
        assert drafted.embeddings is None
