"""A job's page, from its events and from hostile submissions."""

import io
import struct
import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from PIL import Image

from hydra_node.chain.bindings.events import (
    Accused,
    BondForfeited,
    Certified,
    JobOpened,
    JobUpdated,
    Restarted,
    Revealed,
)
from hydra_node.chain.bindings.structs import Attempt, Certificate
from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.enums import Kind, SubmissionState
from hydra_node.chain.events.base import Event
from hydra_node.chain.rewards.tree import NO_ROOT
from hydra_node.compute.spec import UNKNOWN_DIGEST, make
from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.protocol.campaigns.documents import DocumentCache, Loaded
from hydra_node.protocol.campaigns.policy import CampaignPolicy, ItemSchema
from hydra_node.protocol.curves import Evaluation, StepMetrics
from hydra_node.protocol.jobs.head import Certification
from hydra_node.web.dashboard.pages import examples, job, overview
from hydra_node.web.dashboard.pages.segments import Segment
from tests.support.events import make_event
from tests.unit.web.dashboard import test_pages
from tests.unit.web.dashboard.test_pages import ADA, BOB, RESULT, TRAINING, committed, snapshot


def certified(step: int, at: int) -> Event:
    certificate = Certificate(step, b"", b"", "")
    return make_event(Certified, job_id=1, attempt=1, certificate=certificate, block=at, timestamp=at)


def training_page(later: list[Event], now: int, load: Any = lambda *_: Loaded(), result: Any = None) -> Any:
    """Return the page of a job of 1,000 steps that began at time 100, given its later events."""
    seen = snapshot(
        make_event(Restarted, job_id=1, number=1, step=0, attempt=Attempt([ADA, BOB], [], 0)),
        *later,
        make_event(JobUpdated, job_id=1, job=test_pages.job()),
        now=now,
        load=load,
    )
    seen.projection.jobs[1], seen.projection.trainings[1] = (
        test_pages.job(Kind.TRAINING, work_end=5000, window=600),
        replace(TRAINING, steps=1000, stall_seconds=100),
    )
    seen.projection.rewards.clear()
    if result:
        seen.projection.rewards[1] = result
    return job.page(seen, 1)


@pytest.mark.parametrize(("now", "end_at", "stalled_at"), [(310, 1100, None), (700, None, 300)])
def test_time_left_follows_from_the_certificates(now: int, end_at: int | None, stalled_at: int | None) -> None:
    progress = training_page([certified(100, 200), certified(200, 300)], now)["progress"]
    assert progress == {"steps": 1000, "certified": 200, "end_at": end_at, "stalled_at": stalled_at}


def test_restarts_and_accusations_are_listed() -> None:
    later = [
        certified(100, 200),
        *(make_event(Accused, job_id=1, number=number, accuser=BOB, block=210) for number in range(2)),
        make_event(Restarted, job_id=1, number=2, step=100, attempt=Attempt([BOB], [ADA], 0), block=220),
        make_event(BondForfeited, job_id=1, number=1, accuser=BOB, amount=25, block=230),
    ]
    page = training_page(later, 300)
    assert [(mark["step"], mark["text"]) for mark in page["timeline"]["marks"]] == [
        (100, "An accusation by 0xbbbb…bbbb awaits a final round"),
        (100, "An accusation by 0xbbbb…bbbb was dismissed, and its bond burned"),
        (100, "Validators restarted the training and expelled ada"),
    ]


def test_a_titled_job_with_local_steps_and_no_accuracy() -> None:
    spec = make(
        dataset="d",
        program="p",
        parameters=1,
        first_gradient=UNKNOWN_DIGEST,
        provenance={"title": "House prices"},
        optimizer={"name": "sgd", "lr": 1},
        global_batch=10,
        steps=8,
        seed=0,
        local={"steps": 5},
        segment_steps=4,
        audit_rate=1,
    )
    segment = Segment(4, [StepMetrics(3, 500_000, Evaluation(4, 750_000, None))], [])
    seen = snapshot(
        certified(4, 200),
        document=lambda _: spec.canonical_bytes(),
        load=lambda *_: Loaded(segment),
        projection=Projection({1: test_pages.job(Kind.TRAINING, validator_fee=7)}, trainings={1: TRAINING}),
    )
    opened = seen.history.find(JobOpened)[0]
    seen.history.all()[0] = replace(opened, terms=replace(opened.terms, spec_hash=spec.digest()))
    for page in (job.page(seen, 1), overview.page(seen)["jobs"][0]):
        assert page["title"] == "House prices"
        assert (page["progress"]["certified"], page["progress"]["steps"]) == (20, 40)
        assert page["curves"] == {"loss": [(20, 0.5)], "validation_loss": [(20, 0.75)], "validation_accuracy": []}
        assert page["spent_wei"] == str(4 * 10 + 7)


@pytest.mark.timeout(60)
def test_unavailable_documents_do_not_starve_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.protocol.campaigns.documents.RETRY_DELAY", 0)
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

    def load(_read: object, certification: Certification) -> Loaded:
        fetched.append(certification)
        return Loaded(Segment(certification.certificate.step, [StepMetrics(certification.first_step, 500_000)], []))

    curves = training_page([certified(step, 200 + step) for step in range(1, 901)], 2000, load)["curves"]
    assert len(fetched) <= 33 and curves["loss"][-1] == (900, 0.5)


@pytest.mark.timeout(60)
def test_a_final_result_alone_provides_the_curve_and_the_model() -> None:
    document = {"leaves": [], "steps": 1000, "model": "bafy", "curves": {"loss": [[1000, 250_000, 1]]}}
    result = replace(RESULT, root=NO_ROOT, total=0, penalties=[], evidence_cid=str(cid_of(b"")))
    with closing(DocumentCache(SimpleNamespace(get_node=lambda *_, **__: document))) as cache:
        while not (page := training_page([certified(1000, 150)], 200, cache.load, result))["model"]:
            assert not page["audits"]["error"]
    assert (page["curves"]["loss"], page["progress"]["certified"]) == ([(1000, 0.25)], 1000)


def render(schema: dict[str, Any], item: items.Item, root: bytes = b"") -> examples.Example:
    fields = {"title": "t", "reference": "", "licences": ("CC0-1.0",), "consent": "c", "max_items": 12}
    policy = CampaignPolicy(item_schema=ItemSchema(dtype="u1", scale=1, classes=1, **schema), **fields)
    files = {cid_of(data): data for data in (policy.to_bytes(), items.pack(policy.item_schema, [item]))}
    ipfs = SimpleNamespace(cat=lambda cid, *_, **__: files[cid])
    spec, payload = map(str, files)
    return examples.read_examples(ipfs, spec, payload, root or items.root([items.item_hash(item)]), (0, 5))[0]


def test_photos_and_texts_are_shortened() -> None:
    shape = (500, 500, 3)
    photo = render(
        {"shape": shape, "columns": ({"name": "p", "kind": "image", "shape": shape},)}, items.Item(bytes(750_000), 0)
    )
    assert Image.open(io.BytesIO(photo.image)).size == (128, 128)
    text = render(
        {"shape": (9000,), "columns": ({"name": "t", "kind": "text", "shape": (9000,)},)}, items.Item(b"\xff" * 9000, 0)
    )
    assert text.fields == (("t", "\ufffd" * 400 + "…"),)


def test_rows_show_their_columns() -> None:
    columns = (
        {"name": "mass", "kind": "number"},
        {"name": "island", "kind": "category", "names": ("a", "b"), "shape": (4,)},
    )
    row = render({"shape": (8,), "columns": columns}, items.Item(struct.pack("<f4s", 7, b"new"), 0))
    assert row.fields == (("mass", "7"), ("island", "new"))


def test_other_data_than_the_committed_is_not_shown() -> None:
    with pytest.raises(MalformedSubmissionError, match="committed"):
        render({"shape": (2,)}, items.Item(b"ab", 0), root=bytes(32))


def test_examples_cover_every_verdict_until_the_submission_is_revoked() -> None:
    entry = {"id": 7, "contributor": BOB, "fault": "", "amount": 0, "buckets": b"\x40" * 38 + bytes(2)}
    scores = {"rule": "", "reasons": ["", "incoherent"], "submissions": [entry | {"reasons": bytes(38) + b"\1\xff"}]}
    seen = snapshot(committed(ADA), make_event(Revealed, submission_id=7), document=lambda _: scores)
    page = examples.page(seen, 7)
    assert [each["verdict"] for each in page["items"]] == ["accepted"] * 22 + ["incoherent", "rejected"]
    assert msgspec.json.encode(page)
    seen.projection.submissions[7].state = SubmissionState.REVOKED
    assert examples.page(seen, 7) is None
