"""Cells of any column name files or parts of recordings. Unusable ones are left out, and never change the task."""

import csv
import io
import json
import tracemalloc
from unittest.mock import Mock

import av
import numpy as np
import pytest

from hydra_node.datasets import audio, importing
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.ipfs.datasets import Memory, create, named_values, picture, write_files
from tests.support.recordings import recording, tone

CLIP = audio.encode(tone(seconds=0.1))
SILENCE = audio.encode(np.tile(np.int16([500, 503]), 800))
PITCHES = (300, 700, 1500)
TALK = np.concatenate([tone(hertz, 1) for hertz in PITCHES])


def table(rows) -> str:
    csv.writer(file := io.StringIO()).writerows([rows[0], *(row.values() for row in rows)])
    return file.getvalue()


def speech(count=20, **columns):
    """Return the files of an audio folder, with a further column for each function of a row's number."""
    rows = [{"file_name": f"{n}.wav", "text": f"say {n}"} for n in range(count)]
    rows = [row | {name: cell(n) for name, cell in columns.items()} for n, row in enumerate(rows)]
    return {"metadata.csv": table(rows)} | {f"{n}.wav": CLIP for n in range(count)}


def pitches(data):
    return [int(np.abs(np.fft.rfft(row["audio"], audio.SAMPLE_RATE)).argmax()) for row in data]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"5.wav": b""}, "5.wav: not a supported audio file"),
        ({"5.wav": SILENCE}, "5.wav: the recording is silent"),
        ({"5.wav": audio.encode(tone(seconds=31))}, "5.wav: the audio is longer than 30 seconds"),
        (speech(file_name=lambda n: "gone.wav" if n == 5 else f"{n}.wav"), "there is no audio file 'gone.wav'"),
        (speech(file_name=lambda n: "" if n == 5 else f"{n}.wav"), "there is no audio file ''"),
    ],
    ids=["empty", "silent", "long", "missing", "blank"],
)
def test_an_unusable_recording_is_left_out_and_named(tmp_path, changes, reason):
    data, report = create(write_files(tmp_path, speech() | changes))
    assert [row["text"] for row in data] == [f"say {n}" for n in range(20) if n != 5]
    assert f"line 7: {reason}" in report


def test_many_unusable_files_stop_a_job_unless_it_skips_them(tmp_path):
    folder = write_files(tmp_path, speech() | {f"{n}.wav": b"" for n in range(3)})
    with pytest.raises(InvalidDataError, match=r"3 of 20 row.*0\.wav.*2\.wav.*--skip-unusable"):
        create(folder)
    assert len(create(folder, skip_unusable=True)[0]) == 17


def test_a_damaged_photo_is_left_out_unless_its_class_would_vanish(tmp_path):
    photos = {f"{kind}/{n}.png": picture() for kind in ("cat", "dog") for n in range(10)}
    data, report = create(write_files(tmp_path, photos | {"dog/bad.png": picture()[:45]}))
    assert len(data) == 20 and "dog/bad.png" in report
    with pytest.raises(InvalidDataError, match="no row is left of the class owl"):
        create(write_files(tmp_path, {"owl/1.png": b""}))


@pytest.mark.parametrize("suffix", [".wma", ".dss", ".wav"])
def test_speech_whose_files_cannot_be_read_does_not_become_plain_text(tmp_path, suffix):
    rows = [{"take": f"{n}{suffix}", "text": "hello"} for n in range(3)]
    files = {f"{n}{suffix}": "sound" for n in range(3) if suffix != ".wav"}
    write_files(tmp_path, files | {"list.csv": table(rows)})
    with pytest.raises(InvalidDataError, match="column 'take'"):
        create(tmp_path)
    assert list(named_values(create(tmp_path, drop=("take",))[0])) == ["text"]


def test_a_stored_dataset_keeps_its_silent_rows(tmp_path):
    ipfs = Memory()
    source = str(write_files(tmp_path, speech() | {"5.wav": SILENCE}))
    cid = importing.create(ipfs, source, ReadOptions(keep_silent=True), license_name="MIT", report=print)
    with importing.scan(ipfs, str(cid), ReadOptions(), print) as stored:
        assert len(list(stored.rows(stored.infer_columns(keep_unused=False)))) == 20


@pytest.mark.parametrize(
    ("cell", "source"),
    [
        ("{}.png", ""),
        ("{}.png", "form.csv"),
        ("C:\\Users\\ann\\{}.png", ""),
        ("/data/upload/7/{}.png", ""),
        ("https://example.org/files/{}.png", ""),
        ("{}", ""),
    ],
)
def test_any_column_may_name_photos(tmp_path, cell, source):
    rows = [{"leaf": cell.format(color), "label": color} for color in ("red", "blue")]
    rows = [row | {"label": row["label"].upper()} for row in rows]
    write_files(tmp_path, {"form.csv": table(rows), "media/red.png": picture(), "media/blue.png": picture("blue")})
    assert named_values(create(tmp_path / source)[0]) == {
        "leaf": [picture(), picture("blue")],
        "label": ["RED", "BLUE"],
    }


def test_a_table_beside_class_folders_needs_a_decision(tmp_path):
    rows = [{"photo": f"{n}.png", "disease": disease} for n, disease in enumerate(["rust", "none"])]
    write_files(tmp_path, {"form.csv": table(rows), "monday/0.png": picture(), "tuesday/1.png": picture()})
    with pytest.raises(InvalidDataError, match=r"the folders or form\.csv.*--label"):
        create(tmp_path)
    assert named_values(create(tmp_path, label="disease")[0])["disease"] == ["rust", "none"]


def test_photos_do_not_silently_replace_a_text(tmp_path):
    rows = [{"text": f"the pump number {n} is broken", "scan": f"{n}.png", "label": n} for n in range(2)]
    write_files(tmp_path, {"a.csv": table(rows), "0.png": picture(), "1.png": picture()})
    with pytest.raises(InvalidDataError, match="--image scan or --text text"):
        create(tmp_path / "a.csv")
    assert list(named_values(create(tmp_path / "a.csv", text="text")[0])) == ["text", "label"]


def test_a_text_that_mentions_a_file_stays_a_text(tmp_path):
    texts = ["see logo.png", "hello", "goodbye"]
    write_files(tmp_path, {"train.csv": table([{"text": each} for each in texts]), "hello.png": picture()})
    assert named_values(create(tmp_path)[0]) == {"text": texts}


def test_a_missing_file_is_not_replaced_by_its_namesake(tmp_path):
    files = {"ann/1.wav": CLIP, "ann/2.wav": CLIP}
    write_files(tmp_path, files | {"metadata.csv": "file_name,text\nbo/1.wav,no\nann/2.wav,yes\n"})
    assert named_values(create(tmp_path)[0])["text"] == ["yes"]
    write_files(tmp_path, {"metadata.csv": "file_name,text\n/x/bo/1.wav,no\n/x/ann/1.wav,yes\n"})
    with pytest.raises(InvalidDataError, match="cannot tell whether"):
        create(tmp_path)


@pytest.mark.parametrize(("split", "count"), [("", 19), ("validation", 3), ("test", 6), ("all", 28)])
def test_an_audio_folder_with_splits_takes_each_clip_from_its_own(tmp_path, split, count):
    for name, size in {"train": 20, "validation": 3, "test": 6}.items():
        files = speech(size, speaker=lambda n: f"s{n % 2}", check=lambda _: "accepted", doubt=lambda n: n / 100)
        write_files(tmp_path / name, files)
    (tmp_path / "train/5.wav").unlink()
    (tmp_path / "README.md").write_text("A card")
    data, _ = create(tmp_path, split=split)
    assert (len(data), [each.name for each in data.used_columns()]) == (count, ["audio", "text"])


def test_nested_records_of_speech_need_no_option(tmp_path):
    tasks = [{"task": {"sound": f"/upload/{n}.wav"}, "work": [{"value": {"text": [f"say {n}"]}}]} for n in range(2)]
    write_files(tmp_path, {"export.json": json.dumps(tasks), "a/0.wav": CLIP, "a/1.wav": CLIP})
    assert named_values(create(tmp_path)[0])["work.value.text"] == ["say 0", "say 1"]


@pytest.mark.parametrize(
    "times",
    [
        lambda n: {"offset": n, "duration": 1} if n else {"duration": 1},
        lambda n: {"Start time": f"00:00:0{n},000", "End time": f"0:0{n + 1}"},
        lambda n: {"start_ms": 1000 * n, "end_ms": 1000 * n + 1000},
        lambda n: {"onset": n, "offset": n + 1},
    ],
)
def test_a_row_may_be_a_part_of_a_recording(tmp_path, times):
    rows = [{"path": "talk.wav", "text": f"say {n}", **times(n)} for n in range(3)]
    data, _ = create(write_files(tmp_path, {"rows.json": json.dumps(rows), "talk.wav": audio.encode(TALK)}))
    assert np.array_equal(np.concatenate([row["audio"] for row in data]), TALK)


def test_parts_in_columns_of_other_names_need_an_option(tmp_path):
    rows = [{"path": "talk.wav", "text": f"say {n}", "de": n, "à": n + 1} for n in range(3)]
    write_files(tmp_path, {"rows.csv": table(rows), "talk.wav": audio.encode(TALK)})
    with pytest.raises(InvalidDataError, match=r"--parts START,END.*--parts none"):
        create(tmp_path)
    assert pitches(create(tmp_path, parts="de,à")[0]) == list(PITCHES)
    assert {len(row["audio"]) for row in create(tmp_path, parts="none")[0]} == {len(TALK)}


@pytest.mark.parametrize(
    ("start", "end"),
    [(lambda n: 60 + n, lambda n: 60.1 + n), (lambda _: "2025-04-01 09:10", lambda _: "2025-04-01 09:12")],
)
def test_times_that_say_where_a_clip_came_from_cut_nothing(tmp_path, start, end):
    data, _ = create(write_files(tmp_path, speech(3, start=start, end=end)))
    assert [audio.encode(row["audio"]) for row in data] == [CLIP] * 3


def test_times_beyond_the_recordings_are_refused_with_a_remedy(tmp_path):
    write_files(tmp_path, speech(3, start=lambda _: 5, end=lambda _: 9))
    with pytest.raises(InvalidDataError, match=r"no part from 5 s to 9 s.*--parts none"):
        create(tmp_path)
    assert len(create(tmp_path, parts="none")[0]) == 3


def test_only_what_describes_a_speaker_becomes_a_group(tmp_path):
    columns = {
        "client_id": lambda n: f"s{n % 4}",
        "age": lambda n: ["teens", "forties"][n % 3 % 2],
        "mahali": lambda n: ["pwani", "bara"][n % 2],
        "sentence_id": lambda n: f"id{n % 5}",
        "up_votes": lambda n: n % 3,
        "down_votes": lambda _: 0,
    }
    for given, groups in [(columns, ["client_id", "age", "mahali"]), (dict([*columns.items()][1:]), ["age", "mahali"])]:
        with open_table(write_files(tmp_path, speech(**given)), ReadOptions(), print) as reference:
            assert [each.name for each in infer_columns(reference) if each.role == "unused"] == groups


def test_each_recording_is_decoded_once_and_none_is_kept_in_memory(tmp_path, monkeypatch):
    clip = recording(tone(seconds=2))
    write_files(tmp_path, speech(60) | {f"{n}.wav": clip for n in range(60)})
    audio.decode(clip)
    decode = Mock(wraps=av.open)
    monkeypatch.setattr(av, "open", decode)
    tracemalloc.start()
    try:
        with open_table(tmp_path, ReadOptions(), print) as source:
            count = sum(1 for _ in source.rows(source.infer_columns(keep_unused=False)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == decode.call_count == 60
    assert peak < 60 * len(clip) / 2
