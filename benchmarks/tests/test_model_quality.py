import json

import pytest
from sklearn.datasets import load_wine

from benchmarks import model_quality


@pytest.mark.slow
def test_every_contender_gets_a_test_accuracy(tmp_path) -> None:
    table = load_wine(as_frame=True).frame
    table.assign(label=table.pop("target").map("abc".__getitem__)).to_csv(tmp_path / "wine.csv", index=False)
    model_quality.main([str(tmp_path / "wine.csv"), "--rows=120", f"--json={tmp_path / 'out.json'}"])
    rows = json.loads((tmp_path / "out.json").read_text())["rows"]
    assert {(row["case"], row["metric"]) for row in rows} == {("wine.csv", "accuracy")}
    scores = {row["contender"]: row["median"] for row in rows}
    assert list(scores) == ["baseline", "start", "two", "crowd"]
    assert min(scores["baseline"], scores["two"], scores["crowd"]) > 0.9
