"""Sample data for the guides: seeded splits of scikit-learn's handwritten digits."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
import typer

from examples.demo import program

Pixels = npt.NDArray[np.uint8]
Labels = npt.NDArray[np.int64]

TEST_ITEMS = 360
REFERENCE_ITEMS = 240
HONEST_ITEMS = 420


@dataclass(frozen=True, slots=True)
class Split:
    """Images as uint8 [n, 8, 8] in 0..16, labels int64 [n]."""

    images: Pixels
    labels: Labels

    def save(self, path: Path) -> None:
        np.savez(path, X=self.images, y=self.labels)


@dataclass(frozen=True, slots=True)
class Scenario:
    """The sponsor's test and reference sets, and each contributor's data by name."""

    test: Split
    reference: Split
    contributors: dict[str, Split]


def shuffled_digits(seed: int) -> Split:
    """Return all 1,797 digits in a random order."""
    from sklearn.datasets import load_digits

    bunch: Any = load_digits()
    order = np.random.default_rng(seed).permutation(len(bunch.target))
    return Split(bunch.images[order].astype(np.uint8), bunch.target[order].astype(np.int64))


def digits_scenario(seed: int) -> Scenario:
    """Split the digits into disjoint sets, each with all ten classes."""
    digits = shuffled_digits(seed)
    sizes = [TEST_ITEMS, REFERENCE_ITEMS, HONEST_ITEMS, HONEST_ITEMS]
    ends = np.cumsum(sizes)
    test, reference, honest_a, honest_b = (
        Split(digits.images[end - size : end], digits.labels[end - size : end])
        for size, end in zip(sizes, ends, strict=True)
    )
    return Scenario(test, reference, {"honest-a": honest_a, "honest-b": honest_b})


def main(
    folder: Annotated[Path, typer.Argument(help="Output directory, created if missing.")],
    seed: program.Seed = 1,
    as_json: program.AsJson = False,
) -> None:
    """Write handwritten digits, split into one .npz file per participant."""
    scenario = digits_scenario(seed)
    parts = {"reference": scenario.reference, "test": scenario.test, **scenario.contributors}
    folder.mkdir(parents=True, exist_ok=True)
    files = []
    for name, part in parts.items():
        file = folder / f"{name}.npz"
        part.save(file)
        files.append(file)
    if as_json:
        program.print_event("data", files=files)
    else:
        print(*files, sep="\n")


if __name__ == "__main__":
    program.start(main)
