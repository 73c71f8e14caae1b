"""Submissions are scored one at a time, and what a validator has cached on arrival changes no score."""

import gc
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from harness import voices
from hydra_node.datasets.audio import SAMPLE_RATE, Clip
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring import feature_store, photo_alignment, rule
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission
from hydra_validator.scoring.score import CampaignScorer, score_campaign
from hydra_validator.scoring.sound import fingerprints
from tests.support.validator.digits_campaign import VIEW, cast
from tests.support.validator.tiny_models import PHOTOS, random_items

SENTENCES = [f"sentence {number}" for number in range(5)]
SILENT = voices.to_items([voices.Utterance(np.zeros(800, np.int16), text) for text in SENTENCES])
PROMPTS = Prompts.of(voices.VIEW, ["text"], SILENT)


def whistle(random: np.random.Generator) -> Clip:
    """Return a second of sound whose pitch jumps, so that it is neither blank nor like another."""
    hertz = np.repeat(random.uniform(200, 3000, 10), SAMPLE_RATE // 10)
    wave = np.sin(2 * np.pi * np.cumsum(hertz) / SAMPLE_RATE)
    return voices.to_clip(wave + random.normal(0, 0.05, SAMPLE_RATE))


def invited(number: int, clips: list[Clip]) -> RevealedSubmission:
    found = voices.to_items(list(map(voices.Utterance, clips, SENTENCES, strict=False)))
    return RevealedSubmission(number, str(number), found, standing=Standing.INVITED)


def recordings(count: int) -> Iterator[RevealedSubmission]:
    random = np.random.default_rng(0)
    return (invited(number, [whistle(random) for _ in SENTENCES]) for number in range(count))


def test_a_cache_from_another_seed_and_order_changes_no_score(tmp_path: Path) -> None:
    campaign, cache = cast(1), tmp_path / "features"
    reference, submissions = campaign.reference[:100], campaign.submissions[:3]
    score_campaign(reference, submissions[::-1], VIEW, seed=0, cache=cache)
    expected = score_campaign(reference, submissions, VIEW, seed=7)
    assert expected.score and score_campaign(reference, submissions, VIEW, seed=7, cache=cache) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["recordings", "photos"])
def test_closing_repeats_none_of_the_slow_work(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    campaign: tuple[Any, ...]
    if kind == "recordings":
        campaign = ((), list(recordings(4)), voices.VIEW)
        options = {"prompts": PROMPTS}
    else:
        photos = random_items(PHOTOS, 70, np.random.default_rng(0))
        campaign = (photos[:50], [RevealedSubmission(1, "ann", photos[50:])], PHOTOS)
        options = {}
    expected = score_campaign(*campaign, seed=7, **options)
    score_campaign(*campaign, seed=0, cache=tmp_path / "features", **options)
    for module in (fingerprints, photo_alignment):
        monkeypatch.setattr(module, "prepare", pytest.fail)
        monkeypatch.setattr(module, "mismatch", pytest.fail)
    assert score_campaign(*campaign, seed=7, cache=tmp_path / "features", **options) == expected


@pytest.mark.slow
def test_memory_hardly_grows_and_a_late_copy_of_the_first_clip_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feature_store, "_DETAILS_IN_MEMORY", 8)
    submissions = recordings(45)
    scorer = CampaignScorer((), voices.VIEW, seed=0, prompts=PROMPTS, cache=tmp_path / "features")
    assert all(all(scorer.add(next(submissions)).accepted) for _ in range(5))
    tracemalloc.start()
    assert all(all(scorer.add(each).accepted) for each in submissions)
    gc.collect()
    # Paths are interned, which now and then makes Python reallocate its table of all interned strings.
    held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, "*pathlib*")])
    growth = sum(trace.size for trace in held.traces)
    tracemalloc.stop()
    quieter = whistle(np.random.default_rng(0))[800:] // 2
    assert scorer.add(invited(99, [quieter])).reasons == (rule.NEAR_DUPLICATE,)
    assert growth < 200 * 2 * SAMPLE_RATE / 10, "a tenth of the recordings' size"


@pytest.mark.slow
def test_a_damaged_cache_changes_no_score_and_fails_at_most_once(tmp_path: Path) -> None:
    def score(count: int) -> CampaignScore:
        return score_campaign((), recordings(count), voices.VIEW, seed=0, prompts=PROMPTS, cache=tmp_path / "features")

    expected = score_campaign((), recordings(2), voices.VIEW, seed=0, prompts=PROMPTS)
    score(2)
    for file in tmp_path.glob("features/*/*"):
        file.write_bytes(file.read_bytes()[:-1] + b"?")
    assert score(2) == expected

    for file in tmp_path.glob("features/*/*"):
        if file.stat().st_size > 10_000:  # a fingerprint
            file.write_bytes(b"")
    with pytest.raises(FileNotFoundError, match="next attempt"):
        score(3)
    assert score(3).submissions[:2] == expected.submissions
