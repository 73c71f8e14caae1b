"""Wrong labels are found on several data sets with one setting."""

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_digits, load_wine
from sklearn.metrics import roc_auc_score

from harness.lots import with_label
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.encoders import fit_encoder
from hydra_validator.scoring.labels import LabelChecker
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.items import array_view, make_item
from tests.support.validator.digits_campaign import VIEW, cast

SEEDS = range(10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("load", "share", "bar"),
    [(load, share, 0.97) for load in (load_digits, load_wine) for share in (0.1, 0.2, 0.4)]
    + [(load_breast_cancer, 0.1, 0.97), (load_breast_cancer, 0.2, 0.97), (load_breast_cancer, 0.4, 0.98)],
)
def test_flipped_labels_are_doubted(load: object, share: float, bar: float) -> None:
    features, labels = load(return_X_y=True)  # type: ignore[operator]
    classes = int(labels.max()) + 1
    view = array_view(features.shape[1:], classes=classes, dtype="float32")
    aurocs = []
    for seed in SEEDS:
        rng = np.random.default_rng(seed)
        order = rng.permutation(len(labels))
        known, judged = np.split(order, [len(labels) // 2])
        flipped = rng.random(len(judged)) < share
        given = (labels[judged] + np.where(flipped, rng.integers(1, classes, len(judged)), 0)) % classes
        items = [make_item(view, row, int(label)) for row, label in zip(features, labels, strict=True)]
        reference = [items[index] for index in known]
        encoder = fit_encoder(view, ScoringModels(), reference, seed)
        rows = encoder.encode([with_label(view, items[i], int(label)) for i, label in zip(judged, given, strict=True)])
        opinion, _ = LabelChecker(encoder.encode(reference)).assess(rows)
        aurocs.append(roc_auc_score(flipped, opinion.doubt))
    assert np.mean(aurocs) >= bar


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_wrong_labels_earn_nothing_where_classes_overlap(seed: int) -> None:
    """A fifth of the honest items are nearer to the other class, so most wrong labels look plausible one by one."""
    random = np.random.default_rng(seed)
    labels = random.integers(2, size=900)
    rows = (random.normal(size=(900, 8)) + 0.65 * labels[:, None]).astype("<f4")
    labels[700:] = 1 - labels[700:]
    view = array_view((8,), classes=2, dtype="float32")
    items = tuple(make_item(view, row, int(label)) for row, label in zip(rows, labels, strict=True))
    lots = [RevealedSubmission(0, "honest", items[500:700]), RevealedSubmission(1, "wrong", items[700:])]
    honest, wrong = score_campaign(items[:500], lots, view, seed=seed).submissions
    assert np.mean(honest.accepted) >= 0.9 and wrong.score == 0


def test_a_single_wrong_label_is_not_paid() -> None:
    """One flag is within chance, so the item is not rejected."""
    campaign = cast(1)
    first, *others = campaign.submissions[0].items
    lot = RevealedSubmission(0, "", (with_label(VIEW, first, (VIEW.label(first) + 5) % 10), *others))
    (scored,) = score_campaign(campaign.reference, [lot], VIEW, seed=1).submissions
    assert scored.buckets[0] <= 1
