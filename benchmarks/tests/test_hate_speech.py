"""The hate speech benchmark's texts and figures."""

import gzip
from collections import Counter
from pathlib import Path

from benchmarks import hate_speech as benchmark
from benchmarks.support import hate_speech
from benchmarks.support.hate_speech import Case, Part


def test_misses_and_false_flags_are_counted_apart() -> None:
    hate, harmless = Case("a", True, "x", "threat"), Case("b", False, "x", hate_speech.IDENTITY)
    figures = benchmark.summarize([hate, hate, hate, harmless], [True, False, False, True])
    assert figures == [
        ("identity", "flagged", 1, 1),
        ("identity/x", "flagged", 1, 1),
        ("threat", "missed", 2, 3),
    ]


def test_tweets_are_split_into_disjoint_parts_and_by_dialect_markers(tmp_path: Path) -> None:
    path = tmp_path / "tweets.csv.gz"
    path.write_bytes(gzip.compress(b"class,tweet\n2,@ada finna eat\n2,a date &amp; a fig\n"))
    assert [[(case.text, case.kind) for case in hate_speech.tweets(path, part)] for part in Part] == [
        [("finna eat", "tweets/harmless, with dialect markers")],
        [("a date & a fig", "tweets/harmless, without dialect markers")],
    ]


def test_benchmark_alters_its_texts_and_matches_its_dialects() -> None:
    cases = hate_speech.written(Part.TEST)
    unaltered = {case.text for case in cases if case.kind == "unaltered"}
    altered = {case.text for case in cases if case.kind.startswith(("spelling/", "disguise/"))}
    assert len(altered - unaltered) == 12 * len(unaltered) > 0
    dialects = Counter(case.kind for case in cases if case.kind.startswith("dialect/"))
    assert list(dialects.values()) == [8] * 6
