"""The hate speech benchmark's texts and figures."""

from collections import Counter
from pathlib import Path

import numpy as np

from benchmarks import hate_speech as benchmark
from benchmarks.support import hate_speech


def test_benchmark_reports_refusals_by_group(tmp_path: Path) -> None:
    (path := tmp_path / "cases.csv").write_text("text,label,group\na,hateful,x\nb,non-hateful,x\nc,0,y\n")
    figures = {name: value for name, _, value, _ in benchmark.summarize(hate_speech.read(path), np.array([9, 1, 0]))}
    assert figures == {"all": 1, "hateful": 1, "harmless": 0.5, "group: x": 1, "group: y": 0}


def test_benchmark_alters_its_texts_and_matches_its_dialects() -> None:
    cases = hate_speech.read(hate_speech.TEST)
    unaltered = {case.text for case in cases if case.kind == "unaltered"}
    altered = {case.text for case in cases if case.kind.startswith(("spelling/", "disguise/"))}
    assert len(altered - unaltered) == 12 * len(unaltered) > 0
    dialects = Counter(case.kind for case in cases if case.kind.startswith("dialect/"))
    assert list(dialects.values()) == [8] * 6
