"""Rejection of hate speech by the safety model that a campaign pins."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np

from hydra_node.datasets.items import Item
from hydra_validator.scoring import rule
from hydra_validator.scoring.encoders import decode_text
from hydra_validator.scoring.pieces import map_pieces
from hydra_validator.scoring.rows import Mask

if TYPE_CHECKING:
    from hydra_node.protocol.scoring_models.models import SafetyModel


def mark_hateful(model: SafetyModel, submissions: Sequence[Sequence[Item]], faults: Sequence[list[str]]) -> None:
    """Read the items that have no fault yet, and give one to those that the model refuses.

    Args:
        model: The campaign's safety model.
        submissions: The items of each submission.
        faults: For each submission, the fault of each item or "". Modified in place.
    """
    places = [(lot, place) for lot, each in enumerate(faults) for place, fault in enumerate(each) if not fault]
    if places:
        verdicts = map_pieces(partial(_are_hateful, model), [submissions[lot][place] for lot, place in places])
        for lot, place in compress(places, np.concatenate(verdicts)):
            faults[lot][place] = rule.OFFENSIVE


def _are_hateful(model: SafetyModel, items: Sequence[Item]) -> Mask:
    return model.scores([decode_text(item.features) for item in items], len(items[0].features)) > 0
