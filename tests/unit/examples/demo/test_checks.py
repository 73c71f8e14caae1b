"""Each of the demo's checks can fail, including when its report section is missing, and its summary says so."""

import copy
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from examples.demo.checks import evaluate
from examples.demo.digits import OWN
from examples.demo.participants import STEPS
from examples.demo.summary import print_report


def trainer(**facts: Any) -> dict[str, Any]:
    base = {
        "samples": 100,
        "offense": "",
        "steps": 10,
        "restarts": 0,
        "steps_after_restart": 0,
        "paid_wei": 200,
        "slashed_wei": 0,
        "expelled": False,
    }
    return {**base, **facts}


def contributor(accepted: int, paid: int) -> dict[str, Any]:
    return {"items": 100, "accepted": accepted, "paid_wei": paid, "invited": False, "rejections": "100 exact duplicate"}


def results(overall: float, rare: float) -> dict[str, Any]:
    return {"overall": overall, "common": 0.95, "rare": rare, "warnings": []}


def good_report() -> dict[str, Any]:
    escrow = {"deposited": 10, "paid": 6, "refunded": 4, "slashed": 0, "remaining": 0, "balanced": True}
    return {
        "failure": "",
        "command": "python predict.py",
        "wall_s": 100.0,
        "before": results(0.76, 0.02),
        "after": results(0.96, 0.94),
        "contributors": {
            "school": contributor(90, 9),
            "library": contributor(90, 9),
            "copier": contributor(0, 0),
            "liar": contributor(0, 0),
        },
        "scoring": {"decided_by": "committee", "backing": 2, "total": 3},
        "validators": {
            "vera": {"convictions": 0, "copied": 0, "reveals": 1, "paid_wei": 5, "slashed_wei": 0},
            "victor": {"convictions": 0, "copied": 0, "reveals": 1, "paid_wei": 5, "slashed_wei": 0},
            "idler": {"convictions": 0, "copied": 1, "reveals": 0, "paid_wei": 0, "slashed_wei": 0},
        },
        "training": {
            "rate_per_sample_wei": 2,
            "spec": {"shares": "rl"},
            "rows": sum(OWN.values()) + 180,
            "steps": STEPS,
            "false_steps": [],
            "launches_began_at": [0, 4],
            "signers_of_last_state": 2,
        },
        "trainers": {
            "ann": trainer(),
            "bob": trainer(restarts=1, steps_after_restart=4),
            "eve": trainer(samples=40, paid_wei=80, slashed_wei=10**20, expelled=True, offense="a false gradient"),
        },
        "claims": {"1": {"published_wei": 6, "claimed_wei": 6}, "2": {"published_wei": 6, "claimed_wei": 6}},
        "books": {"accounts": {"escrow of job 1": escrow, "escrow of job 2": escrow}, "balanced": True},
    }


def test_valid_report_passes_every_check() -> None:
    failed = [check for check in evaluate(good_report()) if not check.passed]
    assert failed == []


BROKEN: list[tuple[tuple[str, ...], Any, str]] = [
    (("failure",), "sponsor exited", "every stage"),
    (("contributors", "school", "accepted"), 89, "at least 90%"),
    (("contributors", "copier", "accepted"), 1, "contributor copier"),
    (("contributors", "liar", "paid_wei"), 1, "contributor liar"),
    (("contributors", "liar", "items"), 0, "contributor liar"),
    (("contributors", "library", "paid_wei"), 0, "contributor library"),
    (("scoring", "decided_by"), "jury", "the scoring round passed"),
    (("scoring", "backing"), 1, "the scoring round passed"),
    (("validators", "idler", "reveals"), 1, "validator idler"),
    (("validators", "idler", "paid_wei"), 1, "validator idler"),
    (("validators", "vera", "paid_wei"), 0, "honest validators"),
    (("training", "rows"), sum(OWN.values()), "the job's data"),
    (("training", "false_steps"), [61], "no false step"),
    (("training", "steps"), 9, "every step of the training"),
    (("training", "launches_began_at"), [0, 0], "the training was never restarted"),
    (("training", "signers_of_last_state"), 1, "members began the last step bit-identical"),
    (("trainers", "bob", "restarts"), 0, "trainer bob"),
    (("trainers", "bob", "steps_after_restart"), 0, "trainer bob"),
    (("trainers", "eve", "expelled"), False, "trainer eve"),
    (("trainers", "eve", "offense"), "", "trainer eve"),
    (("trainers", "eve", "paid_wei"), 0, "every trainer's claim"),
    (("trainers", "ann", "expelled"), True, "no honest trainer was accused"),
    (("trainers", "eve", "slashed_wei"), 0, "trainer eve"),
    (("trainers", "ann", "slashed_wei"), 1, "no honest trainer was accused"),
    (("trainers", "ann", "paid_wei"), 199, "every trainer's claim"),
    (("claims", "2", "claimed_wei"), 5, "all published rewards"),
    (("before", "rare"), 0.95, "the first model is weaker"),
    (("after", "rare"), 0.79, "the paid model serves"),
    (("after", "overall"), 0.75, "the accuracy over all groups"),
    (("after", "warnings"), ["1 of the 900 test rows also occur in the training data"], "nobody trained on"),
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


@pytest.mark.parametrize("part", ["contributors", "scoring", "validators", "after", "trainers", "training", "books"])
def test_missing_section_fails_a_check(part: str) -> None:
    report = copy.deepcopy(good_report())
    del report[part]
    failed = [check for check in evaluate(report) if not check.passed]
    assert failed
    assert all("missing" in check.detail or check.detail for check in failed)


def test_missing_section_reports_the_reason() -> None:
    report = good_report()
    del report["training"]
    report["missing"] = {"training": "MissingDataError: the job ended without a model"}
    failed = [check.detail for check in evaluate(report) if not check.passed]
    assert failed and set(failed) == {"missing: MissingDataError: the job ended without a model"}


def summary(report: dict[str, Any]) -> list[str]:
    console = Console(width=200)
    with console.capture() as told:
        print_report(console, {**report, "checks": list(map(asdict, evaluate(report)))}, Path("report.json"))
    lines = told.get().splitlines()
    assert len(lines) < 24 and max(map(len, lines)) <= 100, "it must fit one screen"
    return [" ".join(line.split()) for line in lines]


def test_the_summary_says_why_cheats_earn_nothing_and_ends_with_the_gain() -> None:
    lines = summary(good_report())
    assert "copier contributor 0.00 all images rejected: 100 exact duplicate" in lines
    assert "idler validator 0.00 checked nothing, and could not open the sealed votes it copied" in lines
    assert any(line.startswith("eve trainer -100.00 forged a step") for line in lines)
    assert lines[-4] == "8 and 9, of which it had two examples each 2% 94%"
    assert lines[-1] == "python predict.py"


@pytest.mark.parametrize(("known", "verdict"), [(good_report(), "1 check FAILED"), ({}, "7 checks FAILED")])
def test_the_summary_of_a_failed_demo_ends_with_the_failure(known: dict[str, Any], verdict: str) -> None:
    assert summary(known | {"failure": "long\n" * 50})[-1].startswith(verdict)
