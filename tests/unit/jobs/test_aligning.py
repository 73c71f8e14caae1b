"""A long annotation is cut where a model hears its words, here a stand-in that tells letters by their pitch."""

from types import SimpleNamespace

import numpy as np
import pytest

from hydra_node.datasets import audio, sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.jobs.planning import aligning
from hydra_node.jobs.planning.drafting import gather
from hydra_node.models.exported.ctc_decoding import DECODING_FILE, without_pauses
from tests.support.annotations import textgrid
from tests.support.ipfs.datasets import Memory, write_files
from tests.support.recordings import sing

LETTERS = " abcdez"
PHRASES = ["abc de ab", "cab ed", "dab ce ba", "bed ca"] * 5
SOUND = np.concatenate([sing(each, LETTERS) for each in PHRASES])


def hear(piece):
    sound = piece[without_pauses(piece)]
    frames = sound[: len(sound) // 320 * 320].reshape(-1, 320)
    hertz = np.abs(np.fft.rfft(frames * np.hanning(320), 4000)).argmax(axis=1) * 4
    letters = 1 + np.rint(np.log(np.maximum(hertz, 300) / 300) / np.log(1.3)).astype(int).clip(0, len(LETTERS) - 1)
    return np.eye(len(LETTERS) + 1, dtype=np.float32)[np.where(frames.std(axis=1) > 0.05, letters, 0)].clip(1e-6)


def read(tmp_path, monkeypatch, text):
    lengths = {"usual_seconds": 2.0, "longest_seconds": 3.0}
    model = SimpleNamespace(letters=["", *LETTERS], settings={"clip_lengths": lengths}, hear=hear)
    monkeypatch.setattr(aligning, "load_ctc", lambda _: model)
    grid = textgrid({"tx": [(0, len(SOUND) / 16_000, text)]})
    write_files(tmp_path, {"in/a.wav": audio.encode(SOUND), "in/a.TextGrid": grid, f"model/{DECODING_FILE}": b"{}"})
    ipfs, source = Memory(), {"in": str(tmp_path / "in")}
    cid = gather(ipfs, source, ReadOptions(), license_name="none", report=print, model=tmp_path / "model")
    return list(sharded.open_dataset(ipfs, cid))


def test_each_piece_has_the_words_that_are_heard_in_it(tmp_path, monkeypatch):
    text = " ".join(f"{each.capitalize()}." for each in PHRASES)
    rows = read(tmp_path, monkeypatch, text)
    assert len(rows) == 2 and " ".join(row["text"] for row in rows) == text
    for row in rows:
        best = hear(audio.to_waveform(row["audio"])).argmax(axis=1)
        heard = "".join(LETTERS[each - 1] for each in best[np.diff(best, prepend=0) != 0] if each > 1)
        assert heard == row["text"].lower().replace(" ", "").replace(".", "")


def test_a_text_of_other_speech_is_not_cut(tmp_path, monkeypatch):
    with pytest.raises(InvalidDataError, match="longer than 30 seconds"):
        read(tmp_path, monkeypatch, "zez az " * 20)
