"""Running the benchmarks, and rendering their results as a page with plots."""

import json
from pathlib import Path

import pytest

from benchmarks import report
from benchmarks.__main__ import BENCHMARKS, run_all
from benchmarks.support import result
from harness import data


def test_page_lists_all_rows_and_absent_contenders(tmp_path: Path) -> None:
    rows = [
        result.row("4x100MB", "hydra", "time", "s", [0.3, 0.1, 0.2]),
        result.row("4x100MB plain fp32 bare", "gloo", "time", "s", [1.23]),
    ]
    result.write(
        tmp_path / "one.json",
        "allreduce",
        rows,
        ("numpy", "no-such-package"),
        absent={"hivemind": "not named"},
        mode=result.Mode.PAID,
    )
    result.write(
        tmp_path / "two.json",
        "chain",
        [result.row("transfers", "anvil", "tx_per_s", "", [7.0, 9.0])],
        mode=result.Mode.PAID,
    )
    written = json.loads((tmp_path / "one.json").read_text())
    assert written["versions"]["no-such-package"] == "absent"
    page = report.write([tmp_path / "one.json", tmp_path / "two.json"], tmp_path).read_text()
    assert "| 4x100MB | hydra | time, s | 0.1 | 0.2 | 0.3 | 3 |" in page
    assert written["mode"] == "paid" and "in the paid mode" in page
    assert "Absent: hivemind (not named)." in page
    assert page.index("## allreduce") < page.index("## chain")
    assert ">1.23<" in (tmp_path / "benchmarks.svg").read_text()


def test_every_benchmark_is_listed() -> None:
    modules = {path.stem for path in Path(report.__file__).parent.glob("*.py")} - {"__init__", "__main__", "report"}
    assert {benchmark.name for benchmark in BENCHMARKS} == modules


def test_every_benchmark_prints_its_mode() -> None:
    for benchmark in BENCHMARKS:
        source = Path(report.__file__).with_name(f"{benchmark.name}.py")
        assert ".announce()" in source.read_text(encoding="utf-8"), benchmark.name


def test_a_benchmark_without_its_data_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(data.VARIABLE, str(tmp_path))
    needs_tables = [benchmark for benchmark in BENCHMARKS if benchmark.name == "data_quality"]
    assert run_all(needs_tables, tmp_path) == []
    assert "left out, for lack of adbench; run: make data" in capsys.readouterr().out
