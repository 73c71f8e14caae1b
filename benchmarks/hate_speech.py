"""What the moderation of a campaign's texts misses, and what it flags falsely. No text is printed.

    python -m benchmarks.hate_speech [TWEETS] [--part development] [--model MODEL] [--json OUT]

The written texts are templates about groups, misspelled and disguised hate, and the same harmless messages in six
varieties of English, which one author imitated. TWEETS is the labeled set of Davidson et al. (2017). Nobody recorded
its authors' dialects: a tweet "with dialect markers" merely has a word that is common in African American English.
The labels and thresholds were chosen on the development part of both, and the test part is reported.
"""

import argparse
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.support import hate_speech, result
from benchmarks.support.hate_speech import Case, Part
from hydra_node.collection.review.moderation import MODEL, Moderator

MODE = result.Mode.LOCAL


class Figure(NamedTuple):
    """How many of a subset's texts were "missed", if they are hateful, or else "flagged"."""

    subset: str
    metric: str
    errors: int
    texts: int


def summarize(cases: Sequence[Case], flagged: Sequence[bool]) -> list[Figure]:
    """Count the errors by kind of text, and those on harmless mentions of identity also by group."""
    errors = defaultdict(list)
    for case, is_flagged in zip(cases, flagged, strict=True):
        metric = "missed" if case.hateful else "flagged"
        errors[metric, case.kind].append(is_flagged != case.hateful)
        if case.kind == hate_speech.IDENTITY:
            errors[metric, f"{case.kind}/{case.group}"].append(is_flagged)
    return [Figure(subset, metric, sum(wrong), len(wrong)) for (metric, subset), wrong in sorted(errors.items())]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tweets", nargs="?", type=Path, help="gzipped CSV file with the columns class and tweet")
    parser.add_argument("--part", type=Part, choices=list(Part), default=Part.TEST)
    parser.add_argument("--model", default=MODEL, help="hub name or folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    cases = hate_speech.written(options.part)
    if options.tweets:
        cases += hate_speech.tweets(options.tweets, options.part)

    moderator = Moderator.load(options.model, print)
    started = time.process_time()
    flags = moderator.flag([case.text for case in cases])
    speed = len(cases) / (time.process_time() - started)
    megabytes = psutil.Process().memory_info().rss / 1e6

    name = options.model.partition("@")[0]
    rows = [
        result.row("all", name, "speed", "texts per CPU second", [speed]),
        result.row("all", name, "memory", "MB", [megabytes]),
    ]
    for subset, metric, errors, texts in summarize(cases, [bool(each) for each in flags]):
        rows.append(result.row(subset, name, metric, "", [errors / texts]) | {"errors": errors, "texts": texts})
        print(f"{subset:<44}{metric:<8}{errors:4} of {texts:3}")
    print(f"{speed:.0f} texts per CPU second, {megabytes:,.0f} MB resident")
    result.write(options.json, "hate_speech", rows, ("torch", "transformers"), part=options.part, mode=MODE)


if __name__ == "__main__":
    main()
