"""Page data built from a snapshot, without a chain."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import replace
from string import Formatter
from typing import Any

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import (
    AppealDecided,
    Committed,
    JobEnded,
    JobOpened,
    Slashed,
)
from hydra_node.chain.bindings.structs import CampaignTerms, Job, JobTerms, Result, TrainingTerms
from hydra_node.chain.contracts import phases
from hydra_node.chain.contracts.projection import Campaign, Projection, Round, Stake, Submission
from hydra_node.chain.enums import Kind, Review, Role, Stage, State, SubmissionState
from hydra_node.chain.events.base import Event
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.protocol.campaigns.documents import Loaded
from hydra_node.web.dashboard.pages import activity, money, overview
from hydra_node.web.dashboard.pages.phases import phase_of
from hydra_node.web.dashboard.snapshot import Balances, Snapshot
from tests.support.events import FakeHistory, make_event

HYDRA = 10**18
ADA, BOB = "0x" + "a" * 40, "0x" + "b" * 40
REGISTRY = "0x" + "1" * 40
TERMS = CampaignTerms(100, 100, 64, HYDRA)
TRAINING = TrainingTerms(1, 1, 8, 4, 5, 1)
RESULT = Result(b"root", 30 * HYDRA, True, (), "")


def job(kind: Kind = Kind.CAMPAIGN, **changed: Any) -> Job:
    active = Job(BOB, kind, State.ACTIVE, True, 199, 60, 500 * HYDRA, 25 * HYDRA, 5, 90, 480, 1, 200, 0, 0, 10_000)
    return replace(active, **changed)


def snapshot(*events: Event, now: int = 0, **fields: Any) -> Snapshot:
    """Build a snapshot of one campaign (commit until 100, reveal until 200) with a submission by Ada."""
    held = Projection(
        jobs={1: job()},
        campaigns={1: Campaign(TERMS, 100, 200)},
        submissions={7: Submission(1, ADA, SubmissionState.REVEALED, 40)},
        stakes={(Role.TRAINER, ADA): Stake(active=100 * HYDRA)},
        rewards={1: RESULT},
        claimed={(1, ADA): 10 * HYDRA},
    )
    tree = RewardTree(1, [Reward(ADA, 30 * HYDRA, bytes(32))])
    terms = JobTerms(b"", "", 500 * HYDRA, 25 * HYDRA, 199, 60)
    opened = make_event(JobOpened, job_id=1, kind=Kind.CAMPAIGN, sponsor=BOB, terms=terms)
    values: dict[str, Any] = {
        "chain_id": 1337,
        "training_registry": REGISTRY,
        "currency": HYDRA_TOKEN,
        "now": now,
        "history": FakeHistory(opened, *events),
        "projection": held,
        "document": lambda _: None,
        "rewards": lambda _: tree,
        "load": lambda *_: Loaded(),
        "load_listed": lambda *_: Loaded(),
        "wallets": {ADA: "ada"},
        "balances": {ADA: Balances(5 * HYDRA, HYDRA)},
    }
    return Snapshot(**values | fields)


@pytest.mark.parametrize(
    ("now", "phase"),
    [
        (99, {"phase": "accepting data", "until": 100}),
        (100, {"phase": "data is being revealed", "until": 200}),
        (200, {"phase": "waiting for validators", "until": None}),
    ],
)
def test_campaign_phase(now: int, phase: dict[str, Any]) -> None:
    assert phase_of(snapshot(now=now), 1) == phase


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
    held = Projection({1: job(Kind.TRAINING, **changed)}, trainings={1: TRAINING}, rounds={1: Round(stage, 1, 300)})
    assert str(phases.phase_of(held, 100, 1)) == label
    seen = snapshot(make_event(JobEnded, job_id=1, refund=0), projection=held, now=100)
    assert label.startswith(overview.page(seen)["jobs"][0]["phase"])


def committed(contributor: str) -> Event:
    return make_event(Committed, submission_id=7, job_id=1, contributor=contributor, commitment=b"commitment")


@pytest.mark.parametrize(("ended_at", "expected"), [(0, [10, 20, 25, 0, 445]), (300, [10, 20, 25, 445, 0])])
def test_escrow_parts_add_up(ended_at: int, expected: list[int]) -> None:
    seen = snapshot(make_event(JobEnded, job_id=1, refund=445 * HYDRA))
    seen.projection.jobs[1] = job(ended_at=ended_at)
    (row,) = money.page(seen)["jobs"]
    assert [int(row[f"{part}_wei"]) / HYDRA for part in ("paid", "reserved", "fee", "refunded", "left")] == expected
    assert int(row["deposited_wei"]) == sum(expected) * HYDRA


def test_activity_templates_match_the_contracts() -> None:
    for kind, template in activity._TEMPLATES.items():
        keys = [key.partition(".")[0] for _, key, _, _ in Formatter().parse(template) if key]
        used = {"job_id" if key in {"job", "reward"} else key for key in keys}
        assert used <= {field.name for field in dataclasses.fields(kind)}, kind


def test_pages_serialize_amounts_as_strings() -> None:
    # JavaScript numbers lose precision above 2^53, so amounts must be strings.
    for page in (overview.page, money.page):
        text = json.dumps(page(snapshot()))
        assert str(500 * HYDRA) not in text.replace(f'"{500 * HYDRA}"', ""), page


def test_claimable_excludes_claimed_rewards() -> None:
    (account,) = money.page(snapshot())["accounts"]
    assert account["name"] == "ada"
    assert account["claims"] == [{"job": 1, "amount_wei": str(20 * HYDRA)}]
    assert account["stakes"] == {"trainer": str(100 * HYDRA)}


def test_activity_is_newest_first() -> None:
    decided = make_event(AppealDecided, job_id=1, round=1, review=Review.UPHELD, tx_hash=b"2")
    slashed = make_event(Slashed, job_id=1, role=Role.VALIDATOR, operator=ADA, amount=60 * HYDRA, tx_hash=b"3")
    result = [each["texts"][0] for each in activity.transactions(snapshot(decided, slashed), 1)]
    assert result == [
        "ada was slashed 60 HYDRA as validator",
        "The jury reviewed round 1 of campaign 1: upheld",
        "0xbbbb…bbbb opened campaign 1 with 500 HYDRA",
    ]
