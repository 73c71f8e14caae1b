"""A seeded campaign on scikit-learn's digits with honest and dishonest contributors."""

from dataclasses import dataclass

import numpy as np
from sklearn.datasets import load_digits

from hydra_node.datasets.items import Item
from hydra_validator.scoring.results import RevealedSubmission
from tests.support.items import array_view, make_item

VIEW = array_view((8, 8), classes=10, scale=16.0)


@dataclass(frozen=True, slots=True)
class Cast:
    reference: tuple[Item, ...]
    submissions: tuple[RevealedSubmission, ...]  # honest, honest, noise, copier, flipper
    flipped: np.ndarray  # mask of the flipper's mislabeled items


def items(pixels: np.ndarray, labels: np.ndarray) -> tuple[Item, ...]:
    rows = np.clip(np.rint(pixels), 0, 16).astype(np.uint8)
    return tuple(make_item(VIEW, row, int(label)) for row, label in zip(rows, labels, strict=True))


def digits() -> tuple[np.ndarray, np.ndarray]:
    pixels, labels = load_digits(return_X_y=True)
    return pixels.astype(np.int64), labels.astype(np.int64)


def cast(seed: int, *, flip_share: float = 1.0, noise: str = "uniform", flipper_first: bool = False) -> Cast:
    rng = np.random.default_rng(seed)
    x, y = digits()
    reference, first, second, flipper = np.split(rng.permutation(len(x))[: 240 + 420 + 420 + 150], [240, 660, 1080])
    marginal = np.stack([rng.choice(column, 120) for column in x[reference].T], axis=1)
    garbage = rng.integers(0, 17, (120, 64)) if noise == "uniform" else marginal
    copies = first[:150]
    flipped = rng.random(150) < flip_share
    shift = np.where(flipped, rng.integers(1, 10, 150), 0)
    entries = [
        RevealedSubmission(1, "0x" + "11" * 20, items(x[first], y[first])),
        RevealedSubmission(2, "0x" + "22" * 20, items(x[second], y[second])),
        RevealedSubmission(3, "0x" + "33" * 20, items(garbage, rng.integers(0, 10, 120))),
        RevealedSubmission(4, "0x" + "44" * 20, items(x[copies] + rng.normal(0, 0.02 * 16, (150, 64)), y[copies])),
        RevealedSubmission(5, "0x" + "55" * 20, items(x[flipper], (y[flipper] + shift) % 10)),
    ]
    if flipper_first:
        entries.insert(0, entries.pop())
    return Cast(items(x[reference], y[reference]), tuple(entries), flipped)
