"""Rendering benchmark results as a page with plots."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks import report
from benchmarks.support import result


def test_page_lists_all_rows_and_absent_contenders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [
        result.row("4x100MB", "hydra", "time", "s", [0.3, 0.1, 0.2]),
        result.row("4x100MB", "gloo", "time", "s", [1.0]),
    ]
    result.write(
        tmp_path / "one.json", "allreduce", rows, ("numpy", "no-such-package"), absent={"hivemind": "not named"}
    )
    result.write(tmp_path / "two.json", "chain", [result.row("transfers", "anvil", "tx_per_s", "", [7.0, 9.0])])
    written = json.loads((tmp_path / "one.json").read_text())
    assert written["versions"]["no-such-package"] == "absent"
    arguments = [str(tmp_path / "one.json"), str(tmp_path / "two.json"), "--out", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["report", *arguments])
    report.main()
    page = (tmp_path / "benchmarks.md").read_text()
    assert "| 4x100MB | hydra | time, s | 0.1 | 0.2 | 0.3 | 3 |" in page
    assert "Absent: hivemind (not named)." in page
    assert page.index("## allreduce") < page.index("## chain")
    assert "<svg" in (tmp_path / "benchmarks" / "chain.svg").read_text()
