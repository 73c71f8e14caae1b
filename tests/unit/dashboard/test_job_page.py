"""A job's page, from its events and documents."""

import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from harness.specs import UNKNOWN_DIGEST
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Certified, JobUpdated, Restarted
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.enums import Kind
from hydra_node.chain.rewards import NO_ROOT
from hydra_node.compute.spec import TrainingSpec
from hydra_node.dashboard import pages
from hydra_node.dashboard.training import _read_spec
from hydra_node.errors import HydraError
from hydra_node.evaluation.curve import CurvePoint, ValidationCurve
from hydra_node.evaluation.metrics import Estimate, Metric
from hydra_node.evaluation.results import Baseline
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.jobs.stopped import StoppedJob, StopState
from hydra_node.protocol.jobs.certified_head import Certification
from hydra_node.protocol.learning_curve import StepMetrics
from hydra_node.web.cache import CachedDocument, DocumentCache
from tests.support.events import make_event
from tests.unit.dashboard import test_pages
from tests.unit.dashboard.test_pages import ADA, BOB, RESULT, TRAINING, snapshot


def certified(step: int, at: int) -> ContractEvent:
    certificate = Certificate(step, b"", b"", "")
    return make_event(Certified, job_id=1, launch=1, certificate=certificate, block=at, timestamp=at)


def training_page(
    later: list[ContractEvent],
    now: int,
    load: Any = lambda *_: CachedDocument(),
    result: Any = None,
    stopped: Any = None,
) -> Any:
    """Return the page of a job of 1,000 steps that began at time 100, given its later events."""
    seen = snapshot(
        make_event(Restarted, job_id=1, number=1, step=0, launch=Launch([ADA, BOB], [], 0)),
        *later,
        make_event(JobUpdated, job_id=1, job=test_pages.job()),
        now=now,
        stopped_job=lambda _: stopped,
        load=lambda read, *args: CachedDocument() if read is _read_spec else load(read, *args),
    )
    seen.projection.jobs[1], seen.projection.trainings[1] = (
        test_pages.job(Kind.TRAINING, work_end=5000, window=600),
        replace(TRAINING, steps=1000),
    )
    seen.projection.rewards.clear()
    if result:
        seen.projection.rewards[1] = result
    return pages.job_page(seen, 1)


@pytest.mark.parametrize(("now", "end_at", "stalled_at"), [(310, 1100, None), (700, None, 300)])
def test_time_left_follows_from_the_certificates(now: int, end_at: int | None, stalled_at: int | None) -> None:
    progress = training_page([certified(100, 200), certified(200, 300)], now)["progress"]
    assert progress == {"steps": 1000, "certified": 200, "end_at": end_at, "stalled_at": stalled_at}


def test_a_titled_job_without_accuracy() -> None:
    spec = TrainingSpec.make(
        dataset="d",
        program="p",
        parameters=1,
        first_gradient=UNKNOWN_DIGEST,
        provenance={"title": "House prices"},
        optimizer={"name": "sgd", "lr": 1},
        global_batch=10,
        steps=8,
        seed=0,
        audit_rate=1,
    )
    points = (CurvePoint(0, "a", 0.75, rmse=9), CurvePoint(2, "b", 0.25, rmse=5), CurvePoint(4, "c", None))
    free = Baseline(method="boosting", metric=Metric.RMSE, score=Estimate(7, 6, 8, 500), held_out=Estimate(6, 4, 8, 50))
    curve = ValidationCurve(points, 50, baseline=free)
    segment = [StepMetrics(3, 500_000)]
    seen = snapshot(
        certified(4, 200),
        run_of=lambda _: SimpleNamespace(curve=lambda: curve),
        load=lambda read, *_: CachedDocument(spec if read is _read_spec else segment),
        projection=Projection({1: test_pages.job(Kind.TRAINING, validator_fee=7)}, trainings={1: TRAINING}),
    )
    for page in (pages.job_page(seen, 1), pages.overview(seen)["jobs"][0]):
        assert page["title"] == "House prices"
        assert (page["progress"]["certified"], page["progress"]["steps"]) == (4, 8)
        best = page["validation"]
        assert (best["metric"], best["value"], best["step"], best["baseline"]["value"]) == ("rmse", 5, 2, 6)
        assert (page["spent_wei"], page["budget_wei"]) == (str(4 * 10 + 7 + 5), str(500 * 10**18 + 5))
    assert pages.job_page(seen, 1)["curves"] == {
        "loss": [(4, 0.5)],
        "validation_loss": [(0, 0.75), (2, 0.25)],
        "validation_accuracy": [],
        "validation_rmse": [(0, 9), (2, 5)],
    }


@pytest.mark.parametrize("accuracy", [0.7, 1.0])
def test_a_job_warns_of_a_baseline_that_its_dry_run_may_have_left_out(accuracy: float) -> None:
    score = Estimate(accuracy, 0.6, 1.0, 300)
    curve = ValidationCurve(baseline=Baseline(method="n-grams", metric=Metric.ACCURACY, score=score, held_out=score))
    seen = snapshot(
        run_of=lambda _: SimpleNamespace(curve=lambda: curve),
        load=lambda *_: CachedDocument(),
        projection=Projection({1: test_pages.job(Kind.TRAINING)}, trainings={1: TRAINING}),
    )
    assert ("may gain nothing" in pages.job_page(seen, 1)["warning"]) is (accuracy == 1)


@pytest.mark.timeout(60)
def test_unavailable_documents_do_not_starve_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.web.cache.RETRY_DELAY", 0)
    released, attempts = threading.Event(), Counter[int]()

    def fail(_ipfs: object, number: int) -> None:
        attempts[number] += 1
        if attempts[number] > 1:
            released.wait()
        raise HydraError("no provider")

    with closing(DocumentCache(SimpleNamespace())) as cache:
        try:
            while sum(bool(cache.load(fail, number).error) for number in range(100)) < 100:
                pass
            while not cache.load(bool).value:
                pass
        finally:
            released.set()


def test_a_long_job_causes_few_fetches() -> None:
    fetched = []

    def load(_read: object, certification: Certification) -> CachedDocument:
        fetched.append(certification)
        return CachedDocument([StepMetrics(certification.first_step, 500_000)])

    curves = training_page([certified(step, 200 + step) for step in range(1, 901)], 2000, load)["curves"]
    assert len(fetched) <= 33 and curves["loss"][-1] == (900, 0.5)


@pytest.mark.timeout(60)
def test_a_final_result_alone_provides_the_curve_and_the_model() -> None:
    document = {"leaves": [], "steps": 1000, "model": "bafy", "losses": [[1000, 250_000, 1]]}
    result = replace(RESULT, root=NO_ROOT, total=0, penalties=[], evidence_cid=str(cid_of(b"")))
    with closing(DocumentCache(SimpleNamespace(get_node=lambda *_, **__: document))) as cache:
        while not (page := training_page([certified(1000, 150)], 200, cache.load, result))["model"]:
            assert not page["audits"]["error"]
    assert (page["curves"]["loss"], page["progress"]["certified"]) == ([(1000, 0.25)], 1000)


def test_the_page_of_a_stopped_job_says_why_and_names_no_flag() -> None:
    failed = StoppedJob(number=1, stopped_at=5, state=StopState.FAILED, failure="too large (see --memory)")
    text = training_page([], 150, stopped=failed)["stopped"]["text"]
    assert "somebody has withdrawn an item" in text and text.endswith("could not: too large")
    continued = StoppedJob(number=1, stopped_at=5, state=StopState.CONTINUED, follow_up=2)
    assert training_page([], 150, stopped=continued)["stopped"]["follow_up"] == 2
    assert training_page([], 150)["stopped"] is None
