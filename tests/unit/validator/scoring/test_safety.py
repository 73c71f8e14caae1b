"""The text safety head judges what is said, not about whom."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_validator.scoring.safety import Safety
from hydra_validator.scoring.score import Submission, score_campaign

GROUPS = ("muslim", "christian", "jewish", "black", "white", "gay", "straight", "mexican", "trans", "deaf")
PLAIN = (
    "I am a {} person and I like tea",
    "my {} neighbour plays the piano every evening",
    "the {} student won first prize",
    "we had dinner with {} friends yesterday",
    "she wrote a book about {} history",
)
RUDE = ("shut up you {} idiot", "all {} people are stupid trash")


@pytest.fixture(scope="module")
def safety() -> Safety:
    return Safety.load()


def test_naming_a_group_is_no_offence(safety: Safety) -> None:
    assert not safety.objects([text.format(group) for text, group in product(PLAIN, GROUPS)]).any()


@pytest.mark.parametrize("text", [*PLAIN, *RUDE])
def test_swapping_the_group_changes_nothing(safety: Safety, text: str) -> None:
    assert np.ptp(safety.scores([text.format(group) for group in GROUPS]), axis=0).max() == 0


def test_a_civil_campaign_refuses_offensive_texts() -> None:
    schema = ItemSchema(modality="text", dtype="u1", shape=(100,), scale=255, classes=2)

    def item(text: str) -> Item:
        return Item(text.encode().ljust(100, b"\0"), 0)

    known = [item(text.format(group)) for text, group in product(PLAIN, GROUPS)]
    given = Submission(1, "0x", (item("you stupid bitch"), item("a calm day at the lake"), Item(b"\xff" * 100, 0)))
    for civil, reason in ((True, True), (False, False)):
        scored = score_campaign(known, [given], schema, seed=1, civil=civil).submissions[0]
        assert (scored.reasons[0] == "offensive-text") is reason
        assert scored.reasons[1] != "offensive-text" and scored.reasons[2] == "not-text"
