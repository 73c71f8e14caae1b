"""The defaults of `campaign create` pass the validators' check of the worst case."""

import time

import numpy as np
import pytest
from hydra_node.protocol.campaigns.item_schema import ItemSchema

from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.abstention import Abstention
from hydra_node.protocol.campaigns.capacity import DEFAULT_MEMORY_BYTES, Capacity, plan_capacity
from hydra_node.protocol.scoring_models.catalog import Models
from hydra_validator.scoring.encoders import fit_encoder
from hydra_validator.scoring.scorer import Scorer
from tests.support.chain.profiles import limits_of


@pytest.mark.parametrize("window", [None, 600])
@pytest.mark.parametrize(("modality", "shape"), [("tabular", (4,)), ("text", (2000,)), ("image", (128, 128, 3))])
def test_default_capacity_is_accepted(modality: str, shape: tuple[int, ...], window: int | None) -> None:
    schema = ItemSchema(modality=modality, dtype="u1", shape=shape, scale=1, classes=10)
    ceilings = Ceilings.of(limits_of("testnet"))
    capacity = plan_capacity(Capacity(schema, 500, 64, 0), 500, window, ceilings)
    capacity.check_ceilings(ceilings)
    capacity.check(window or 86_400)
    assert capacity.memory_bytes <= DEFAULT_MEMORY_BYTES and capacity.max_items >= 500


def test_a_reference_with_many_classes_cannot_overrun_the_window() -> None:
    """Validators try only a few items before they accept, and a campaign without a result refunds its sponsor."""
    schema = ItemSchema(dtype="u1", shape=(4,), scale=1, classes=600)
    rows = np.random.default_rng(1).integers(256, size=(schema.classes, 4), dtype="u1")
    reference = [Item(row.tobytes(), label) for label, row in enumerate(rows)]
    encoder = fit_encoder(schema, Models(), reference, 0)
    scorer = Scorer.fit(reference, encoder, Abstention.of(encoder.schema, reference), 0)
    seconds = []
    for start in range(0, 48, 12):
        lot = [Item(item.features[::-1], item.label) for item in reference[start : start + 12]]
        started = time.thread_time()
        scorer.score(lot, encoder.encode(lot), is_invited=False)
        seconds.append(time.thread_time() - started)
    first, *later = seconds  # the first lot also pays for what a process loads only once
    assert Capacity(schema, 600, 4096, 12).window > first + 4095 * np.median(later)


def test_a_contributor_cannot_overrun_the_window_with_long_texts() -> None:
    schema = ItemSchema(modality="text", dtype="u1", shape=(20_000,), scale=1, classes=1)
    letters = np.random.default_rng(1).choice(np.frombuffer(b"abcdefgh ", "u1"), (13, 20_000))
    first, *lot = [Item(row.tobytes(), 0) for row in letters]
    fit_encoder(schema, Models(), [], 0).encode([first])  # pays for what a process loads only once
    started = time.thread_time()
    fit_encoder(schema, Models(), [], 0).encode(lot)
    assert Capacity(schema, 22, 1, 1200).window > 100 * (time.thread_time() - started)
