"""`make data`, against a local server that stands in for the publishers."""

import csv
import gzip
import hashlib
import io
import json
import tarfile
import threading
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest
from PIL import Image

from harness import data, recognizers
from hydra_node.datasets import audio
from hydra_node.errors import HydraError
from scripts import fetch_data
from scripts.fetch_data import DATASETS, Dataset, fetch_missing
from tests.support.data import require_data
from tests.support.recordings import tone

BY_NAME = {dataset.name: dataset for dataset in DATASETS}
Publish = Callable[[Dataset, list[bytes]], Dataset]


@pytest.fixture
def publish(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Publish]:
    """Serve the files of a dataset, and return it with their local addresses."""
    folder = tmp_path_factory.mktemp("published")
    server = HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(folder)))

    def publish(dataset: Dataset, files: list[bytes]) -> Dataset:
        names = [Path(url).name for url in dataset.urls]
        for name, content in zip(names, files, strict=False):
            (folder / name).write_bytes(content)
        return replace(dataset, urls=[f"http://127.0.0.1:{server.server_port}/{name}" for name in names])

    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield publish
        server.shutdown()


def content_of(path: Path) -> object:
    if path.is_dir():
        return {file.name: file.read_bytes() for file in path.iterdir()}
    return gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()


def as_published(dataset: Dataset, copy: Path) -> list[bytes]:
    """Undo the conversion of this machine's copy, and add rows that the conversion must drop."""
    if copy.is_dir():
        return [(copy / Path(url).name).read_bytes() for url in dataset.urls]
    content = gzip.decompress(copy.read_bytes()) if dataset.compress else copy.read_bytes()
    if not dataset.convert:
        return [content]
    if dataset.name == data.HARMLESS_PAIRS:
        return [gzip.compress(content * 2, compresslevel=1)]
    _, *rows = csv.reader(io.StringIO(content.decode(), newline=""))
    if dataset.name == data.CENSUS:
        return ["\n".join(", ".join(cell or "?" for cell in row) for row in rows * 2).encode()]
    if dataset.name == data.INTENTS:
        labels = sorted({label for _, label in rows})
        texts = {"val": rows[3000:3600], "train": [["hi", "greeting"], *rows[:3000]], "test": rows[3600:]}
        domains = {"kitchen_and_dining": labels[:15], "auto_and_commute": labels[15:], "small_talk": ["greeting"]}
        return [json.dumps(texts).encode(), json.dumps(domains).encode()]
    table = io.StringIO()
    csv.writer(table).writerows([["text", "category"], *rows])
    return [table.getvalue().encode()]


def test_every_dataset_has_a_source() -> None:
    names = {value for name, value in vars(data).items() if name.isupper() and isinstance(value, str)}
    assert names - {data.VARIABLE} == BY_NAME.keys()


@pytest.mark.parametrize("name", [dataset.name for dataset in DATASETS if dataset.sha256])
def test_the_result_is_what_the_benchmarks_read(name: str, publish: Publish, tmp_path: Path) -> None:
    dataset, copy = BY_NAME[name], require_data(name)
    assert fetch_missing([publish(dataset, as_published(dataset, copy))], tmp_path) == []
    is_equal = content_of(tmp_path / name) == content_of(copy)  # a failure must not print the tweets
    assert is_equal


def test_photos_become_squares_in_a_folder_for_each_class(
    publish: Publish, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch_data, "PHOTO_COUNT", 2)
    repository = io.BytesIO()
    with zipfile.ZipFile(repository, "w") as archive:
        for folder in ("train/Fruit/Pear/Anjou", "test/Packages/Milk/Arla", "test/Fruit/Kiwi", "val/Fruit/Pear/Anjou"):
            archive.mkdir(f"root/dataset/{folder}")
            with archive.open(f"root/dataset/{folder}/1.jpg", "w") as file:
                Image.new("RGB", (348, 464)).save(file, "JPEG")
    assert fetch_missing([publish(BY_NAME[data.PHOTOS], [repository.getvalue()])], tmp_path) == []
    with tarfile.open(tmp_path / data.PHOTOS, "r:gz") as photos:
        sizes = {member.name: Image.open(photos.extractfile(member)).size for member in photos}
    assert sizes == {"grocery/Milk/test_1.jpg": (128, 128), "grocery/Pear/train_1.jpg": (128, 128)}


@pytest.mark.parametrize(
    ("name", "files", "complaint"),
    [
        (data.PLAYS, [b"edited"], "has the digest"),
        (data.PLAYS, [b"x" * 21], "too large"),
        (data.ANOMALIES, [b"only the first"], "404"),
        (data.INTENTS, [b"<html>", b"<html>"], "unexpected format"),
        (data.PHOTOS, [b"<html>"], "unexpected format"),
    ],
)
def test_a_bad_download_leaves_nothing_and_stops_no_other(
    name: str, files: list[bytes], complaint: str, publish: Publish, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    bad = publish(replace(BY_NAME[name], max_bytes=20), files)
    good = publish(Dataset("good", ["good"], hashlib.sha256(b"good").hexdigest()), [b"good"])
    assert fetch_missing([bad, good], tmp_path) == [name]
    assert complaint in capsys.readouterr().err
    assert content_of(tmp_path) == {"good": b"good"}
    assert fetch_missing([publish(good, [b"is not fetched again"])], tmp_path) == []


def test_judged_answers_get_one_prompt_and_named_votes() -> None:
    votes = {"annotator1": 1, "annotator2": 2, "annotator3": 0}
    rows = [
        {"instruction": "Add.", "input": each, "response1": "2", "response2": True} for each in ("1+1", float("nan"))
    ]
    first, second = fetch_data.judged_answers(json.dumps([each | votes for each in rows]).encode()).splitlines()
    assert json.loads(first) == {
        "prompt": "Add.\n\n1+1",
        "answer_a": "2",
        "answer_b": "True",
        "votes": ["a", "b", "tie"],
    }
    assert json.loads(second)["prompt"] == "Add."


def test_spoken_digits_are_listed_with_their_words_and_speakers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_data, "TAKES", 1)
    repository = io.BytesIO()
    with zipfile.ZipFile(repository, "w") as archive:
        for speaker in fetch_data.SPEAKERS:
            for digit in range(10):
                archive.writestr(f"root/recordings/{digit}_{speaker}_0.wav", f"{speaker} says {digit}")
    with tarfile.open(fileobj=io.BytesIO(fetch_data.spoken_digits(repository.getvalue()))) as clips:
        assert b"\n0013.wav,three,s2\n" in clips.extractfile("metadata.csv").read()
        assert clips.extractfile("0013.wav").read() == b"jackson says 3"


def test_read_sentences_are_split_without_damaged_files_or_repeats(
    publish: Publish, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch_data, "TEST_SENTENCES", 1)
    sound = audio.encode(tone(440, 1))
    repository = io.BytesIO()
    with zipfile.ZipFile(repository, "w") as archive:
        lines = ["a:one ## .", "", "b:two: too", "c:one", "damaged:three", "missing:four"]
        archive.writestr("root/data/raw_text_file.txt", "\n".join(lines))
        for path in ("train/a.wav", "extra/b.wav", "test/c.wav"):
            archive.writestr(f"root/data/records/{path}", sound)
        archive.writestr("root/data/records/train/damaged.wav", b"RIFF")
    assert fetch_missing([publish(BY_NAME[data.READ_SENTENCES], [repository.getvalue()])], tmp_path) == []
    folder = recognizers.unpack(tmp_path / data.READ_SENTENCES, tmp_path / "unpacked")
    train, test = (recognizers.list_recordings(folder / split) for split in ("train", "test"))
    assert sorted([train.texts, test.texts]) == [["one"], ["two: too"]]
    assert [path.read_bytes() for path in train.paths + test.paths] == [sound, sound]


def test_field_recordings_keep_a_speaker_and_the_test_sentences_out_of_training(
    publish: Publish, tmp_path: Path
) -> None:
    texts = {"train/abiayi_1": "wá", "train/abiayi_2": "ngá", "train/martial_1": "mɛ", "train/kouarata_1": "oso"}
    texts |= {"dev/kouarata_2": "ngá", "dev/abiayi_3": "ibá", "all/abiayi_1": "wá"}
    sound, repository = tone(440, 1), io.BytesIO()
    with zipfile.ZipFile(repository, "w") as archive:
        for name, text in texts.items():
            archive.writestr(f"root/full_corpus_newsplit/{name}.wav", audio.encode(sound)[:-16_000])
            archive.writestr(f"root/full_corpus_newsplit/{name}.mb.cleaned", f"{text}\n")
    assert fetch_missing([publish(BY_NAME[data.FIELD_RECORDINGS], [repository.getvalue()])], tmp_path) == []
    folder = recognizers.unpack(tmp_path / data.FIELD_RECORDINGS, tmp_path / "unpacked")
    train, test = (recognizers.list_recordings(folder / split) for split in ("train", "test"))
    assert dict(zip(train.texts, train.speakers, strict=True)) == {"wá": "s1", "mɛ": "s3"}
    assert (test.texts, test.speakers) == (["ngá", "ibá"], ["s2", "s1"])
    assert [path.read_bytes() for path in train.paths] == [audio.encode(sound[:-8000])] * 2


@pytest.mark.parametrize("sentences", [0, 200])
def test_an_archive_with_no_speech_or_far_too_much_is_refused(sentences: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_data, "MAX_SPEECH_BYTES", 10**6)
    repository = io.BytesIO()
    with zipfile.ZipFile(repository, "w") as archive:
        archive.writestr("root/data/raw_text_file.txt", "\n".join(f"a:{number}" for number in range(sentences)))
        archive.writestr("root/data/records/a.wav", audio.encode(tone(440, 1)))
    with pytest.raises(HydraError, match=f"has {sentences} recordings"):
        fetch_data.read_sentences(repository.getvalue())
