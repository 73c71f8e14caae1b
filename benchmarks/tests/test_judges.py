"""The benchmark of judges reads a file of votes, and tells honest judges from lazy ones."""

import json
import random
from pathlib import Path

import pytest

from benchmarks import judges


@pytest.mark.slow
def test_honest_judges_are_paid_and_lazy_ones_are_not(tmp_path: Path) -> None:
    draw, lines = random.Random(0), []
    for number in range(150):
        best = draw.choice(["a", "b"])
        votes = [best if draw.random() < 0.9 else "tie" for _ in range(3)]
        answers = {f"answer_{side}": side * draw.randrange(1, 99) for side in "ab"}
        lines.append(json.dumps({"prompt": str(number // 3), "votes": votes, **answers}))
    (tmp_path / "votes.jsonl").write_text("\n".join(lines))
    rows = judges.run(judges.read_votes(tmp_path / "votes.jsonl"), range(3))
    for row in rows:
        if row["contender"] in judges.LAZY:
            assert row["median"] <= 0.25, row
        elif row["metric"] != "prompts_shown_first":
            assert row["median"] >= 0.9, row
    assert {row["contender"] for row in rows} == {"honest", "dissenting", "dataset", "review", *judges.LAZY}
