"""Labeled texts of uneven length for `benchmarks.finetune --speed`, made from a table of short ones.

    python -m benchmarks.support.uneven_texts banking77.csv.gz uneven.csv

Each text is continued with others of its label. As with real messages, most results are short and a few are very long.
Held-out rows share sentences with the others, so an accuracy on them serves only to compare two ways of training.
"""

import argparse
import csv
import gzip
import math
import random
from collections import defaultdict
from pathlib import Path

MEDIAN_PARTS = 3
SPREAD = 0.8  # the standard deviation of the logarithm of the number of parts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", type=Path, help="a .csv.gz file with the columns text and label")
    parser.add_argument("out", type=Path, help="the .csv file to write")
    arguments = parser.parse_args()

    by_label = defaultdict(list)
    with gzip.open(arguments.source, "rt", encoding="utf-8", newline="") as source:
        for row in csv.DictReader(source):
            by_label[row["label"]].append(row["text"].strip())

    generator = random.Random(0)
    arguments.out.parent.mkdir(parents=True, exist_ok=True)
    with arguments.out.open("w", encoding="utf-8", newline="") as out:
        writer = csv.writer(out)
        writer.writerow(["text", "label"])
        for label, texts in by_label.items():
            for text in texts:
                parts = max(1, round(generator.lognormvariate(math.log(MEDIAN_PARTS), SPREAD)))
                writer.writerow([" ".join([text, *generator.choices(texts, k=parts - 1)]), label])


if __name__ == "__main__":
    main()
