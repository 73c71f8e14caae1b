"""Train the text safety head: `python scripts/train_text_safety.py TWEETS.csv.gz [--write]`.

TWEETS has the columns `tweet` and `class` (0 hate, 1 offensive, 2 neither; Davidson et al. 2017). Prints the macro-F1
of the head and of a TF-IDF baseline on a 10% validation split. --write saves the weights into the package. The tweets
themselves are never printed.
"""

import argparse
import csv
import gzip
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import f1_score
from sklearn.pipeline import make_pipeline

from hydra_validator.scoring.safety import Safety, counts, weighted

WEIGHTS = Path(__file__).parents[1] / "validator/hydra_validator/scoring/text_safety.safetensors"


def read(path: Path) -> tuple[list[str], np.ndarray, np.ndarray]:
    """Return the texts, their classes and a seeded 10% validation mask."""
    with gzip.open(path, "rt", encoding="utf-8") as file:
        rows = [(row["tweet"], int(row["class"])) for row in csv.DictReader(file)]
    held_out = np.random.default_rng(0).permutation(len(rows)) % 10 == 0
    return [text for text, _ in rows], np.array([label for _, label in rows]), held_out


def train(texts: list[str], classes: np.ndarray) -> Safety:
    found = counts(texts)
    seen = np.bincount(found.indices, minlength=found.shape[1])
    rarity = (np.log((1 + len(texts)) / (1 + seen)) + 1).astype(np.float32)
    model = LogisticRegression(class_weight="balanced", C=1.0, max_iter=200).fit(weighted(found, rarity), classes)
    # The packaged weights are float16, so evaluate them after rounding.
    half = [part.astype(np.float16) for part in (rarity, model.coef_.T, model.intercept_)]
    return Safety(*(part.astype(np.float32) for part in half))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tweets", type=Path)
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    texts, classes, held_out = read(options.tweets)
    known = [text for text, out in zip(texts, held_out, strict=True) if not out]
    unseen = [text for text, out in zip(texts, held_out, strict=True) if out]
    head = train(known, classes[~held_out])
    plain = make_pipeline(TfidfVectorizer(), LogisticRegression(class_weight="balanced", max_iter=200))
    plain.fit(known, classes[~held_out])
    for name, found in (("head", head.scores(unseen).argmax(axis=1)), ("TF-IDF", plain.predict(unseen))):
        print(f"{name}: macro-F1 {f1_score(classes[held_out], found, average='macro'):.4f}")
    if options.write:
        parts = {"rarity": head.rarity, "weights": head.weights, "bias": head.bias}
        save_file({name: part.astype(np.float16) for name, part in parts.items()}, WEIGHTS)
        print(f"{WEIGHTS.name}: {WEIGHTS.stat().st_size} bytes")


if __name__ == "__main__":
    main()
