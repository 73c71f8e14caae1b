"""The export of a Whisper job works for pauses, for long recordings and in faster-whisper."""

import csv
import tarfile
from pathlib import Path

import pytest

from harness import data, recognizers
from hydra_node import Client, Config, JobRequest
from hydra_node.models.recipe import SMALL_SPEECH_MODEL
from tests.support.data import require_data
from tests.support.hub import require_model

pytestmark = pytest.mark.slow


def check_uses(train: Path, test: recognizers.Recordings, scratch: Path, max_error: float) -> None:
    require_model(SMALL_SPEECH_MODEL)
    Client(Config(home=scratch / "home")).train_locally(
        JobRequest(model=SMALL_SPEECH_MODEL, data=train), scratch / "model"
    )
    errors = recognizers.errors_in_use(scratch / "model", test, scratch)
    print(errors)
    assert errors["recorded"] <= max_error
    assert errors["delayed"] <= errors["recorded"] + 0.02
    assert errors["faster-whisper"] <= errors["recorded"] + 0.02
    assert errors["joined"] <= errors["separate"] + 0.05


@pytest.mark.timeout(1800)
def test_single_words(tmp_path: Path) -> None:
    folder = tmp_path / "digits"
    with tarfile.open(require_data(data.SPOKEN_DIGITS)) as archive:
        archive.extractall(folder)
    paths, texts, _ = recognizers.list_recordings(folder)
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        rows = [(path.name, text) for path, text in zip(paths[::5], texts[::5], strict=True)]
        csv.writer(file).writerows([("file_name", "text"), *rows])
    check_uses(folder, recognizers.Recordings(paths[1::15], texts[1::15]), tmp_path, max_error=0.05)


@pytest.mark.stress  # it repeats the test above on far more data
@pytest.mark.timeout(3 * 3600)
def test_sentences_of_a_language_that_whisper_hardly_knows(tmp_path: Path) -> None:
    folder = recognizers.unpack(require_data(data.READ_SENTENCES), tmp_path / "data")
    check_uses(folder / "train", recognizers.list_recordings(folder / "test"), tmp_path, max_error=0.18)
