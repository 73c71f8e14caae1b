"""Long recordings become drafts that other programs open, with a stand-in for the model that names what it hears."""

import csv
import shutil
import tracemalloc
import zipfile

import av
import numpy as np
import pympi
import pysubs2
import pytest
from praatio import textgrid

from hydra_node import Client, Config, HydraError
from hydra_node.dashboard import actions
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.annotations import elan
from hydra_node.datasets.readers import ReadOptions
from hydra_node.models.speech.alignment import Word
from hydra_node.models.speech.recognizers import Drafter
from hydra_node.transcription import archive, pieces
from tests.support.annotations import eaf
from tests.support.ipfs.datasets import Memory
from tests.support.recordings import recording, speak

RATE = 16_000
LENGTHS = {"usual_seconds": 2.0, "longest_seconds": 3.0}
TEXT = '=ẹ "<b>"'


def conversation(starts, seconds, gains=None):
    """Return noise with 1.6 s of speech at each of some times."""
    sound = np.random.default_rng(0).normal(0, 9, seconds * RATE)
    for number, start in enumerate(starts):
        voice = speak(number % 4)[3200:-3200] * (gains[number] if gains else 1)
        sound[round(start * RATE) :][: len(voice)] += voice
    return sound.astype(np.int16)


@pytest.fixture
def heard(monkeypatch):
    """Replace the model, and collect the pieces that it gets."""
    sounds = []

    def draft(sound):
        sounds.append(sound)
        end = len(sound) / RATE
        return TEXT, [Word(0, end / 2, TEXT.split(maxsplit=1)[0], 0.5), Word(end / 2, end, TEXT.split()[1], 0.5)]

    monkeypatch.setattr(archive, "load_drafter", lambda _: Drafter(LENGTHS, draft))
    return sounds


@pytest.fixture
def events():
    return []


@pytest.fixture
def transcribe(tmp_path, heard, events):
    (tmp_path / "model").mkdir()
    (tmp_path / "in").mkdir()
    (tmp_path / "in/story.wav").write_bytes(recording(conversation([1, 6, 11], 15)))
    client = Client(Config(home=tmp_path / "home"), on_event=events.append)
    return lambda *files, out="out", **options: client.transcribe(
        *(tmp_path / each for each in files), model=tmp_path / "model", out=tmp_path / out, **options
    )


def read_back(file):
    match file.suffix:
        case ".eaf":
            found = pympi.Eaf(str(file)).get_annotation_data_for_tier("draft")
            return [(start / 1000, end / 1000, text) for start, end, text in found]
        case ".TextGrid":
            return [tuple(each) for each in textgrid.openTextgrid(str(file), False).getTier("draft").entries]
        case ".csv":
            rows = csv.DictReader(file.read_text(encoding="utf-8-sig").splitlines())
            return [(float(row["start"]), float(row["end"]), row["text"]) for row in rows]
    cues = pysubs2.load(file, keep_html_tags=True) if file.suffix == ".srt" else pysubs2.load(file)
    return [(each.start / 1000, each.end / 1000, each.text) for each in cues]


@pytest.mark.parametrize(
    ("form", "text"),
    [("eaf", TEXT), ("textgrid", TEXT), ("srt", TEXT), ("vtt", '=ẹ "&lt;b&gt;"'), ("csv", f"'{TEXT}")],
)
def test_each_format_opens_in_its_own_library(transcribe, tmp_path, form, text):
    [file] = transcribe("in/story.wav", format=form)
    found = read_back(file)
    written = text.replace("<b>", "\u2039b\u203a") if file.suffix == ".srt" else text  # which a player shows in bold
    assert file.stem == "story" and [each[2] for each in found] == [written] * 3
    np.testing.assert_allclose([each[:2] for each in found], [(1, 2.6), (6, 7.6), (11, 12.6)], atol=0.1)


def test_a_video_gets_the_times_of_its_sound(transcribe, tmp_path):
    with av.open(tmp_path / "in/film.mp4", "w") as output:
        screen = output.add_stream("mpeg4", rate=1, width=32, height=32)
        track = output.add_stream("aac", rate=RATE, layout="mono")
        output.mux([*screen.encode(av.VideoFrame.from_ndarray(np.zeros((32, 32, 3), np.uint8))), *screen.encode(None)])
        frame = av.AudioFrame.from_ndarray(conversation([1, 6, 11], 15)[None], format="s16", layout="mono")
        frame.sample_rate, frame.pts = RATE, 0
        output.mux([*track.encode(frame), *track.encode(None)])
    film, sound = (read_back(file) for file in transcribe("in", format="srt"))
    np.testing.assert_allclose([each[:2] for each in film], [each[:2] for each in sound], atol=0.1)


def test_an_elan_file_has_the_words_and_finds_its_recording(transcribe):
    [file] = transcribe("in")
    document = pympi.Eaf(str(file))
    assert document.media_descriptors[0]["RELATIVE_MEDIA_URL"] == "../in/story.wav"
    assert [each[2] for each in document.get_annotation_data_for_tier("draft confidence")] == ["0.50"] * 3
    words = document.get_annotation_data_for_tier("draft words")
    assert [(a[0], b[1]) for a, b in zip(words[::2], words[1::2], strict=True)] == [
        each[:2] for each in document.get_annotation_data_for_tier("draft")
    ]


def test_speech_is_neither_dropped_for_being_quiet_nor_cut_where_a_block_ends():
    starts = [*np.arange(1, 175, 4.51)]
    sound = conversation(starts, 180, gains=[0.03 if number % 3 else 3 for number in range(len(starts))]) / 32_768
    found = list(pieces.cut(pieces.SoundWindow(iter(np.array_split(sound.astype("f4"), 77))), LENGTHS))
    np.testing.assert_allclose([each[2:] for each in found], [(each, each + 1.6) for each in starts], atol=0.15)
    for piece in found:
        assert np.array_equal(piece.sound, sound[round(piece.offset * RATE) :][: len(piece.sound)].astype("f4"))


def test_a_segment_late_in_a_long_recording_is_reached_without_holding_what_precedes_it():
    window = pieces.SoundWindow(np.full(10 * RATE, each, np.float32) for each in range(360))
    tracemalloc.start()
    found = window.read(3505 * RATE, 3515 * RATE)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (found[0], found[-1], len(found)) == (350, 351, 10 * RATE) and peak < 4 * 60 * RATE


def test_an_interrupted_run_resumes_and_nothing_is_overwritten(transcribe, heard, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(archive, "atomic_write", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            transcribe("in", format="txt")
    [journal] = (tmp_path / "out").iterdir()
    journal.write_bytes(journal.read_bytes()[:-9])

    [file] = transcribe("in", format="txt")
    assert len(heard) == 3 + 1 and file.read_text(encoding="utf-8") == f"{TEXT}\n" * 3 and not journal.exists()
    file.write_text("corrected")
    assert transcribe("in", format="txt") == [file] and file.read_text() == "corrected" and len(heard) == 4


def test_namesakes_stay_apart_and_a_bad_file_stops_no_other(transcribe, tmp_path, events):
    whole = (tmp_path / "in/story.wav").read_bytes()
    (tmp_path / "in/day 2").mkdir()
    (tmp_path / "in/day 2/story.wav").write_bytes(whole[: len(whole) * 2 // 3])
    (tmp_path / "in/story.m4a").write_bytes(recording(conversation([1], 4), "mp4", "aac"))
    (tmp_path / "in/bad.mp3").write_bytes(b"no sound")
    (tmp_path / "in/._story.wav").write_bytes(b"a Mac's attributes")
    with pytest.raises(HydraError, match=r"1 of 4 recordings cannot be read; bad\.mp3"):
        transcribe("in")
    counts = {
        each.relative_to(tmp_path / "out").as_posix(): len(read_back(each)) for each in tmp_path.glob("out/**/*.eaf")
    }
    assert counts == {"day 2/story.eaf": 2, "story.m4a.eaf": 1, "story.wav.eaf": 3}
    assert any("transcribed only to 0:00:10" in str(each) and "cut off" in str(each) for each in events)


def linguists_file(file):
    """Write numbered segments with a transcript that lacks two texts, and a translation that lacks all."""
    document = pympi.Eaf()
    document.add_linked_file("C:/field/story.wav", "./story.wav", "audio/x-wav", time_origin=500)
    document.add_linguistic_type("below", "Symbolic_Association", timealignable=False)
    document.add_tier("ref@Ann")
    for tier in ("tx@Ann", "ft@Ann"):
        document.add_tier(tier, "below", "ref@Ann")
    for number, start in enumerate((300, 5300, 10_300)):
        document.add_annotation("ref@Ann", start, start + 2000, f"story.{number:03}")
    document.add_ref_annotation("tx@Ann", "ref@Ann", 1000, "my own words")
    document.add_ref_annotation("tx@Ann", "ref@Ann", 6000, "")
    document.add_ref_annotation("ft@Ann", "ref@Ann", 6000, "")
    document.to_file(str(file))


def texts_read(folder):
    ipfs = Memory()
    made = importing.create(ipfs, str(folder), ReadOptions(), license_name="none", report=print)
    return [row["text"] for row in sharded.open_dataset(ipfs, made)]


def test_empty_segments_are_filled_in_a_copy_and_count_as_data_only_once_corrected(transcribe, tmp_path, heard):
    original = tmp_path / "in/story.eaf"
    linguists_file(original)
    before = original.read_bytes()
    with pytest.raises(HydraError, match="would replace"):
        transcribe("in", out="in")

    [file] = transcribe("in")

    document = pympi.Eaf(str(file))
    assert original.read_bytes() == before and len(heard) == 2 and all(each.std() > 0.01 for each in heard)
    assert [each[2] for each in sorted(document.get_annotation_data_for_tier("tx@Ann"))] == ["my own words", TEXT, TEXT]
    assert not any(each[2] for each in document.get_annotation_data_for_tier("ft@Ann"))
    assert document.media_descriptors[0]["RELATIVE_MEDIA_URL"] == "../in/story.wav"
    original.write_bytes(file.read_bytes())
    assert texts_read(tmp_path / "in") == ["my own words"]
    original.write_bytes(file.read_bytes().replace("=ẹ".encode(), b"e", 1))
    assert len(texts_read(tmp_path / "in")) == 2
    assert [each[2] for each in document.get_annotation_data_for_tier("draft tx@Ann")] == [TEXT, TEXT]
    document.remove_tier("draft tx@Ann")
    document.to_file(str(original))
    assert len(texts_read(tmp_path / "in")) == 3


def test_a_file_of_an_older_elan_finds_its_recording_and_keeps_its_order(transcribe, tmp_path):
    document = eaf({"name": "tx", "texts": [(1, 3, "")]}, media=["old.wav"])
    relative = document.replace("TIME_ORIGIN", 'RELATIVE_MEDIA_URL="file:/../in/story.wav" TIME_ORIGIN')
    rest = '<LINGUISTIC_TYPE LINGUISTIC_TYPE_ID="default-lt"/><LOCALE LANGUAGE_CODE="en"/><CONTROLLED_VOCABULARY/>'
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/a.eaf").write_text(relative.replace("</ANNOTATION_DOC", f"{rest}</ANNOTATION_DOC"))
    [file] = transcribe("texts")
    root = elan.parse_xml(file.read_text(encoding="utf-8"))
    assert root.find("HEADER/MEDIA_DESCRIPTOR").get("RELATIVE_MEDIA_URL") == "../in/story.wav"
    assert [each.tag for each in root][2:] == [
        *["TIER"] * 2, *["LINGUISTIC_TYPE"] * 2, "LOCALE", "CONSTRAINT", "CONTROLLED_VOCABULARY"
    ]  # fmt: skip


@pytest.mark.parametrize("form", ["eaf", "textgrid", "srt", "vtt", "csv", "txt"])
def test_a_draft_beside_its_recording_is_not_taken_for_a_transcript(transcribe, tmp_path, form):
    transcribe("in", out="in", format=form)
    with pytest.raises(HydraError):
        texts_read(tmp_path / "in")


@pytest.mark.parametrize(
    ("files", "options", "message"),
    [
        (["absent.wav"], {}, "no file or folder"),
        (["model"], {}, "no recording"),
        (["in"], {"format": "doc"}, "textgrid"),
    ],
)
def test_a_mistake_is_named_before_the_model_loads(transcribe, files, options, message):
    with pytest.raises(HydraError, match=message):
        transcribe(*files, **options)


def test_the_page_packs_the_drafts_of_what_it_can_read_and_names_no_folder(transcribe, tmp_path, events):
    export = tmp_path / "tasks/model-1" / actions.OUTPUT / "hydra-job-1"
    export.mkdir(parents=True)
    (export / "predict.py").touch()
    task = tmp_path / "tasks/drafts-1"
    uploads = shutil.copytree(tmp_path / "in", task / actions.FILES / "data")
    (uploads / "bad.wav").write_text("no sound")
    (task / actions.DRAFT).mkdir()

    result = actions.DraftTranscripts(number=1).run(Client(Config(home=tmp_path), on_event=events.append), task)

    with zipfile.ZipFile(task / actions.DRAFT / "drafts.zip") as packed:
        content = packed.read("drafts/story.eaf").decode()
    assert result == {"files": 1} and '"./story.wav"' in content and tmp_path.name not in content
    assert any("warning: bad.wav" in str(each) for each in events) and not list(task.glob("work-*"))
