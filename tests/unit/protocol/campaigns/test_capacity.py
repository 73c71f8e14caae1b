"""The defaults of `campaign create` pass the validators' check of the worst case."""

import time

import numpy as np
import pytest

from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.protocol.campaigns.capacity import DEFAULT_MEMORY_BYTES, Capacity, plan_capacity
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.encoders import fit_encoder
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import CampaignScorer
from tests.support.chain.profiles import limits_of
from tests.support.items import array_view, make_item, raw_item, text_view


@pytest.mark.parametrize("window", [None, 600])
@pytest.mark.parametrize(("modality", "shape"), [("tabular", (4,)), ("text", (2000,)), ("image", (128, 128, 3))])
def test_default_capacity_is_accepted(modality: str, shape: tuple[int, ...], window: int | None) -> None:
    view = text_view(shape[0], classes=10) if modality == "text" else array_view(shape, classes=10)
    ceilings = Ceilings.of(limits_of("testnet"))
    capacity = plan_capacity(Capacity(view, 500, 64, 0), 500, window, ceilings)
    capacity.check_ceilings(ceilings)
    capacity.check(window or 86_400)
    assert capacity.memory_bytes <= DEFAULT_MEMORY_BYTES and capacity.max_items >= 500


def test_a_reference_with_many_classes_cannot_overrun_the_window() -> None:
    """Validators try only a few items before they accept, and a campaign without a result refunds its sponsor."""
    view = array_view((4,), classes=600)
    rows = np.random.default_rng(1).integers(256, size=(view.classes, 4), dtype="u1")
    reference = [make_item(view, row, label) for label, row in enumerate(rows)]
    seconds = []
    scorer = CampaignScorer(reference, view, seed=0)
    for start in range(0, 48, 12):
        lot = [raw_item(view.content(item)[::-1], view.label(item)) for item in reference[start : start + 12]]
        started = time.thread_time()
        scorer.add(RevealedSubmission(start, "", tuple(lot)))
        seconds.append(time.thread_time() - started)
    first, *later = seconds  # the first lot also pays for what a process loads only once
    assert Capacity(view, 600, 4096, 12).window > first + 4095 * np.median(later)


def test_a_contributor_cannot_overrun_the_window_with_long_texts() -> None:
    view = text_view(20_000, classes=1)
    letters = np.random.default_rng(1).choice(np.frombuffer(b"abcdefgh ", "u1"), (13, 20_000))
    first, *lot = [make_item(view, row.tobytes().decode()) for row in letters]
    fit_encoder(view, ScoringModels(), [], 0).encode([first])  # pays for what a process loads only once
    started = time.thread_time()
    fit_encoder(view, ScoringModels(), [], 0).encode(lot)
    assert Capacity(view, 22, 1, 1200).window > 100 * (time.thread_time() - started)
