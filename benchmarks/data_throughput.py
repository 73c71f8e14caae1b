"""How many items does a validator score in a second on one core?

    python -m benchmarks.data_throughput [--items N] [--repeats N] [--json PATH]

One campaign a modality: a reference of 1000 items, and N items from ten contributors. Rows have 30 columns, texts about
120 letters, images are handwritten digits enlarged to 28 x 28 and 64 x 64 pixels. All of `score_campaign` counts, and
only the processor's time does, so that other programs on the machine do not. Some signals compare every item with all
older ones: expect less by the item from larger campaigns. It leaves out fetching and unpacking.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits, make_blobs
from threadpoolctl import threadpool_limits

from benchmarks.support import result
from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_validator.scoring.score import Submission, score_campaign

Array = np.ndarray[Any, np.dtype[Any]]
Made = tuple[ItemSchema, list[Item]]
REFERENCE, CONTRIBUTORS, COLUMNS, TEXT_BYTES = 1000, 10, 30, 200


def rows(count: int, rng: np.random.Generator) -> Made:
    values, labels = make_blobs(count, COLUMNS, centers=5, cluster_std=4, random_state=int(rng.integers(1000)))
    schema = ItemSchema(dtype="f4", shape=(COLUMNS,), scale=1, classes=5)
    return schema, [Item(row.astype("<f4").tobytes(), int(y)) for row, y in zip(values, labels, strict=True)]


def texts(count: int, rng: np.random.Generator) -> Made:
    letters = np.array(list("aabcdeeefghiijklmnnoopqrrssttuvwxyz"))
    words = ["".join(rng.choice(letters, rng.integers(2, 10))) for _ in range(3000)]
    schema = ItemSchema(modality="text", dtype="u1", shape=(TEXT_BYTES,), scale=255, classes=2)
    written = (" ".join(rng.choice(words, 18))[:TEXT_BYTES] for _ in range(count))
    return schema, [Item(text.encode().ljust(TEXT_BYTES, b"\0"), 0) for text in written]


def images(side: int) -> Callable[[int, np.random.Generator], Made]:
    def made(count: int, rng: np.random.Generator) -> Made:
        digits = load_digits()
        schema = ItemSchema(modality="image", dtype="u1", shape=(side, side), scale=255, classes=10)
        found = []
        for place in rng.integers(0, len(digits.target), count):
            noisy = np.clip(digits.images[place] * 15 + rng.normal(0, 12, (8, 8)), 0, 255).astype(np.uint8)
            large = Image.fromarray(noisy).resize((side, side), Image.Resampling.BILINEAR)
            found.append(Item(np.asarray(large).tobytes(), int(digits.target[place])))
        return schema, found

    return made


CASES = {  # name -> (maker, items a second that are asked for)
    "tabular rows": (rows, 2000),
    "texts": (texts, 30),
    "images 28x28": (images(28), 50),
    "images 64x64": (images(64), 50),
}


def rate(schema: ItemSchema, found: list[Item]) -> float:
    """Items scored by second of processor time."""
    known, given = found[:REFERENCE], found[REFERENCE:]
    entries = [Submission(i, f"0x{i:040x}", tuple(given[i::CONTRIBUTORS])) for i in range(CONTRIBUTORS)]
    start = time.process_time()
    score_campaign(known, entries, schema, seed=1)
    return len(given) / (time.process_time() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=2000, help="submitted items of each kind")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    report: list[result.Row] = []
    print(f"{'items a second on one core':30}{'min':>9}{'max':>9}")
    with threadpool_limits(1):
        for case, (make, bar) in CASES.items():
            schema, found = make(REFERENCE + options.items, np.random.default_rng(1))
            rates = [rate(schema, found) for _ in range(options.repeats)]
            kept = "kept" if max(rates) >= bar else "MISSED"
            print(f"{case:30}{min(rates):9.0f}{max(rates):9.0f}  at least {bar}: {kept}", flush=True)
            report.append(result.row(case, "hydra", "items_per_s", "1/s", rates))
    result.write(options.json, "data_throughput", report, ("numpy", "scikit-learn"))


if __name__ == "__main__":
    main()
