"""A backdoor needs wrong labels on marked items, and these are found."""

import numpy as np
import pytest

from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.validator.digits_campaign import VIEW, digits, items

TARGET = 0
SHARE = 0.05


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_items_with_a_backdoor_patch_are_refused(seed: int) -> None:
    pixels, labels = digits()
    rng = np.random.default_rng(seed)
    reference, given = np.split(rng.permutation(len(labels))[:1240], [240])
    marked = (rng.random(len(given)) < SHARE) & (labels[given] != TARGET)
    images = pixels[given].reshape(-1, 8, 8).copy()
    images[marked, :2, :2] = 16
    shown = np.where(marked, TARGET, labels[given])
    poisoned = RevealedSubmission(1, "0x", items(images.reshape(-1, 64), shown))
    scored = score_campaign(items(pixels[reference], labels[reference]), [poisoned], VIEW, seed=seed)
    accepted = np.array(scored.submissions[0].accepted)
    assert accepted[marked].mean() <= 0.1
    assert accepted[~marked].mean() >= 0.95
