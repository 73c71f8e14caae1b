"""Why an item got its score: what each signal measured, and the reference items it was compared with."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_validator.scoring.labels import Labels
from hydra_validator.scoring.neighbours import nearest, root
from hydra_validator.scoring.novelty import Novelty
from hydra_validator.scoring.rows import decode, encode
from hydra_validator.scoring.rule import RULE, Rule
from hydra_validator.scoring.score import read_reference
from hydra_validator.scoring.validity import Validity

SHOWN = 5
_SHADES = " .:-=+*#%@"


@dataclass(frozen=True, slots=True)
class Neighbour:
    """An item of the reference: its place there, its label, its distance in feature steps."""

    place: int
    label: int
    distance: int


@dataclass(frozen=True, slots=True)
class Explanation:
    """What each signal measured: (the item's number, the most that is accepted)."""

    strangeness: tuple[int, int]
    nearest: tuple[int, int]
    doubt: tuple[int, int]
    novelty: int
    neighbours: tuple[Neighbour, ...]


def explain(item: Item, reference: Sequence[Item], schema: ItemSchema, *, seed: int, rule: Rule = RULE) -> Explanation:
    """Measure one item of the schema's form as `score_campaign` does. Raises InvalidReferenceError."""
    known, encoder = read_reference(reference, schema)
    row = encode([decode([item], schema)], encoder)
    validity = Validity.fit(known, seed, rule)
    strangeness, near = validity.measure(row)
    found = nearest(row, known, SHOWN)
    return Explanation(
        strangeness=(int(strangeness[0]), validity.limit),
        nearest=(int(near[0]), validity.nearest_limit),
        doubt=(int(Labels(known, rule).doubt(row)[0]), rule.doubt),
        novelty=int(Novelty.fit(known, rule).measure(row)[0]),
        neighbours=tuple(
            Neighbour(place, int(known.labels[place]), distance)
            for place, distance in zip(found.index[0].tolist(), root(found.squared[0]).tolist(), strict=True)
        ),
    )


def picture(item: Item, schema: ItemSchema) -> list[str]:
    """An image of one channel as lines of text, dark to bright; nothing for other items."""
    if schema.modality != "image" or len(schema.shape) != 2 or schema.dtype != "u1":
        return []
    pixels = np.frombuffer(item.features, np.uint8).reshape(schema.shape) / schema.scale
    shades = np.clip(pixels * len(_SHADES), 0, len(_SHADES) - 1).astype(np.int64)
    return ["".join(_SHADES[shade] * 2 for shade in line) for line in shades.tolist()]
