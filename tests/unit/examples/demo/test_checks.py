"""Each of the demo's checks can fail, including when its report section is missing."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from examples.demo.checks import evaluate


def participant(kind: str, adversary: str = "", cpu_limit: float = 1.0, fate: str = "") -> dict[str, Any]:
    return {"kind": kind, "adversary": adversary, "cpu_limit": cpu_limit, "fate": fate}


def trainer(**facts: Any) -> dict[str, Any]:
    base = {
        "samples": 100,
        "offence": "",
        "steps": 10,
        "restarts": 0,
        "steps_after_restart": 0,
        "paid_wei": 200,
        "slashed_wei": 0,
        "expelled": False,
    }
    return {**base, **facts}


def contributor(accepted: int, paid: int) -> dict[str, Any]:
    return {"items": 100, "accepted": accepted, "score": 1.0, "paid_wei": paid}


def good_report() -> dict[str, Any]:
    escrow = {"deposited": 10, "paid": 6, "refunded": 4, "slashed": 0, "remaining": 0, "balanced": True}
    return {
        "processes": 99,
        "cast": {
            "sponsor": participant("sponsor"),
            "honest": participant("contributor"),
            "noise": participant("contributor", "noise"),
            "copier": participant("contributor", "copies"),
            "flipper": participant("contributor", "flipped-labels"),
            "va": participant("validator"),
            "vc": participant("validator", "copy-commitment"),
            "steady": participant("trainer"),
            "slow": participant("trainer", cpu_limit=0.3),
            "killed": participant("trainer", fate="sigkill"),
            "cheat": participant("trainer", "sign-flip"),
        },
        "chain": {"contracts": {"JobEscrow": True}},
        "contributors": {
            "honest": contributor(95, 9),
            "noise": contributor(0, 0),
            "copier": contributor(2, 1),
            "flipper": contributor(8, 1),
        },
        "scoring": {"decided_by": "committee", "backing": 2, "total": 3},
        "validators": {
            "va": {"commits": 1, "reveals": 1, "paid_wei": 5, "slashed_wei": 0},
            "vc": {"commits": 1, "reveals": 0, "paid_wei": 0, "slashed_wei": 0},
        },
        "dataset": {"items": 105, "cid": "bafy"},
        "training": {"rate_per_sample_wei": 2, "spec": {"shares": "rl"}},
        "trainers": {
            "steady": trainer(),
            "slow": trainer(steps=3),
            "killed": trainer(restarts=1, steps_after_restart=4),
            "cheat": trainer(samples=40, paid_wei=80, slashed_wei=9, expelled=True, offence="signed a false gradient"),
        },
        "claims": {"1": {"published_wei": 6, "claimed_wei": 6}, "2": {"published_wei": 6, "claimed_wei": 6}},
        "model": {
            "test_accuracy": 0.96,
            "single_process_accuracy": 0.97,
            "steps": 10,
            "planned_steps": 10,
            "attempts_began_at": [0, 4],
            "signers_of_last_state": 3,
        },
        "books": {"accounts": {"escrow of job 1": escrow, "escrow of job 2": escrow}, "balanced": True},
    }


def test_valid_report_passes_every_check() -> None:
    failed = [check for check in evaluate(good_report()) if not check.passed]
    assert failed == []


BROKEN: list[tuple[tuple[str, ...], Any, str]] = [
    (("chain", "contracts", "JobEscrow"), False, "every contract"),
    (("processes",), 5, "every participant"),
    (("contributors", "honest", "accepted"), 89, "contributor honest"),
    (("contributors", "noise", "accepted"), 6, "contributor noise"),
    (("contributors", "copier", "accepted"), 6, "contributor copier"),
    (("contributors", "flipper", "accepted"), 11, "contributor flipper"),
    (("contributors", "honest", "paid_wei"), 0, "accepted contributors are paid"),
    (("scoring", "decided_by"), "jury", "the scoring round passed"),
    (("scoring", "backing"), 1, "the scoring round passed"),
    (("validators", "vc", "reveals"), 1, "validator vc"),
    (("validators", "vc", "paid_wei"), 1, "validator vc"),
    (("validators", "va", "paid_wei"), 0, "honest validators"),
    (("dataset", "items"), 104, "the accepted items became"),
    (("model", "steps"), 9, "every step of the training"),
    (("model", "attempts_began_at"), [0, 0], "the training was never restarted"),
    (("model", "signers_of_last_state"), 1, "members began the last step bit-identical"),
    (("trainers", "killed", "restarts"), 0, "trainer killed"),
    (("trainers", "killed", "steps_after_restart"), 0, "trainer killed"),
    (("trainers", "slow", "steps"), 1, "trainer slow"),
    (("trainers", "cheat", "expelled"), False, "trainer cheat"),
    (("trainers", "cheat", "offence"), "", "trainer cheat"),
    (("trainers", "cheat", "paid_wei"), 0, "every trainer's claim"),
    (("trainers", "steady", "expelled"), True, "no honest trainer was accused"),
    (("trainers", "cheat", "slashed_wei"), 0, "trainer cheat"),
    (("trainers", "steady", "slashed_wei"), 1, "no honest trainer was accused"),
    (("trainers", "steady", "paid_wei"), 199, "every trainer's claim"),
    (("claims", "2", "claimed_wei"), 5, "all published rewards"),
    (("model", "test_accuracy"), 0.92, "test accuracy is at least"),
    (("model", "single_process_accuracy"), 0.999, "test accuracy is within"),
    (("books", "accounts", "escrow of job 1", "remaining"), 1, "unspent escrow was refunded"),
    (("books", "balanced"), False, "all accounts balance"),
]


@pytest.mark.parametrize(("path", "value", "named"), BROKEN, ids=[f"{'.'.join(p)}={v}" for p, v, _ in BROKEN])
def test_each_violation_fails_its_check(path: tuple[str, ...], value: Any, named: str) -> None:
    report = good_report()
    place = report
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    failed = [check.name for check in evaluate(report) if not check.passed]
    assert any(name.startswith(named) for name in failed), failed


@pytest.mark.parametrize("part", ["contributors", "scoring", "validators", "dataset", "trainers", "model", "books"])
def test_missing_section_fails_a_check(part: str) -> None:
    report = copy.deepcopy(good_report())
    del report[part]
    failed = [check for check in evaluate(report) if not check.passed]
    assert failed
    assert all("missing" in check.detail or check.detail for check in failed)


def test_missing_section_reports_the_reason() -> None:
    report = good_report()
    del report["model"]
    report["missing"] = {"model": "MissingDataError: the job ended without a model"}
    failed = [check.detail for check in evaluate(report) if not check.passed]
    assert failed and set(failed) == {"missing: MissingDataError: the job ended without a model"}
