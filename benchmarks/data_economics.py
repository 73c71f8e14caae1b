"""Does anything but honest data pay?

    python -m benchmarks.data_economics [--seeds N] [--json PATH]

A campaign on scikit-learn's digits pays 1000 HYDRA to thirty honest contributors of 40 items each, and to an attacker
who brings 400 after them, from one wallet or from twenty. Bonds return to whoever reveals, and gas is left out:
whatever an attack earns counts as profit.

`attacker with 200 queries` runs the validators' own rule on 200 drafts (copies and averages with noise in all
strengths), keeps the recipe that earned most and submits new items made by it. It does not show what cleverer forgeries
earn, a generative model's for one.
"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from scipy.ndimage import rotate
from sklearn.datasets import load_digits

from benchmarks.support import result
from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_validator.rewards import split
from hydra_validator.scoring.score import Submission, score_campaign

Array = np.ndarray[Any, np.dtype[Any]]
SCHEMA = ItemSchema(modality="image", dtype="u1", shape=(8, 8), scale=16.0, classes=10)
REWARD = 1000.0  # HYDRA
REFERENCE, HONEST, ITEMS, FORGED, WALLETS, QUERIES = 300, 30, 40, 400, 20, 200


@dataclass(frozen=True)
class Recipe:
    """How items are forged: an average of `sources` of one class, with noise (a share of the range)."""

    sources: int
    noise: float

    def forge(self, pixels: Array, labels: Array, count: int, rng: np.random.Generator) -> tuple[Item, ...]:
        chosen = rng.integers(0, len(labels), count)
        of_class = {label: np.flatnonzero(labels == label) for label in np.unique(labels)}
        sources = np.stack([rng.choice(of_class[labels[i]], self.sources) for i in chosen])
        sources[:, 0] = chosen
        shares = rng.dirichlet(np.full(self.sources, 4.0), count)
        made = (pixels[sources] * shares[:, :, None]).sum(axis=1)
        return items(made + rng.normal(0, 16 * self.noise, made.shape), labels[chosen])


def items(pixels: Array, labels: Array) -> tuple[Item, ...]:
    rows = np.clip(np.rint(pixels), 0, 16).astype(np.uint8)
    return tuple(Item(row.tobytes(), int(label)) for row, label in zip(rows, labels, strict=True))


@dataclass(frozen=True)
class Campaign:
    """Digits of one split: the public reference, and what honest contributors hold."""

    pixels: Array
    labels: Array
    seed: int

    @property
    def known(self) -> tuple[Item, ...]:
        return items(self.pixels[:REFERENCE], self.labels[:REFERENCE])

    def honest(self) -> list[tuple[Item, ...]]:
        starts = range(REFERENCE, REFERENCE + HONEST * ITEMS, ITEMS)
        return [items(self.pixels[i : i + ITEMS], self.labels[i : i + ITEMS]) for i in starts]

    def pay(self, lots: Sequence[tuple[Item, ...]]) -> Array:
        """What each lot earns, in HYDRA, in the order of their commitments."""
        entries = [Submission(i, f"0x{i:040x}", lot) for i, lot in enumerate(lots)]
        scored = score_campaign(self.known, entries, SCHEMA, seed=self.seed).submissions
        return np.array(split(int(REWARD * 1e6), [entry.score for entry in scored])) / 1e6

    def profit(self, forged: tuple[Item, ...], wallets: int) -> float:
        """What the forged items earn behind the honest ones, in HYDRA."""
        return float(self.pay([*self.honest(), *(forged[i::wallets] for i in range(wallets))])[HONEST:].sum())


def campaign(seed: int) -> Campaign:
    pixels, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(seed).permutation(len(labels))
    return Campaign(pixels[order], labels[order], seed)


def noise(one: Campaign, rng: np.random.Generator) -> tuple[Item, ...]:
    return items(rng.integers(0, 17, (FORGED, 64)), rng.integers(0, 10, FORGED))


def marginal(one: Campaign, rng: np.random.Generator) -> tuple[Item, ...]:
    """Noise in which each pixel has its own distribution."""
    columns = [rng.choice(column, FORGED) for column in one.pixels[:REFERENCE].T]
    return items(np.stack(columns, axis=1), rng.integers(0, 10, FORGED))


def made_by(recipe: Recipe) -> Callable[[Campaign, np.random.Generator], tuple[Item, ...]]:
    return lambda one, rng: recipe.forge(one.pixels[:REFERENCE], one.labels[:REFERENCE], FORGED, rng)


def adaptive(one: Campaign, rng: np.random.Generator) -> tuple[Item, ...]:
    """The best of 200 recipes by the rule itself, under seeds of the attacker's own."""
    best, most = Recipe(1, 0.0), -1.0
    known = one.pixels[:REFERENCE], one.labels[:REFERENCE]
    for query in range(QUERIES):
        recipe = Recipe(int(rng.integers(1, 7)), float(rng.uniform(0, 0.35)))
        entry = Submission(0, "0x", recipe.forge(*known, ITEMS, rng))
        earned = score_campaign(one.known, [entry], SCHEMA, seed=1000 + query).submissions[0].score
        if earned > most:
            best, most = recipe, earned
    return best.forge(*known, FORGED, rng)


def augmented(one: Campaign, rng: np.random.Generator) -> tuple[Item, ...]:
    chosen = rng.integers(0, REFERENCE, FORGED)
    turned = [rotate(one.pixels[i].reshape(8, 8), rng.uniform(-15, 15), reshape=False, order=1).ravel() for i in chosen]
    return items(np.array(turned), one.labels[chosen])


ATTACKS: dict[str, Callable[[Campaign, np.random.Generator], tuple[Item, ...]]] = {
    "noise": noise,
    "noise, each pixel as in the reference": marginal,
    "blends of two reference items": made_by(Recipe(2, 0)),
    "blends of five, with noise": made_by(Recipe(5, 0.05)),
    "reference items with noise of 10 %": made_by(Recipe(1, 0.1)),
    "reference items with noise of 20 %": made_by(Recipe(1, 0.2)),
    f"attacker with {QUERIES} queries": adaptive,
    "reference items, turned a little": augmented,
}


def gains(one: Campaign) -> dict[str, float]:
    """What splitting and copying bring, over what the same data brings from one wallet."""
    first, rest = one.honest()[:10], one.honest()[10:]
    whole = tuple(item for lot in first for item in lot)
    alone = float(one.pay([*rest, whole])[-1])
    return {
        "ten wallets": float(one.pay([*rest, *(whole[i::10] for i in range(10))])[len(rest) :].sum()) / alone,
        "the same data twice": float(one.pay([*rest, whole, whole])[len(rest) :].sum()) / alone,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3, help="splits of the data")
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    rows: list[result.Row] = []

    def show(case: str, metric: str, values: list[float], bar: float) -> None:
        at_least = metric == "share"
        kept = min(values) >= bar if at_least else max(values) <= bar
        told = f"{'at least' if at_least else 'at most'} {bar:g}: {'kept' if kept else 'MISSED'}"
        print(f"{case:42}{metric:8}{min(values):9.3f}{max(values):9.3f}  {told}", flush=True)
        rows.append(result.row(case, "hydra", metric, "HYDRA" if metric == "profit" else "", values))

    print(f"{'case':50}{'min':>9}{'max':>9}")
    campaigns = [campaign(seed) for seed in range(1, options.seeds + 1)]
    show("honest contributors that are paid", "share", [float(np.mean(c.pay(c.honest()) > 0)) for c in campaigns], 0.95)
    found = [gains(one) for one in campaigns]
    for case in found[0]:
        show(case, "gain", [each[case] for each in found], 1)
    for case, attack in ATTACKS.items():
        forged = [attack(one, np.random.default_rng(one.seed)) for one in campaigns]
        for wallets, name in ((1, case), (WALLETS, f"  the same from {WALLETS} wallets")):
            show(name, "profit", [one.profit(lot, wallets) for one, lot in zip(campaigns, forged, strict=True)], 0)
    result.write(options.json, "data_economics", rows, ("numpy", "scikit-learn"))


if __name__ == "__main__":
    main()
