"""The demo runs a paid job on a table, and the command that it prints runs the model."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from sklearn.datasets import load_iris

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture
def table(tmp_path: Path) -> Path:
    iris = load_iris(as_frame=True)
    path = tmp_path / "my flowers.csv"
    iris.data.assign(label=iris.target_names[iris.target]).to_csv(path, index=False)
    return path


def demo(table: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "examples.demo", f"--data={table}", f"--out={table.parent / 'report.json'}"]
    return subprocess.run([*command, *options], cwd=ROOT, capture_output=True, text=True, check=False)


def test_the_printed_command_predicts_the_rows(table: Path) -> None:
    result = demo(table)
    print(result.stdout)
    assert result.returncode == 0, result.stderr
    *command, placeholder = shlex.split(result.stdout.rpartition("Run your model: ")[2])
    assert placeholder == "ROWS.csv"
    predicted = subprocess.check_output([*command, str(table)], cwd=ROOT, text=True).splitlines()
    pairs = zip(predicted, table.read_text().splitlines(), strict=True)
    assert sum(output.split(",")[0] == row.split(",")[-1] for output, row in pairs) > 130


def test_a_refused_request_ends_the_demo_with_its_reason(table: Path) -> None:
    result = demo(table, "--label=color")
    print(result.stderr)
    assert result.returncode == 2
    assert "color" in result.stderr and "exited with status" not in result.stderr
