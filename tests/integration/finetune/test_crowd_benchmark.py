"""`benchmarks.crowd` runs from an archive to its figures, and reports no impossible gain."""

import csv
import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.recordings import recording, tone
from tests.support.training.pretrained import save_model

PITCHES = {"a": 300, "b": 900, "c": 2700}


def write_clips(folder: Path, numbers: range) -> None:
    folder.mkdir(parents=True)
    rows = [(f"{number}.wav", f"{'abc'[number % 3]} {number}") for number in numbers]
    for number, (name, text) in zip(numbers, rows, strict=True):
        (folder / name).write_bytes(recording(tone(PITCHES[text[0]], 0.5 + number / 50)))
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("file_name", "text"), *rows])


@pytest.mark.slow
def test_no_crowd_is_faster_than_its_machines_and_their_samples_worth_allow(tmp_path: Path) -> None:
    write_clips(tmp_path / "tones/train", range(100))
    write_clips(tmp_path / "tones/test", range(100, 104))
    with tarfile.open(tmp_path / "tones.tar", "w") as archive:
        archive.add(tmp_path / "tones", "tones")
    model = save_model("wav2vec2-bert", tmp_path / "model")

    arguments = [str(tmp_path / "tones.tar"), f"--model={model}", "--clips=60", f"--json={tmp_path / 'out.json'}"]
    command = [sys.executable, "-m", "benchmarks.crowd", "--cases=room", *arguments]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])

    rows = json.loads((tmp_path / "out.json").read_text())["rows"]
    figures = {(row["case"], row["metric"]): row["median"] for row in rows if row["contender"] == "hydra"}
    assert 0 < figures["room", "speedup"] < figures["room 10h", "speedup"] < 16 * figures["room 10h", "worth"]
    assert figures["four room 10h", "speedup"] < 4 * figures["four room 10h", "worth"]
    assert figures["room", "character_error"] > 0
