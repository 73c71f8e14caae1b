"""A dry run encodes only a sample of the rows, and still shows the schedule and the sizes of the whole job."""

from functools import partial

import pytest

from hydra_node import JobRequest, TrainingOptions
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning import plan_report
from hydra_node.jobs.planning.plan import plan
from hydra_node.models import builtin, estimates
from hydra_node.models.huggingface import finetuning
from hydra_node.models.huggingface.tasks.preprocessor import Preprocessor
from tests.integration.jobs.test_warm_start import LABEL, texts
from tests.support.training.pretrained import save_model

SAMPLED = 50


def table(ipfs):
    rows = [{"x": row / 7, "label": int(row > 200)} for row in range(400)]
    return sharded.write(ipfs, [Column("x", "number"), LABEL], rows, license_name="none")


@pytest.mark.slow
@pytest.mark.parametrize("data", [table, texts])
def test_an_estimate_has_the_schedule_of_the_job(ipfs, tmp_path, monkeypatch, data) -> None:
    monkeypatch.setattr(builtin, "_ESTIMATED_ROWS", SAMPLED)
    monkeypatch.setattr(Preprocessor, "ESTIMATED_ROWS", SAMPLED)
    model = "mlp" if data is table else str(save_model("bert", tmp_path))
    cid = str(data(ipfs))
    request = JobRequest(model=model, data=cid, training=TrainingOptions(min_trainers=1))
    job, estimate = (
        plan(request, JobInputs({cid: cid}, []), ipfs, lambda _: None, publishes=False, is_estimate=each)
        for each in (False, True)
    )
    assert len(sharded.open_dataset(ipfs, Cid.parse(estimate.spec.dataset))) == SAMPLED
    assert (estimate.train, estimate.validation.samples) == (job.train, job.validation.samples)
    assert (estimate.spec.steps, estimate.spec.global_batch) == (job.spec.steps, job.spec.global_batch)
    assert estimate.input_bytes == pytest.approx(job.input_bytes, rel=0.3)
    shown, whole = (plan_report.report_local_plan(request, each, lambda _: None, 1) for each in (estimate, job))
    assert shown.is_estimate and "digest" not in shown.appendix
    assert shown.spec["parameters"] == whole.spec["parameters"] or data is table  # whose network follows its trees
    if data is table:
        assert f"fitted on only {SAMPLED} rows" in str(shown)
    else:  # on a part of the texts, a baseline would score far lower than the job's
        assert shown.defers_baseline and shown.baseline is None and "which the job fits" in str(shown)
    assert not whole.is_estimate and "fitted on only" not in str(whole) and "digest" in whole.appendix


@pytest.mark.slow
def test_an_estimate_fits_the_baseline_on_all_of_a_few_texts_if_that_is_cheap(ipfs, tmp_path, monkeypatch) -> None:
    cid = str(texts(ipfs))
    request = JobRequest(model=str(save_model("bert", tmp_path)), data=cid)
    make_plan = partial(plan, request, JobInputs({cid: cid}, []), ipfs, lambda _: None, publishes=False)
    job, estimate = (make_plan(is_estimate=each).validation.baseline for each in (False, True))
    assert job and estimate and (estimate.fitted_rows, estimate.method) == (job.fitted_rows, job.method)
    monkeypatch.setattr(finetuning, "ESTIMATE_OPERATIONS", 1)
    assert make_plan(is_estimate=True).defers_baseline


def test_an_estimate_traces_two_shapes_and_discounts_their_padding() -> None:
    planned = [Bucket(length=each, rows=1, cost=each) for each in (10, 20, 40, 80)]
    lengths = [10] * 10 + [20] * 20 + [40, 80]
    traced = estimates.representative_buckets(planned, lengths)
    assert [each.length for each in traced] == [20, 80]
    assert estimates.relative_padding(traced, planned, lengths) == (30 * 20 + 2 * 80) / sum(lengths)


@pytest.mark.slow
def test_a_plan_for_cards_states_their_times_and_not_this_cores(ipfs, monkeypatch) -> None:
    monkeypatch.setattr(profiler, "measure_throughput", lambda *_, **__: 0.01)  # as for a large model
    cid = str(table(ipfs))

    def shown(**options):
        request = JobRequest(model="mlp", data=cid, training=TrainingOptions(steps=40, batch=16, **options))
        planned = plan(request, JobInputs({cid: cid}, []), ipfs, lambda _: None, is_estimate=True)
        return plan_report.report_unpriced_plan(request, planned, lambda _: None, "")

    on_cores, on_cards = shown(), shown(card=8)
    assert (on_cores.card, on_cores.speedup) == (0, 1) and "card" not in on_cores.message
    assert on_cards.speedup > 5 and on_cards.lan_seconds < on_cores.lan_seconds / 5
    assert "a card with 8 GB in a computer with 16 GB; one alone would take" in on_cards.message
    assert "2 trainers on such cards" in on_cards.message
