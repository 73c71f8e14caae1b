"""Speech is read in the layouts that people have, and only its samples are published."""

import hashlib
import json
import shutil
import sys

import pytest

from hydra_node.datasets import audio, combining, exporting, features, sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from tests.support.ipfs.datasets import Memory, create, picture, write_files
from tests.support.recordings import recording, tone

LOW, HIGH = tone(200, 0.1), tone(900, 0.2)
FOLDER: dict[str, str | bytes] = {
    "metadata.csv": "file_name,text,speaker\na.wav,007,ann\nmore/b.FLAC,ત્રણ,bo\n",
    "a.wav": audio.encode(LOW),
    "more/b.FLAC": recording(HIGH, "flac", "flac"),
}
SENTENCES = ['"Wait."', "It rains.", '"No, she said.', "It is late.", "Mumbled."]


def common_voice(folder, **tables):
    header = "client_id path sentence_id sentence up_votes down_votes age gender accents variant locale segment"
    files: dict[str, str | bytes] = {"cv/cy/clip_durations.tsv": "clip\tduration[ms]\n0.mp3\t100\n"}
    lines = []
    for n, sentence in enumerate(SENTENCES):
        speaker = hashlib.sha512(bytes([n])).hexdigest()
        lines.append(f"{speaker}\t{n}.mp3\t{speaker[:64]}\t{sentence}\t{2 + n}\t{n % 2}\tteens\t\tNorth\t\tcy\t\n")
        files[f"cv/cy/clips/{n}.mp3"] = recording(LOW, "mp3", "libmp3lame")
    for name, rows in ({"validated": range(4), "invalidated": [4], "other": []} | tables).items():
        files[f"cv/cy/{name}.tsv"] = header.replace(" ", "\t") + "\n" + "".join(lines[n] for n in rows)
    return write_files(folder, files)


def assert_is_the_folder(rows):
    assert [(row["text"], row["speaker"]) for row in rows] == [("007", "ann"), ("ત્રણ", "bo")]
    assert [row["audio"].tolist() for row in rows] == [LOW.tolist(), HIGH.tolist()]


def test_a_missing_decoder_is_not_mistaken_for_bad_files(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(HydraError, match=r'pip install "\.\[audio\]"') as caught:
        create(write_files(tmp_path, FOLDER))
    assert not isinstance(caught.value, InvalidDataError)


def test_an_audio_folder_survives_an_archive_a_dataset_and_its_export(tmp_path):
    archive = shutil.make_archive(tmp_path / "all", "gztar", write_files(tmp_path / "in", FOLDER))
    data, report = create(archive)
    exporting.export_parquet(data, tmp_path / "out.parquet")

    assert [(each.kind, each.role) for each in data.used_columns()] == [("audio", "input"), ("text", "completion")]
    assert "a voice identifies its speaker" in report
    assert "left out" not in report
    assert_is_the_folder(data)
    assert_is_the_folder(create(tmp_path / "out.parquet")[0])
    with pytest.raises(InvalidDataError, match="Whisper"):
        features.feature_shape(data.columns)


@pytest.mark.parametrize(
    ("path", "split", "expected"),
    [("", "", [0, 1]), ("", "dev", [2]), ("", "test", [3]), ("", "all", [0, 1, 2, 3]), ("cv/cy/dev.tsv", "", [2])],
)
def test_common_voice_gives_each_accepted_clip_once_with_its_groups(tmp_path, path, split, expected):
    data, _ = create(common_voice(tmp_path, train=[0, 1], dev=[2], test=[3]) / path, split=split)

    assert [row["sentence"] for row in data] == [SENTENCES[n] for n in expected]
    assert {(len(row["client_id"]), row["age"], row["accents"]) for row in data} == {(128, "teens", "North")}


def test_common_voice_without_a_training_split_gives_the_validated_clips(tmp_path):
    assert len(create(common_voice(tmp_path, train=[], test=[3]))[0]) == 4


def test_sources_with_other_names_combine_and_share_a_clip_once(tmp_path):
    first, _ = create(write_files(tmp_path / "first", FOLDER))
    waveforms = [{"array": audio.to_waveform(clip).tolist(), "sampling_rate": 16_000} for clip in (LOW, -LOW)]
    rows = [{"path": "/gone/a.mp3", "sound": each, "transcription": "007"} for each in waveforms]
    second, _ = create(write_files(tmp_path, {"rows.json": json.dumps(rows)}))
    ipfs = Memory()

    combined = sharded.open_dataset(ipfs, combining.combine(ipfs, {"a": first, "b": second}, print))
    assert [row["audio"].tolist() for row in combined] == [LOW.tolist(), HIGH.tolist(), (-LOW).tolist()]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"a.wav": "notes", "more/b.FLAC": ""}, r"line 2: a\.wav: not a supported audio file.*convert it"),
        ({"metadata.csv": "file_name,text\n../outside.wav,hi\n"}, "none was found"),
        ({"metadata.csv": "take,text\nfirst,hi\n"}, r"no table that names them.*give metadata\.csv a row"),
        ({"metadata.csv": "file_name,label\na.wav,dog\n"}, "the transcript.*--completion"),
        ({"metadata.csv": "file_name,noisy,text\na.wav,a.wav,hi\n"}, "--drop"),
    ],
)
def test_unusable_speech_is_refused(tmp_path, changes, reason):
    (tmp_path / "outside.wav").write_bytes(audio.encode(LOW))
    with pytest.raises(InvalidDataError, match=reason):
        create(write_files(tmp_path / "in", FOLDER | changes))


def test_videos_beside_photos_are_not_taken_for_speech(tmp_path):
    files = {"cat/1.png": picture(), "cat/1.mp4": "video", "dog/2.png": picture("blue"), "dog/2.mp4": "video"}
    assert [each.kind for each in create(write_files(tmp_path, files))[0].columns] == ["image", "category"]
