"""The benchmark of all features saves its figures, and names the targets that they miss."""

import json
from pathlib import Path

import pytest

from benchmarks import breadth
from benchmarks.breadth_cases import CASES
from benchmarks.support import result
from harness import data


def test_a_chosen_case_is_measured_and_saved(tmp_path: Path) -> None:
    breadth.main(["show-help", "--json", str(tmp_path / "out.json")])
    rows = json.loads((tmp_path / "out.json").read_text())["rows"]
    assert [(row["case"], row["contender"], row["metric"]) for row in rows] == [
        ("show-help", "hydra", metric) for metric in ("cpu_seconds", "seconds", "peak_bytes")
    ]
    assert all(row["median"] > 0 for row in rows)


def test_the_run_goes_on_after_a_case_that_cannot_be_prepared(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(data, "find", lambda _name: None)
    monkeypatch.setattr(breadth, "CASES", CASES[::-1])
    with pytest.raises(SystemExit, match=r"^failed: read-texts, 10,000 rows$"):
        breadth.main(["read-texts", "show-help", "--sizes", "usual"])
    failure, _, figures = capsys.readouterr().out.partition("\nshow-help ")
    assert "run: make data" in failure
    assert "CPU s" in figures


def test_missed_targets_are_named() -> None:
    seconds = {
        ("read-table, 100,000 rows", "hydra"): 1.0,
        ("read-table, 1,000,000 rows", "hydra"): 13.0,
        ("read-table, 1,000,000 rows", "baseline"): 2.0,
        ("plan-table, 10,000 rows", "hydra"): 11.0,
        ("plan-texts, 10,000 rows", "hydra"): 9.0,
    }
    rows = [result.row(case, contender, "cpu_seconds", "s", [value]) for (case, contender), value in seconds.items()]
    assert list(breadth.missed_targets(CASES, rows)) == [
        "read-table, 1,000,000 rows: 13.0 times as long as the usual input, above 12",
        "read-table, 1,000,000 rows: 6.5 times the baseline, above 5",
        "plan-table, 10,000 rows: 11.00 s, above 10 s",
    ]
