"""The demo's data: seeded splits of scikit-learn's digits. Each participant gets only the file in its directory."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
import typer

from examples.demo import program

Pixels = npt.NDArray[np.uint8]
Labels = npt.NDArray[np.int64]

SIDE = 8
MAX_PIXEL = 16
CLASSES = 10
TEST_ITEMS = 360
REFERENCE_ITEMS = 240
HONEST_ITEMS = 420
FEW_ITEMS = 200
DISHONEST_ITEMS = 150
NOISE_ITEMS = 120
COPY_SIGMA = 0.02


@dataclass(frozen=True, slots=True)
class Split:
    """Images as uint8 [n, 8, 8] in 0..16, labels int64 [n]."""

    images: Pixels
    labels: Labels

    def save(self, path: Path) -> None:
        np.savez(path, X=self.images, y=self.labels)


@dataclass(frozen=True, slots=True)
class Scenario:
    """The sponsor's test and reference sets, and each contributor's data in submission order."""

    test: Split
    reference: Split
    contributors: dict[str, Split]


def digits_scenario(seed: int) -> Scenario:
    """Split the 1,797 digits into disjoint sets and derive the dishonest submissions from them.

    `honest-a`, `honest-b` and, smaller, `honest-c`: disjoint samples of all ten digits. `noise`: random pixels and
    labels. `flipper`: real digits with every label moved to another class. `copier`: items of `honest-a` with Gaussian
    noise of sigma 0.02 of the range.
    """
    from sklearn.datasets import load_digits

    bunch: Any = load_digits()
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(bunch.target))
    images = bunch.images[order].astype(np.uint8)
    labels = bunch.target[order].astype(np.int64)
    sizes = [TEST_ITEMS, REFERENCE_ITEMS, HONEST_ITEMS, HONEST_ITEMS, DISHONEST_ITEMS, FEW_ITEMS]
    ends = np.cumsum(sizes)
    test, reference, honest_a, honest_b, flipped, honest_c = (
        Split(images[end - size : end], labels[end - size : end]) for size, end in zip(sizes, ends, strict=True)
    )
    return Scenario(
        test=test,
        reference=reference,
        contributors={
            "honest-a": honest_a,
            "honest-b": honest_b,
            "honest-c": honest_c,
            "noise": _noise(rng),
            "flipper": Split(flipped.images, (flipped.labels + rng.integers(1, CLASSES, DISHONEST_ITEMS)) % CLASSES),
            "copier": _copy(rng, honest_a),
        },
    )


def _noise(rng: np.random.Generator) -> Split:
    images = rng.integers(0, MAX_PIXEL + 1, (NOISE_ITEMS, SIDE, SIDE)).astype(np.uint8)
    return Split(images, rng.integers(0, CLASSES, NOISE_ITEMS).astype(np.int64))


def _copy(rng: np.random.Generator, victim: Split) -> Split:
    chosen = rng.choice(len(victim.labels), DISHONEST_ITEMS, replace=False)
    noisy = victim.images[chosen] + rng.normal(0, COPY_SIGMA * MAX_PIXEL, (DISHONEST_ITEMS, SIDE, SIDE))
    return Split(np.clip(np.rint(noisy), 0, MAX_PIXEL).astype(np.uint8), victim.labels[chosen])


def main(
    folder: Annotated[Path, typer.Argument(help="Output directory, created if missing.")],
    seed: program.Seed = 1,
    as_json: program.AsJson = False,
) -> None:
    """Write the demo's handwritten digits, split into one .npz file per participant."""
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
