"""Any archive gives a bounded sample, and the figures reward only a score that finds the spoiled clips."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from benchmarks import recording_quality
from benchmarks.recording_quality import Spoiling, doubt_ratios, most_doubted, read_sample
from harness import voices
from hydra_node.protocol.campaigns.clip_quality import ClipAssessment, ClipFault
from hydra_validator.scoring.sound.measures import ClipMeter


def pack(root: Path, folders: list[str]) -> Path:
    """Return an archive with 20 clips in each folder, and no column of speakers."""
    random = np.random.default_rng(0)
    for folder in folders:
        clips = [voices.to_clip(random.laplace(size=8000) * np.hanning(8000) ** 4) for _ in range(20)]
        lot = [voices.Utterance(clip, f"{folder} {number}") for number, clip in enumerate(clips)]
        voices.write_folder(lot, root / "clips" / folder)
    return Path(shutil.make_archive(str(root / "archive"), "gztar", root / "clips"))


@pytest.mark.parametrize("folders", [["all"], ["train", "test"]])
def test_the_sample_is_bounded_and_follows_from_the_seed(tmp_path: Path, folders: list[str]) -> None:
    archive = pack(tmp_path, folders)

    def texts(count: int, seed: int) -> list[str]:
        return [each.text for each in read_sample(archive, count, np.random.default_rng(seed))]

    assert len(set(texts(1000, seed=1))) == 20 * len(folders)
    assert len(texts(12, seed=1)) == 12
    assert texts(12, seed=1) == texts(12, seed=1) != texts(12, seed=2)


def test_each_fault_has_its_recall(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    sample = read_sample(pack(tmp_path, ["train", "test"]), 40, random)
    rows = recording_quality.run(ClipMeter({}, ()), sample, random)
    recalls = {row["case"]: row["median"] for row in rows if row["metric"] == "recall"}
    assert list(recalls) == list(Spoiling)
    assert recalls["silence"] == recalls["clipping"] == 1
    assert recalls["wrong_sentence"] < 1  # since no model listens


def test_equal_scores_favor_no_clip() -> None:
    is_doubted = most_doubted([ClipAssessment(0, ClipFault.NONE)] * 1000, np.random.default_rng(0))
    assert is_doubted.sum() == 200
    assert 80 < is_doubted[:500].sum() < 120


def test_a_speaker_is_compared_with_all_others() -> None:
    is_doubted = np.array([True] * 10 + [False] * 10 + [True] * 3 + [False] * 27)
    assert doubt_ratios(is_doubted, ["a"] * 20 + ["b"] * 25 + ["c"] * 5) == pytest.approx({"a": 5, "b": 0.3})
    assert doubt_ratios(is_doubted, [""] * 50) == {}
