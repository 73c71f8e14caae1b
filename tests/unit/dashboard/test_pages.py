"""Page data built from a snapshot, without a chain."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest

from hydra_node.campaigns.reviews import Reviews
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    CampaignOpened,
    Claimed,
    Committed,
    JobEnded,
    JobOpened,
    JobUpdated,
)
from hydra_node.chain.bindings.structs import CampaignTerms, Job, JobTerms, Result, TrainingTerms
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.projection import Projection, RoundSummary, SubmissionSummary
from hydra_node.chain.enums import Kind, Stage, State, SubmissionState
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.collection.folder import Collections
from hydra_node.dashboard import pages
from hydra_node.dashboard.view import ChainView
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.web.cache import CachedDocument
from tests.support.events import FakeHistory, make_event

HYDRA = 10**18
ADA, BOB = "0x" + "a" * 40, "0x" + "b" * 40
REGISTRY = "0x" + "1" * 40
TERMS = CampaignTerms(100, 100, 64, HYDRA, 6400, 1, invited_only=False)
TRAINING = TrainingTerms(1, 1, 8, 1, seats=64)
RESULT = Result(b"root", 30 * HYDRA, True, (), "")


def job(kind: Kind = Kind.CAMPAIGN, **changed: Any) -> Job:
    active = Job(BOB, kind, State.ACTIVE, True, 199, 60, 500 * HYDRA, 25 * HYDRA, 5, 90, 480, 1, 200, 0, 0, 10_000)
    return replace(active, **changed)


def snapshot(*events: ContractEvent, now: int = 0, **fields: Any) -> ChainView:
    """Build a snapshot of one campaign (open until 200) with a submission by Ada."""
    held = Projection(
        jobs={1: job()},
        campaigns={1: TERMS},
        submissions={7: SubmissionSummary(1, ADA, SubmissionState.REVEALED, 40)},
        rewards={1: RESULT},
        claimed={(1, ADA): 10 * HYDRA},
    )
    terms = JobTerms(b"", "", 500 * HYDRA, 25 * HYDRA, 199, 60)
    opened = make_event(JobOpened, job_id=1, kind=Kind.CAMPAIGN, sponsor=BOB, terms=terms, opening_fee=5)
    committed = make_event(Committed, job_id=1, submission_id=7, item_count=40, fee=0, invitation=ADA)
    history = (opened, make_event(JobUpdated, job_id=1, job=job()), make_event(CampaignOpened, job_id=1, terms=TERMS))
    values: dict[str, Any] = {
        "chain_id": 1337,
        "training_registry": REGISTRY,
        "currency": HYDRA_TOKEN,
        "now": now,
        "history": FakeHistory(*history, committed, *events),
        "projection": held,
        "load": lambda *_: CachedDocument(),
        "wallets": {ADA: "ada"},
        "balance_of": lambda _: 7 * HYDRA,
        "stake_of": lambda _: 3 * HYDRA,
        "names": {},
        "computers": list,
        "kept_models": list,
        "stopped_job": lambda _: None,
        "reviews": Reviews(Collections(Path("no such folder"))),
    }
    records = {
        "run_of": lambda _: MagicMock(curve=ValidationCurve),
        "outcome_of": lambda _: None,
        "assessment_of": lambda _: None,
    }
    return ChainView(**values | records | fields)


@pytest.mark.parametrize(
    ("now", "phase"),
    [
        (199, {"phase": "accepting data", "until": 200}),
        (200, {"phase": "waiting for validators", "until": None}),
    ],
)
def test_campaign_phase(now: int, phase: dict[str, Any]) -> None:
    assert pages.job_page(snapshot(now=now), 1).items() >= phase.items()


@pytest.mark.parametrize(
    ("changed", "stage", "label"),
    [
        ({"state": State.FORMING}, Stage.IDLE, f"waiting for validators to accept until {format_timestamp(480)}"),
        ({"has_work": False}, Stage.IDLE, "waiting for trainers"),
        ({}, Stage.APPEALABLE, "training"),
        ({"work_end": 90}, Stage.IDLE, "waiting for validators"),
        ({"work_end": 90}, Stage.APPEALABLE, f"result can be appealed until {format_timestamp(300)}"),
        ({"state": State.REFUNDED, "ended_at": 50}, Stage.IDLE, "ended without a result"),
    ],
)
def test_job_phase(changed: dict[str, Any], stage: Stage, label: str) -> None:
    held = Projection(
        {1: job(Kind.TRAINING, **changed)}, trainings={1: TRAINING}, rounds={1: RoundSummary(stage, 1, 300)}
    )
    assert str(lifecycle.phase_of(held, 100, 1)) == label
    seen = snapshot(
        make_event(JobUpdated, job_id=1, job=held.jobs[1]),
        make_event(JobEnded, job_id=1, refund=0),
        projection=held,
        now=100,
    )
    assert label.startswith(pages.overview(seen)["jobs"][0]["phase"])


def test_other_sponsors_cannot_crowd_out_an_own_campaign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_CAMPAIGNS", 1)
    opened = snapshot().history.find(JobOpened)[0]
    later = (msgspec.structs.replace(opened, job_id=2), make_event(CampaignOpened, job_id=2, terms=TERMS))
    held = Projection(jobs={1: job(sponsor=ADA), 2: job()}, campaigns={1: TERMS, 2: TERMS})
    shown = pages.overview(snapshot(*later, projection=held))["campaigns"]
    assert [(each["number"], each["is_own"]) for each in shown] == [(2, False), (1, True)]


def test_pages_serialize_amounts_as_strings() -> None:
    # JavaScript numbers lose precision above 2^53, so amounts must be strings.
    for page in (pages.overview, lambda view: pages.job_page(view, 1)):
        text = json.dumps(page(snapshot()))
        assert str(500 * HYDRA) not in text.replace(f'"{500 * HYDRA}"', ""), page


def test_earnings_include_the_pay_for_data() -> None:
    commit = make_event(Committed, job_id=1, submission_id=8, contributor=ADA, item_count=40, fee=0, invitation=ADA)
    view = snapshot(commit, make_event(Claimed, job_id=1, account=ADA, amount=10 * HYDRA))
    page = pages.describe_machine(view, MagicMock(trainers=[]))
    assert [int(page[name]) // HYDRA for name in ("paid_wei", "data_wei")] == [10, 10]


def test_each_wallet_has_its_own_balance_stake_and_jobs() -> None:
    view = snapshot(wallets={ADA: "ada", BOB: "bob"}, balance_of={ADA: 7, BOB: 8}.get, stake_of={ADA: 3, BOB: 0}.get)
    wallets = pages.describe_machine(view, MagicMock(trainers=[]))["wallets"]
    held = [(each["name"], each["balance_wei"], each["stake_wei"]) for each in wallets]
    assert held == [("ada", "7", "3"), ("bob", "8", "0")]
    jobs = [[(job["number"], job["roles"], int(job["paid_wei"])) for job in each["jobs"]] for each in wallets]
    assert jobs == [[(1, ["contributor"], 10 * HYDRA)], [(1, ["sponsor"], 0)]]
