"""Validators on different machines reach the same bytes."""

import hashlib
import os
import subprocess
import sys
import unicodedata
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from hydra_node.datasets import cells
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring import encoders, feature_store, linalg, photo_alignment, report
from hydra_validator.scoring.copies import duplicates
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from hydra_validator.scoring.sound import fingerprints, spectrogram
from tests.support.items import array_view, make_item, raw_item, text_view
from tests.support.paths import ROOT
from tests.support.validator.digits_campaign import VIEW, cast

PROGRAM = """
from tests.unit.validator.scoring.test_determinism import root_of, scored, unrounded
print(root_of(scored()), unrounded())
"""
MACHINES = (
    {"OPENBLAS_NUM_THREADS": "1", "OPENBLAS_CORETYPE": "Prescott", "NUMBA_CPU_NAME": "generic"},
    {"OPENBLAS_NUM_THREADS": "2", "OPENBLAS_CORETYPE": "Haswell", "NPY_DISABLE_CPU_FEATURES": "AVX512F AVX512_SKX"},
)


def scored() -> list[CampaignScore]:
    """A campaign for small images, and one for images that are large enough to be cut out of each other."""
    campaign = cast(1)
    large = array_view((32, 32), classes=10, scale=16)

    def enlarged(items: tuple[Item, ...]) -> tuple[Item, ...]:
        pixels = [VIEW.pixels(item) for item in items]
        return tuple(
            raw_item(np.kron(image, np.ones((4, 4), np.uint8)).tobytes(), VIEW.label(item))
            for image, item in zip(pixels, items, strict=True)
        )

    entries = [RevealedSubmission(i, f"0x{i:040x}", enlarged(campaign.submissions[i].items[:60])) for i in (0, 1, 3)]
    return [
        score_campaign(campaign.reference, campaign.submissions, VIEW, seed=5),
        score_campaign(enlarged(campaign.reference[:100]), entries, large, seed=5),
    ]


def root_of(scores: list[CampaignScore]) -> str:
    about = report.ReportHeader(
        chain_id=1, job_id=1, round_id=1, budget=10**21, seed=bytes(32), reference="bafy", price=10**17
    )
    payloads = {i: report.PayloadRef(bytes(32), "cid") for i in range(10)}
    return " ".join(report.build(about, payloads, score)[1].root.hex() for score in scores)


def unrounded() -> str:
    """Digest the floats behind the seedless signals. Any difference would let a crafted item split the validators."""
    rng = np.random.default_rng(1)
    values = rng.normal(size=(150, 200))
    inverse = linalg.invert(linalg.multiply(values, values.T))
    first, *others = (
        photo_alignment.prepare(Image.fromarray(each)) for each in rng.integers(256, size=(9, 8, 8), dtype="u1")
    )
    powers = [spectrogram.power_spectrum(clip) for clip in rng.integers(-(2**15), 2**15, (5, 8000), np.int16)]
    heard, *earlier = (fingerprints.prepare(spectrogram.to_levels(power)) for power in powers)
    digest = hashlib.sha256(inverse.tobytes() + spectrogram.to_mel(powers[0]).tobytes()).hexdigest()
    return digest + photo_alignment.mismatch(first, others).hex() + fingerprints.mismatch(heard, earlier).hex()


def test_the_inverse_in_fixed_order_is_that_of_lapack() -> None:
    values = np.random.default_rng(1).normal(size=(60, 90))
    assert np.allclose(linalg.invert(linalg.multiply(values, values.T)), np.linalg.inv(values @ values.T))


def test_the_order_of_the_reference_changes_nothing() -> None:
    campaign = cast(1)
    by_label = sorted(campaign.reference, key=VIEW.label)
    first, second = (
        score_campaign(each, campaign.submissions[:1], VIEW, seed=1) for each in (campaign.reference, by_label)
    )
    assert first == second


def test_characters_that_only_newer_python_releases_know_are_inert() -> None:
    view = text_view(20)
    text = view.text(make_item(view, "Größe \U00011f04\ua7cb"))  # letters since Unicode 15 and 16
    assert text.startswith("Größe ") and [unicodedata.category(each) for each in text[-2:]] == ["Co", "Co"]


def test_a_name_is_canonical_on_every_release_or_on_none() -> None:
    """Releases since Unicode 5 reorder the first pair of marks, and only those since Unicode 15 the second."""
    name = Column("country", "category", shape=(16,))
    assert all(cells.encode(name, f"Cuba\u0305{mark}") for mark in ("\u1dca", "\U00010efd"))


@pytest.fixture(scope="module")
def here() -> list[CampaignScore]:
    return scored()


@pytest.mark.slow
def test_threads_and_instruction_sets_change_nothing(here: list[CampaignScore]) -> None:
    for machine in MACHINES:
        done = subprocess.run(
            [sys.executable, "-W", "ignore", "-c", PROGRAM],
            env=os.environ | machine,
            cwd=ROOT,
            check=True,
            capture_output=True,
            text=True,
        )
        assert done.stdout.strip() == f"{root_of(here)} {unrounded()}"


@pytest.mark.slow
def test_the_size_of_batches_changes_nothing(here: list[CampaignScore], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(duplicates, "_AT_ONCE", 37)
    monkeypatch.setattr(feature_store, "PIECE", 50)
    assert scored() == here


def test_an_item_has_the_same_row_in_any_company() -> None:
    campaign = cast(1)
    items = campaign.submissions[0].items
    encoder = encoders.fit_encoder(VIEW, ScoringModels(), campaign.reference, 5)
    shuffled = np.random.default_rng(1).permutation(len(items))
    rows = encoder.encode(items).features
    others = encoder.encode([items[place] for place in shuffled]).features
    assert (rows[shuffled] == others).all()


@pytest.mark.slow
def test_a_validator_with_another_matrix_is_outvoted(here: list[CampaignScore]) -> None:
    """One entry that is off by two gives another root, even where no score changes."""
    score = here[0]
    campaign = cast(1)
    encoder = encoders.fit_encoder(VIEW, ScoringModels(), campaign.reference, 5)
    matrix = encoder.encode(campaign.submissions[0].items).features
    first = score.submissions[0]
    assert first.matrix == hashlib.sha256(matrix.tobytes()).digest()
    matrix[3, 20] += 2
    other = replace(first, matrix=hashlib.sha256(matrix.tobytes()).digest())
    assert root_of([replace(score, submissions=(other, *score.submissions[1:]))]) != root_of([score])
