"""An archive joins a collection, is drafted and corrected, and comes back as annotation files and as a dataset."""

import csv
import os
import shutil
from unittest.mock import Mock

import pympi
import pysubs2
import pytest
from praatio import textgrid

from hydra_node import CampaignRequest, Client, Config, HydraError
from hydra_node.collection import parts
from hydra_node.collection.texts import TextState
from hydra_node.dashboard.actions import CreateCampaign
from hydra_node.dashboard.transcripts.actions import AddRecordings
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.annotations import elan
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.splitting import split_dataset
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.models.speech.alignment import Word
from hydra_node.models.speech.recognizers import Drafter
from hydra_node.transcription import archive, collecting
from tests.support.annotations import eaf, srt
from tests.support.collections import create, give, holds
from tests.support.ipfs.datasets import Memory, write_files
from tests.support.recordings import recording, speak
from tests.unit.transcription.test_archive import LENGTHS, conversation

STARTS = [1, 13, 25, 37, 49]


@pytest.fixture
def stored(tmp_path):
    return create(tmp_path / "home/host")


@pytest.fixture
def events():
    return []


@pytest.fixture
def client(tmp_path, stored, events, monkeypatch):
    def draft(sound):
        return "a guess", [Word(0, len(sound) / 16_000, "a guess", 0.5)]

    monkeypatch.setattr(archive, "load_drafter", lambda _: Drafter(LENGTHS, draft))
    write_files(tmp_path, {"in/day 1/story.wav": recording(conversation(STARTS, 55)), "model/README.md": b"first"})
    return Client(Config(home=tmp_path / "home"), on_event=events.append, confirm=lambda _: True)


@pytest.fixture
def corrected(client, stored, tmp_path):
    """Return a collection whose parts are written, accepted, disputed, without words, and only drafted."""
    collection = client.collection(1)
    assert (collection.add_recordings(tmp_path / "in"), collection.draft(tmp_path / "model")) == (5, 5)
    texts = [{"ada": "[laughs] wá <b> ngá"}, {"ada": "A guess."}, {"ada": "one", "bola": "two"}, {"ada": ""}]
    for part, written in zip(collection.parts(), texts, strict=False):
        parts.write_texts(stored, part.clip, written)
    return collection


def read_again(folder, **more):
    ipfs, options = Memory(), ReadOptions(keep_unused=False, keep_speakers=True, **more)
    return sharded.open_dataset(ipfs, importing.create(ipfs, str(folder), options, license_name="none", report=print))


def pull(client, out):
    client.dataset("campaign:1").export(out)
    tables = (each.read_text(encoding="utf-8").splitlines() for each in out.glob("*/metadata.csv"))
    return {row["text"]: row for table in tables for row in csv.DictReader(table)}


def test_a_recording_is_cut_at_its_pauses_once_and_keeps_its_times(corrected, tmp_path):
    found = corrected.parts()
    assert {each.recording for each in found} == {"day 1/story.wav"}
    assert all(
        start - 1 < each.start <= start < start + 1.5 < each.end for each, start in zip(found, STARTS, strict=True)
    )
    assert corrected.add_recordings(tmp_path / "in/day 1/story.wav") == corrected.draft(tmp_path / "model") == 0
    (tmp_path / "model/README.md").write_text("a better one")
    assert corrected.draft(tmp_path / "model") == 1


def test_recordings_of_one_name_are_removed_apart(client, tmp_path):
    collection = client.collection(1)
    for card, count in {"card1": 2, "card2": 3}.items():
        write_files(tmp_path, {f"{card}/ZOOM0001.wav": recording(conversation(STARTS[:count], 12 * count))})
        assert [collection.add_recordings(tmp_path / card) for _ in range(2)] == [count, 0]
    collection.remove_recording("ZOOM0001.wav")
    assert [each.recording for each in collection.parts()] == ["(2)/ZOOM0001.wav"] * 3


def test_the_page_brings_back_no_removed_recording_when_it_resumes_an_upload(client, tmp_path):
    upload = tmp_path / "task/files/archive"
    shutil.copytree(tmp_path / "in", upload)
    os.utime(upload, (0, 0))
    collection = client.collection(1)
    collection.add_recordings(upload)
    collection.remove_recording("day 1/story.wav")
    with pytest.raises(HydraError, match="add the others again"):
        AddRecordings(number=1).run(client, tmp_path / "task")
    assert not collection.parts() and not upload.exists()


@pytest.fixture
def reopened(stored, monkeypatch):
    """Let each request for an archive find the collection that it has opened before."""
    monkeypatch.setattr("hydra_node.campaigns.create.open_for_archive", lambda *_: stored)


def test_the_page_brings_back_no_removed_recording_when_it_resumes_a_new_collection(client, reopened, tmp_path):
    upload, action = tmp_path / "task/files/archive", CreateCampaign(license="CC0-1.0", consent="")
    shutil.copytree(tmp_path / "in", upload)
    assert action.run(client, tmp_path / "task") == {"campaign": 1}
    client.collection(1).remove_recording("story.wav")
    with pytest.raises(HydraError, match="add the others again"):
        action.run(client, tmp_path / "task")
    assert not client.collection(1).parts() and not upload.exists()


@pytest.mark.parametrize("is_new", [False, True])
def test_the_texts_that_a_collection_does_not_take_are_named_once(client, reopened, tmp_path, events, is_new):
    document = eaf({"name": "tx", "texts": [(1, 3, "one"), (13, 15, ""), (25, 27, "two")]})
    other = {"market.wav": recording(speak(1)), "market.en.srt": srt([(0, 1, "three")]), "new.wav": recording(speak(2))}
    write_files(tmp_path / "in", {"day 1/story.eaf": document, **other})
    archive = shutil.make_archive(str(tmp_path / "all"), "zip", tmp_path / "in")
    if is_new:
        client.create_campaign(CampaignRequest(archive=archive))
    else:
        client.collection(1).add_recordings(archive)
    first, second = (str(each) for each in events if "warning" in str(each))
    assert "not their 2 texts; to train on them" in first and "subtitles of market.wav, so" in second


def test_no_collection_is_opened_for_an_archive_that_is_all_transcribed(client, tmp_path):
    write_files(tmp_path / "in", {"day 1/story.eaf": eaf({"name": "tx", "texts": [(1, 3, "one")]})})
    with pytest.raises(HydraError, match=r"nothing in in waits for a text.*no empty segment"):
        client.create_campaign(CampaignRequest(archive=tmp_path / "in"))


def test_an_accepted_draft_is_never_tested_on(corrected, client, tmp_path):
    pull(client, tmp_path / "out")
    holdout = Holdout(str(tmp_path / "out"), (), ReadOptions(split="all"))
    trained = read_again(tmp_path / "out", split="all").used_columns()
    with open_holdout(Memory(), holdout, trained, print) as table:
        rows = HoldoutRows.read(table, trained)
        assert [row["text"] for row in rows] == ["wá ngá"]
    shutil.rmtree(tmp_path / "out")  # like the temporary copy of an archive or of a stored dataset
    assert "left out 1 test row(s)" in rows.warnings(0)[0]


def test_subtitles_take_no_markup_from_a_text(corrected, tmp_path):
    corrected.settle(corrected.parts()[0].clip, r"{\an8}<i>wá</i> 00:00:01,000 --> 00:59:00,000")
    [file] = corrected.save_transcripts(tmp_path / "srt", format="srt")
    first, _ = pysubs2.load(str(file))
    assert first.plaintext == first.text and "an8" in first.text and first.end < 10_000


def test_an_interrupted_recording_goes_on_and_an_unreadable_one_is_named(client, tmp_path, monkeypatch, events):
    add_parts, collection = parts.add_parts, client.collection(1)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(collecting, "_BATCH", 2)
        patch.setattr(parts, "add_parts", lambda *arguments: add_parts(*arguments) or 1 / 0)
        collection.add_recordings(tmp_path / "in")
    (tmp_path / "in/broken.wav").write_bytes(b"no sound")
    assert collection.add_recordings(tmp_path / "in") == 3 and "left out broken.wav" in "".join(map(str, events))
    assert [round(each.start + 0.4) for each in collection.parts()] == STARTS
    with pytest.raises(HydraError, match=r"broken\.wav: not a supported audio file"):
        collection.add_recordings(tmp_path / "in/broken.wav")


def test_the_annotation_file_keeps_drafts_apart_from_what_people_have_written(corrected, tmp_path):
    expected = {"transcript": ["[laughs] wá <b> ngá"], "accepted draft": ["A guess."], "draft": ["a guess"] * 2}
    [file] = corrected.save_transcripts(tmp_path / "eaf")
    document = pympi.Eaf(str(file))
    assert (
        file == tmp_path / "eaf/day 1/story.eaf"
        and document.media_descriptors[0]["RELATIVE_MEDIA_URL"] == "./story.wav"
    )
    assert {name: [each[2] for each in document.get_annotation_data_for_tier(name)] for name in expected} == expected
    [file] = corrected.save_transcripts(tmp_path / "praat", format="textgrid")
    grid = textgrid.openTextgrid(str(file), includeEmptyIntervals=False)
    assert {each.name: [entry.label for entry in each.entries] for each in grid.tiers} == expected
    [file] = corrected.save_transcripts(tmp_path / "plain", format="txt")
    assert file.read_text(encoding="utf-8").splitlines() == ["[laughs] wá <b> ngá", "A guess."]

    (tmp_path / "eaf/day 1/story.wav").hardlink_to(tmp_path / "in/day 1/story.wav")
    assert [row["text"] for row in read_again(tmp_path / "eaf")] == ["wá ngá"]


def test_an_elan_file_comes_back_with_only_its_checked_gaps_filled(client, stored, tmp_path):
    document = pympi.Eaf()
    document.add_linked_file("story.wav", "./story.wav")
    document.add_tier("tx@Ann", part="Ann")
    for start, text in zip(STARTS, ["mine", "", "", "", ""], strict=True):
        document.add_annotation("tx@Ann", 1000 * start, 1000 * start + 1700, text)
    document.to_file(str(tmp_path / "in/day 1/story.eaf"))
    collection = client.collection(1)
    collection.add_recordings(tmp_path / "in")
    collection.draft(tmp_path / "model")
    written, accepted, *_ = found = collection.parts()
    assert [(each.start, each.end) for each in found] == [(start, start + 1.7) for start in STARTS[1:]]
    collection.settle(written.clip, "theirs")
    parts.write_texts(stored, accepted.clip, {"ada": "a guess"})

    [file] = collection.save_transcripts(tmp_path / "out", format="srt")

    texts = [each[2] for each in sorted(pympi.Eaf(str(file)).get_annotation_data_for_tier("tx@Ann"))]
    assert texts == ["mine", "theirs", "a guess", "", ""]
    marked = pympi.Eaf(str(file)).get_annotation_data_for_tier("accepted draft tx@Ann")
    assert [each[:3] for each in marked] == [(25_000, 26_700, "a guess")]
    (file.with_suffix(".wav")).hardlink_to(tmp_path / "in/day 1/story.wav")
    assert [row["text"] for row in read_again(tmp_path / "out")] == ["mine", "theirs"]
    assert [row["text"] for row in read_again(tmp_path / "out", tier=("*@Ann",))] == ["mine", "theirs"]
    assert pull(client, tmp_path / "data")["theirs"]["speaker_id"].startswith("person-")
    assert not holds(tmp_path / "data", "Ann")


def test_the_texts_of_a_table_are_only_drafts(client, tmp_path):
    files = {f"{number}.wav": recording(speak(number)) for number in range(3)}
    table = b"file_name,text\n0.wav,first\n1.wav,\n2.wav,third\nabsent.wav,fourth\n"
    folder, collection = write_files(tmp_path / "drafts", files | {"metadata.csv": table}), client.collection(1)
    assert [collection.add_recordings(folder) for _ in range(2)] == [3, 0]
    assert [each.transcript.draft for each in collection.parts()] == ["first", "", "third"]
    with pytest.raises(HydraError, match=r"has a checked text \(3 waiting for a text\)"):
        client.dataset("campaign:1")


def test_the_dataset_has_only_checked_texts_and_a_removal_reaches_it(corrected, client, stored, tmp_path, events):
    upload, _ = give(stored, "read aloud", "0x" + "1" * 40)
    parts.write_texts(stored, upload.rows[0]["audio"], {"bola": "as it was said"})
    (tmp_path / "in/other.wav").write_bytes(recording(speak(7)))
    corrected.add_recordings(tmp_path / "in")
    damaged = next(each for each in corrected.parts() if each.recording == "other.wav")
    corrected.settle(damaged.clip, "lost")
    (stored.path / damaged.clip).write_bytes(b"")

    rows = pull(client, tmp_path / "data")

    marks = {text: (row["review_result"], row["accepted_draft"]) for text, row in rows.items()}
    assert marks == {
        "as it was said": ("corrected_by_listener", ""),
        "wá ngá": ("written", ""),
        "A guess.": ("accepted", "yes"),
    }
    assert "1 with texts that differ" in "".join(map(str, events))
    data = read_again(tmp_path / "data", split="all")
    held_out = [row["text"] for row in data.take(split_dataset(data, 0.9).validation)]
    assert held_out and [row["text"] for row in data if row["accepted_draft"]] == ["A guess."] != held_out

    before = client.dataset("campaign:1")
    corrected.remove_recording("day 1/story.wav")
    assert before.export(tmp_path / "later") == 1 and not holds(stored.path, "guess")


def test_a_listeners_correction_reaches_a_dataset_of_sentences_unless_it_is_disputed(client, stored, tmp_path):
    for text, written in {"kept": {}, "wrong": {"ada": "right"}, "unclear": {"ada": "one", "bola": "two"}}.items():
        upload, _ = give(stored, text, "0x" + "1" * 40)
        parts.write_texts(stored, upload.rows[0]["audio"], written)
    results = {text: row["review_result"] for text, row in pull(client, tmp_path / "data").items()}
    assert results == {"kept": "unscored", "right": "corrected_by_listener"}
    assert [each.transcript.state for each in client.collection(1).parts()] == [TextState.WRITTEN, TextState.DISPUTED]


def segmented(folder, **tiers):
    """Write the ELAN file of the story, given the start, the end and the text of each tier's segments."""
    document = eaf(*({"name": name, "texts": texts} for name, texts in tiers.items()), media=["story.wav"])
    (folder / "in/day 1/story.eaf").write_text(document, encoding="utf-8")
    return folder / "in"


def empty(*starts):
    return [(start, start + 1.7, "") for start in starts]


def saved_texts(collection, out):
    [file] = collection.save_transcripts(out)
    tiers = elan.parse(file.read_text(encoding="utf-8")).tiers
    return {tier.name: [each.text for each in tier.segments] for tier in tiers}


@pytest.mark.parametrize("other", [empty(1), [(1, 2.7, "mbote")]], ids=["empty", "filled"])
def test_a_transcript_is_not_written_into_two_tiers(client, tmp_path, other):
    collection, folder = client.collection(1), segmented(tmp_path, Mboshi=empty(1), Lingala=other)
    with pytest.raises(HydraError, match=r"cannot tell which tier.*Mboshi.*Lingala.*tier"):
        collection.add_recordings(folder)
    assert collection.add_recordings(folder, tiers=["Mboshi"]) == 1
    collection.settle(collection.parts()[0].clip, "wa")
    assert saved_texts(collection, tmp_path / "out") == {"Mboshi": ["wa"], "Lingala": [other[0][2]]}


def test_speakers_who_take_turns_are_all_filled(client, tmp_path):
    assert client.collection(1).add_recordings(segmented(tmp_path, Ada=empty(1, 25), Bola=empty(13))) == 3


def test_the_checked_parts_of_a_long_segment_come_back_around_a_mark(client, tmp_path):
    collection = client.collection(1)
    assert collection.add_recordings(segmented(tmp_path, tx=[(0, 54, "")])) == 5
    for index in (0, 3, 4):
        collection.settle(collection.parts()[index].clip, f"text {index}")
    [file] = collection.save_transcripts(tmp_path / "partly")
    assert "<ANNOTATION_VALUE>text 0 […] text 3 text 4<" in file.read_text(encoding="utf-8")
    assert elan.parse(file.read_text(encoding="utf-8")).tiers[0].unchecked == 1  # so no job trains on it
    collection.settle(collection.parts()[1].clip, "text 1")
    collection.settle(collection.parts()[2].clip, "")
    assert saved_texts(collection, tmp_path / "wholly") == {"tx": ["text 0 text 1 text 3 text 4"]}


def test_a_later_elan_file_adds_its_new_segments_and_keeps_the_texts(client, tmp_path, events):
    collection = client.collection(1)
    collection.add_recordings(segmented(tmp_path, tx=empty(13, 25, 37)))
    for part in collection.parts():
        collection.settle(part.clip, f"at {part.start:.0f}")
    # Each annotation gets another ID, one boundary moves, and the tier is renamed.
    later = segmented(tmp_path, transcript=[*empty(1), (13.1, 14.7, ""), (25, 26.7, "my own"), *empty(37)])
    assert [collection.add_recordings(later) for _ in range(2)] == [1, 0]
    assert any("no longer has an empty segment for 1 part" in str(each) for each in events)
    collection.settle(collection.parts()[-1].clip, "new")
    assert saved_texts(collection, tmp_path / "second") == {"transcript": ["new", "at 13", "my own", "at 37"]}

    assert collection.add_recordings(segmented(tmp_path, transcript=empty(1, 13, 25, 37))) == 0
    assert saved_texts(collection, tmp_path / "third") == {"transcript": ["new", "at 13", "at 25", "at 37"]}


def test_an_interrupted_addition_goes_on_within_a_long_segment(client, tmp_path, monkeypatch):
    collection, folder = client.collection(1), segmented(tmp_path, tx=[(0, 54, "")])
    monkeypatch.setattr(collecting, "_BATCH", 2)
    with monkeypatch.context() as failing:
        failing.setattr(collecting, "clock", Mock(side_effect=HydraError("interrupted")))
        with pytest.raises(HydraError, match="interrupted"):
            collection.add_recordings(folder)
    assert (len(collection.parts()), collection.add_recordings(folder)) == (2, 3)


def test_drafting_reports_each_part(corrected, events):
    assert [str(each) for each in events if "drafting part" in str(each)] == [
        f"drafting part {number} of 5" for number in range(1, 6)
    ]
