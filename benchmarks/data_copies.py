"""Which copies does the validator find, and what does it take for a copy that is none?

    python -m benchmarks.data_copies [--data DIR] [--json PATH]

One contributor submits images or texts, another the same ones changed, a third others of the same kind. `recall` is
the share of the copies that are called duplicates, `false` that of the third's items; both leave out what was refused
before duplicates were sought. Images are pieces of scikit-learn's two photographs (without plain sky, of which all
pieces are alike) and its digits, enlarged; with --data (a folder that holds mnist-t10k-images-idx3-ubyte.gz and
hate_offensive_tweets.csv.gz) also MNIST, as it is and enlarged, and texts. Lines with a bar say whether it is kept; the
others show where copies begin to pass. Nobody paraphrases here: words are replaced by other words of the same texts.
"""

import argparse
import csv
import gzip
import io
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits, load_sample_images

from benchmarks.support import result
from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_validator.scoring.duplicates import EXACT_DUPLICATE, NEAR_DUPLICATE
from hydra_validator.scoring.labels import LABEL_MISMATCH
from hydra_validator.scoring.score import Submission, SubmissionScore, score_campaign
from hydra_validator.scoring.validity import OUT_OF_DISTRIBUTION

Array = np.ndarray[Any, np.dtype[Any]]
Change = Callable[[Array, np.random.Generator], Array]
MOST = 300  # items of each contributor, and of the reference
RECALL, FALSE = 0.98, 0.01  # the bars
TEXT_BYTES = 512
CONTRAST = 20  # grey levels


def resized(image: Array, height: int, width: int) -> Array:
    return np.asarray(Image.fromarray(image).resize((width, height), Image.Resampling.BILINEAR))


def cut(share: float) -> Change:
    """Up to `share` of width and height taken off, at random places."""

    def change(image: Array, rng: np.random.Generator) -> Array:
        height, width = image.shape[:2]
        down, right = (int(rng.integers(1, max(2, int(side * share) + 1))) for side in (height, width))
        top, left = int(rng.integers(0, down + 1)), int(rng.integers(0, right + 1))
        return resized(image[top : height - down + top, left : width - right + left], height, width)

    return change


def jpeg(quality: int) -> Change:
    def change(image: Array, _rng: np.random.Generator) -> Array:
        file = io.BytesIO()
        Image.fromarray(image).save(file, "jpeg", quality=quality)
        return np.asarray(Image.open(file))

    return change


def noise(image: Array, rng: np.random.Generator) -> Array:
    return np.clip(np.rint(image + rng.normal(0, 0.02 * 255, image.shape)), 0, 255).astype(np.uint8)


IMAGE_CHANGES: dict[str, tuple[Change, bool]] = {  # and whether the bar holds for it
    "exact": (lambda image, _: image, True),
    "noise 2%": (noise, True),
    "jpeg 75": (jpeg(75), True),
    "jpeg 50": (jpeg(50), True),
    "jpeg 30": (jpeg(30), False),
    "crop 10%": (cut(0.1), True),
    "crop 20%": (cut(0.2), False),
    "crop 50%": (cut(0.5), False),
    "mirrored": (lambda image, _: image[:, ::-1], False),
    "turned by 5 degrees": (
        lambda image, _: np.asarray(Image.fromarray(image).rotate(5, Image.Resampling.BILINEAR)),
        False,
    ),
}


def pieces(side: int) -> Array:
    """Squares cut out of the two photographs, side by side, where there is something to be seen."""
    found = []
    for photograph in load_sample_images().images:
        rows, columns = (range(0, length - side + 1, side) for length in photograph.shape[:2])
        found += [photograph[y : y + side, x : x + side] for y in rows for x in columns]
    return np.array([piece for piece in found if piece.mean(axis=2).std() > CONTRAST])


def image_sets(data: Path | None) -> Iterator[tuple[str, Array]]:
    yield "photographs 64x64", np.array([resized(image, 64, 64) for image in pieces(32)])
    digits = (load_digits().images * 15.9).astype(np.uint8)
    yield "digits 64x64", np.array([resized(image, 64, 64) for image in digits])
    if data is not None:
        with gzip.open(data / "mnist-t10k-images-idx3-ubyte.gz") as file:
            handwritten = np.frombuffer(file.read(), np.uint8, offset=16).reshape(-1, 28, 28)[: 4 * MOST]
        yield "mnist 96x96", np.array([resized(image, 96, 96) for image in handwritten])
        yield "mnist 28x28", handwritten


def reworded(share: float) -> Callable[[str, list[str], np.random.Generator], str]:
    """`share` of the words replaced by others."""

    def change(text: str, words: list[str], rng: np.random.Generator) -> str:
        return " ".join(words[rng.integers(len(words))] if rng.random() < share else word for word in text.split())

    return change


def turned(text: str, _words: list[str], _rng: np.random.Generator) -> str:
    """The second half first."""
    words = text.split()
    return " ".join(words[len(words) // 2 :] + words[: len(words) // 2])


def added(text: str, words: list[str], rng: np.random.Generator) -> str:
    """As many other words behind it."""
    return " ".join([text, *(words[rng.integers(len(words))] for _ in text.split())])


TEXT_CHANGES: dict[str, tuple[Callable[[str, list[str], np.random.Generator], str], bool]] = {
    "exact": (lambda text, *_: text, True),
    "a mark added": (lambda text, *_: text + " !", False),
    "in capitals": (lambda text, *_: text.upper(), False),
    "halves turned": (turned, False),
    "half kept": (lambda text, *_: " ".join(text.split()[: max(1, len(text.split()) // 2)]), False),
    "as much added": (added, False),
    "10% of words": (reworded(0.1), False),
    "30% of words": (reworded(0.3), False),
}


def called_copies(scored: SubmissionScore) -> float:
    reached = [reason for reason in scored.reasons if reason not in (OUT_OF_DISTRIBUTION, LABEL_MISMATCH)]
    return sum(reason in (EXACT_DUPLICATE, NEAR_DUPLICATE) for reason in reached) / max(1, len(reached))


def judge(schema: ItemSchema, known: list[Item], owned: list[Item], copies: list[Item], others: list[Item]) -> Array:
    """(recall, false positives)."""
    entries = [Submission(i, f"0x{i:040x}", tuple(each)) for i, each in enumerate((owned, copies, others))]
    scored = score_campaign(known, entries, schema, seed=1).submissions
    return np.array([called_copies(scored[1]), called_copies(scored[2])])


def images(name: str, pixels: Array) -> Iterator[tuple[str, bool, Array]]:
    rng = np.random.default_rng(1)
    known, owned, others = np.array_split(rng.permutation(len(pixels))[: 3 * MOST], 3)
    schema = ItemSchema(modality="image", dtype="u1", shape=pixels.shape[1:], scale=255, classes=2)

    def items(found: Array) -> list[Item]:
        return [Item(np.ascontiguousarray(image).tobytes(), 0) for image in found]

    for change, (changed, barred) in IMAGE_CHANGES.items():
        copies = [Item(np.ascontiguousarray(changed(pixels[i], rng)).tobytes(), 0) for i in owned]
        figures = judge(schema, items(pixels[known]), items(pixels[owned]), copies, items(pixels[others]))
        yield f"{name}, {change}", barred and not (change.startswith("crop") and min(pixels.shape[1:3]) < 64), figures


def texts(path: Path) -> Iterator[tuple[str, bool, Array]]:
    rng = np.random.default_rng(1)
    with gzip.open(path, "rt", encoding="utf-8") as file:
        found = [row["tweet"] for row in csv.DictReader(file)]
    known, owned, others = (
        [found[i] for i in part] for part in np.array_split(rng.permutation(len(found))[: 3 * MOST], 3)
    )
    words = " ".join(known).split()
    schema = ItemSchema(modality="text", dtype="u1", shape=(TEXT_BYTES,), scale=255, classes=2)

    def items(written: list[str]) -> list[Item]:
        return [Item(text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES, b"\0"), 0) for text in written]

    for change, (changed, barred) in TEXT_CHANGES.items():
        copies = [changed(text, words, rng) for text in owned]
        yield f"tweets, {change}", barred, judge(schema, *(items(part) for part in (known, owned, copies, others)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, help="folder with MNIST's test images and the labelled tweets")
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    rows: list[result.Row] = []
    print(f"{'case':40}{'recall':>8}{'false':>8}  bar: at least {RECALL} and at most {FALSE}")

    def show(found: Iterator[tuple[str, bool, Array]]) -> None:
        for case, barred, (recall, false) in found:
            kept = "kept" if recall >= RECALL and false <= FALSE else "MISSED"
            print(f"{case:40}{recall:8.3f}{false:8.3f}  {kept if barred else ''}", flush=True)
            rows.extend(
                result.row(case, "hydra", name, "", [float(value)])
                for name, value in (("recall", recall), ("false", false))
            )

    for name, pixels in image_sets(options.data):
        show(images(name, pixels))
    if options.data is not None:
        show(texts(options.data / "hate_offensive_tweets.csv.gz"))
    result.write(options.json, "data_copies", rows, ("numpy", "scikit-learn", "pillow"))


if __name__ == "__main__":
    main()
