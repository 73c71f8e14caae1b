"""Annotated long recordings give the rows that a table of their parts would."""

import shutil
from unittest.mock import Mock

import av
import msgspec
import numpy as np
import pytest

from hydra_node.dashboard.actions import FILES, PlanJob
from hydra_node.datasets import audio, importing, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms, is_pseudonym
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.splitting import split_dataset
from hydra_node.jobs.planning.drafting import gather, warn_of_recordings
from hydra_node.models.speech.written_texts import is_written_text
from tests.support.annotations import clock, eaf, srt, textgrid
from tests.support.ipfs.datasets import Memory, create, picture, write_files
from tests.support.recordings import recording


def noise(seconds, seed=0):
    return np.random.default_rng(seed).normal(0, 3000, 16_000 * seconds).astype(np.int16)


SOUND = noise(8)
WAV = audio.encode(SOUND)
TURNS = [(0.25, 1.5, "Ann", "wá ngá"), (2.0, 3.125, "Bo", "so it goes"), (4.5, 7.0, "Ann", "ŋa bo")]
EXPECTED = [(SOUND[round(16_000 * a) : round(16_000 * b)].tobytes(), who, text) for a, b, who, text in TURNS]


def said(speaker=None):
    return [(start, end, text) for start, end, who, text in TURNS if speaker in (who, None)]


def toolbox(**options):
    layers = []
    for who in ("Ann", "Bo"):
        layers += [
            {"name": f"ref@{who}", "texts": [(a, b, f"story.{n}") for n, (a, b, _) in enumerate(said(who))]},
            {"name": f"tx@{who}", "parent": f"ref@{who}", "texts": [(n, each[2]) for n, each in enumerate(said(who))]},
            {"name": f"ft@{who}", "parent": f"tx@{who}", "texts": [(0, "In other words.")]},
        ]
    return eaf(*layers, **options)


def table(rows, speaker="speaker"):
    return "\n".join(",".join(map(str, row)) for row in [("file_name", "start", "end", speaker, "text"), *rows])


def rows_of(data):
    return [(row["audio"].tobytes(), row.get("speaker"), row["text"]) for row in data]


def gathered(*sources, **options):
    """Return the dataset that a job would train on, and what is reported."""
    ipfs, lines = Memory(), []
    reading = ReadOptions(keep_unused=False, keep_speakers=True, **options)
    named = {each.name: str(each) for each in sources}
    cid = gather(ipfs, named, reading, license_name="none", report=lines.append, pseudonyms=Pseudonyms())
    return sharded.open_dataset(ipfs, cid), "\n".join(lines)


EXPORT = "".join(f"tx@{who}\t{who}\t{clock(a)}\t{clock(b)}\t{text}\r\n" for a, b, who, text in TURNS)
FORMATS = {
    "elan": {"story.eaf": toolbox()},
    "praat": {"story.TextGrid": textgrid({"Ann": [(0, 0.25, ""), *said("Ann")], "Bo": said("Bo")}).encode("utf-16")},
    "webvtt": {
        "story.vtt": "WEBVTT\n\n" + "".join(f"{clock(a)} --> {clock(b)}\n<v {w}>{t}\n\n" for a, b, w, t in TURNS)
    },
    "export": {"story.txt": EXPORT},
    "kaldi": {
        "data/wav.scp": "story sox /home/ann/story.wav -t wav - |",
        "data/text": "\n".join(f"u{n} {turn[3]}" for n, turn in enumerate(TURNS)),
        "data/segments": "\n".join(f"u{n} story {turn[0]} {turn[1]}" for n, turn in enumerate(TURNS)),
        "data/utt2spk": "\n".join(f"u{n} {turn[2]}" for n, turn in enumerate(TURNS)),
    },
}


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("is_zipped", [False, True])
def test_each_format_gives_the_dataset_of_a_table_of_parts(tmp_path, name, is_zipped):
    listed = write_files(
        tmp_path / "t", {"story.wav": WAV, "metadata.csv": table(("story.wav", *each) for each in TURNS)}
    )
    folder = write_files(tmp_path / "a", {"story.wav": WAV, **FORMATS[name]})
    data, _ = create(shutil.make_archive(str(tmp_path / "a"), "zip", folder) if is_zipped else folder)
    assert rows_of(data) == EXPECTED and data.cid == create(listed)[0].cid


def test_subtitles_have_no_speakers(tmp_path):
    data, _ = create(write_files(tmp_path, {"story.wav": WAV, "story.srt": srt(said()).encode("utf-8-sig")}))
    assert rows_of(data) == [(sound, None, text) for sound, _, text in EXPECTED]


@pytest.mark.parametrize("name", ["story.eaf", "story.txt"])
def test_an_annotation_file_may_be_named_by_itself(tmp_path, name):
    write_files(tmp_path, {"story.wav": WAV, "story.eaf": toolbox(), "story.txt": EXPORT, "words.txt": "wá\nngá\n"})
    assert rows_of(create(tmp_path / name)[0]) == EXPECTED
    assert is_written_text(str(tmp_path / "words.txt")) and not is_written_text(str(tmp_path / name))


def test_the_rest_of_an_archive_is_left_out_and_named(tmp_path):
    files = {
        "story.wav": WAV, "story.eaf": toolbox(), "story.srt": srt(said()), "new.wav": WAV,
        "lost.eaf": toolbox(media=["lost.wav"]), "catalog.csv": "file,place\nstory.wav,yard\nnew.wav,river",
        **{f"notes{n}.txt": "It rained." for n in range(9)}, **{f"{n}.png": picture() for n in range(3)},
    }  # fmt: skip
    data, report = create(write_files(tmp_path, files))
    assert rows_of(data) == EXPECTED
    for line in ("catalog.csv", "annotates: story.srt", "folder: lost.eaf", "transcript): new.wav", "ref@Ann, ft@Ann"):
        assert line in report


def test_a_table_of_transcripts_takes_precedence(tmp_path):
    files = {"story.wav": WAV, "story.eaf": toolbox(), "metadata.csv": "file_name,text\nstory.wav,all of it"}
    assert rows_of(create(write_files(tmp_path, files))[0]) == [(SOUND.tobytes(), None, "all of it")]


@pytest.mark.parametrize(
    ("link", "annotation", "sound"),
    [
        ("file:///D:\\field\\Day%201.WAV", "texts/a.eaf", "media/day 1.wav"),
        ("file:///Users/ann/take.mp4", "a.eaf", "take.wav"),
        ("file:///old.wav", "new.eaf", "new.wav"),
        ("../b/take.wav", "texts/a.eaf", "b/take.wav"),
        ("file:///E:/take.wav", "b/take.wav.annotations.eaf", "b/take.wav"),
    ],
)
def test_the_recording_is_found_on_another_computer(tmp_path, link, annotation, sound):
    files = {annotation: toolbox(media=[link]), sound: WAV, "c/take.wav": audio.encode(noise(8, seed=1))}
    assert rows_of(create(write_files(tmp_path, files))[0]) == EXPECTED


def test_a_namesake_from_another_session_is_not_taken(tmp_path):
    other = eaf({"name": "tx", "texts": [(7.0, 8.0, "elsewhere")]})
    files = {"1/story.eaf": toolbox(), "1/story.wav": WAV, "2/story.eaf": other}
    assert rows_of(create(write_files(tmp_path, files))[0]) == EXPECTED


def test_the_offset_of_a_recording_is_added(tmp_path):
    files = {"story.eaf": toolbox(origin=2000), "story.wav": audio.encode(np.concatenate([noise(2, seed=1), SOUND]))}
    assert rows_of(create(write_files(tmp_path, files))[0]) == EXPECTED


@pytest.mark.parametrize("name", ["story.wav", "story.flac", "renamed.wav"])
def test_a_recorder_and_a_camera_each_have_their_own_offset(tmp_path, name):
    document = toolbox(media=["story.mp4", "story.wav"], origin=2000).replace('"2000"', '"500"', 1)
    files = {f"{name.split('.')[0]}.eaf": document, name: audio.encode(np.concatenate([noise(2, seed=1), SOUND]))}
    assert rows_of(create(write_files(tmp_path, files))[0]) == EXPECTED


def test_the_first_versions_of_elan_name_the_recording_in_the_header(tmp_path):
    document = toolbox(media=[]).replace("<HEADER>", '<HEADER MEDIA_FILE="file:///C:/tapes/12.wav">')
    assert rows_of(create(write_files(tmp_path, {"story.eaf": document, "12.wav": WAV}))[0]) == EXPECTED


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"a/story.eaf": toolbox(), "a/notes.txt": "Rain."}, "whose recording is not in the folder.*into one folder"),
        ({"story.eaf": toolbox(origin=500), "story.mp4": WAV}, "whose recording is not in the folder"),
        ({"story.eaf": toolbox(), "a/story.wav": WAV, "b/story.wav": WAV}, "cannot tell which recording"),
        ({"story.wav": WAV, "v1.eaf": toolbox(), "v2.eaf": toolbox()}, "v1.eaf and .*v2.eaf both transcribe"),
        ({"story.wav": WAV, "story.eaf": eaf({"name": "ft", "texts": said()})}, "no tier that is a transcript.*are ft"),
        ({"story.wav": WAV, "story.en.srt": srt(said())}, "cannot tell which tier.*'en' begins"),
        ({"story.wav": WAV, "story.TextGrid": b"ooBinaryFile\x08TextGrid\0"}, "Save as text file"),
        ({"story.wav": WAV, "story.srt": srt([(20, 22, "late")])}, "no part from 20 s.*belong to this recording"),
        (
            {"story.wav": WAV, "story.srt": srt([(0, 40, "long")])},
            "longer than 30 seconds: story.srt at 0:00.0; divide",
        ),
    ],
)
def test_an_archive_that_cannot_be_read_says_why(tmp_path, files, reason):
    with pytest.raises(InvalidDataError, match=reason):
        create(write_files(tmp_path, files))


def test_a_command_in_kaldis_list_is_not_run(tmp_path):
    files = {"story.wav": WAV, "wav.scp": f"a touch {tmp_path / 'ran'} |", "text": "a so"}
    with pytest.raises(InvalidDataError, match="Hydra runs none"):
        create(write_files(tmp_path, files))
    assert not (tmp_path / "ran").exists()


def test_kaldi_without_segments_has_whole_recordings(tmp_path):
    files = {"a.wav": WAV, "b.wav": WAV, "wav.scp": "a a.wav\nb b.wav", "text": "a one\nb two"}
    assert rows_of(create(write_files(tmp_path, files))[0]) == [
        (SOUND.tobytes(), None, each) for each in ("one", "two")
    ]


def test_the_option_tier_answers_the_question(tmp_path):
    translated = [(start, end, "in other words") for start, end, _ in said()]
    folder = write_files(
        tmp_path, {"story.wav": WAV, "story.TextGrid": textgrid({"Lingala": translated, "Mboshi": said()})}
    )
    with pytest.raises(InvalidDataError, match=r"'Lingala' begins 'in other words'; 'Mboshi' begins 'wá ngá'.*--tier"):
        create(folder)
    assert [row["text"] for row in create(folder, tier=("mboshi",))[0]] == [text for *_, text in TURNS]
    with pytest.raises(InvalidDataError, match=r"no tier for --tier tx; .* Lingala, Mboshi"):
        create(folder, tier=("tx",))


def test_a_long_annotation_is_cut_by_its_words_or_else_named(tmp_path):
    words = [(n, n + (0.25 if n == 19 else 0.5), f"w{chr(97 + n % 26)}") for n in range(40)]
    text = " ".join(each[2] for each in words)
    grid = textgrid({"sentence": [(0, 40, text), (40, 75, "too long")], "words": words})
    data, report = create(write_files(tmp_path, {"story.wav": audio.encode(noise(75)), "story.TextGrid": grid}))
    assert [(row["start"], row["end"], row["text"]) for row in data] == [
        ("0.0", "19.25", text[:59]),
        ("20.0", "39.5", text[60:]),
    ]
    assert "left out 1 annotation(s) longer than 30 seconds: story.TextGrid at 0:40.0; divide" in report


def test_an_aligners_words_are_joined_between_pauses(tmp_path):
    words = [(0, 1, "sil"), (1, 1.25, "so"), (1.25, 1.5, "it"), (1.5, 3, ""), (3, 3.5, "goes")]
    grid = textgrid({"Ann - words": words, "Ann - phones": [(1, 1.1, "s")]})
    data, _ = create(write_files(tmp_path, {"story.wav": WAV, "story.TextGrid": grid}))
    assert rows_of(data) == [
        (SOUND[16_000:24_000].tobytes(), "Ann", "so it"),
        (SOUND[48_000:56_000].tobytes(), "Ann", "goes"),
    ]


def test_a_recording_is_opened_once_for_all_its_parts(tmp_path, monkeypatch):
    sound = recording(noise(20), "mp3", "libmp3lame")
    cues = [(n + 0.75, n + 1.5, f"part {n}") for n in range(18)]
    alone = [audio.decode(sound, audio.Excerpt(start, end)).tobytes() for start, end, _ in cues]
    opened = Mock(wraps=av.open)
    monkeypatch.setattr(av, "open", opened)
    data, _ = create(write_files(tmp_path, {"story.mp3": sound, "story.srt": srt(cues)}))
    assert [row["audio"].tobytes() for row in data] == alone and opened.call_count == 1


def test_no_name_of_a_speaker_or_a_file_is_stored(tmp_path):
    rows = "\n".join(f"Ann.wav,tx@{who},{a},{b},{text}" for a, b, who, text in TURNS)
    listed = write_files(tmp_path / "t", {"Ann.wav": WAV, "metadata.csv": f"file_name,tier,start,end,text\n{rows}"})
    for folder in (listed, write_files(tmp_path / "a", {"Ann.wav": WAV, "Ann.eaf": toolbox()})):
        ipfs = Memory()
        cid = importing.create(
            ipfs, str(folder), ReadOptions(), license_name="none", report=print, pseudonyms=Pseudonyms()
        )
        for row in sharded.open_dataset(ipfs, cid):
            assert is_pseudonym(row["speaker"]) and "Ann" not in str(row)


def test_the_page_takes_a_recording_together_with_its_annotations(tmp_path):
    write_files(tmp_path / FILES / "data", {"story.wav": WAV, "story.eaf": toolbox()})
    action = msgspec.convert({"action": "plan", "columns": {"tier": "tx@Ann, tx@Bo"}}, PlanJob)
    client = Mock(**{"plan_job.return_value": {}})
    action.run(client, tmp_path)
    [request] = client.plan_job.call_args.args
    [source] = request.data
    assert rows_of(create(source, tier=request.columns.tier)[0]) == EXPECTED and len(request.columns.tier) == 2


def test_a_table_with_two_texts_for_each_part_stops(tmp_path):
    rows = [
        f"story.wav,{tier}@{who},{a},{b},{text}" for a, b, who, tx in TURNS for tier, text in (("tx", tx), ("ft", "no"))
    ]
    folder = write_files(
        tmp_path, {"story.wav": WAV, "metadata.csv": "\n".join(["file_name,tier,start,end,text", *rows])}
    )
    with pytest.raises(InvalidDataError, match=r"3 row\(s\) give a part a second text.*tx, ft.*--tier tx"):
        create(folder)
    assert rows_of(create(folder, tier=("tx",))[0]) == EXPECTED


def test_the_question_of_spontaneous_speech_is_not_its_transcript(tmp_path):
    rows = "".join(f"s{n}\t{n}.wav\t{n % 2}\tWhat happened on day {n % 2}?\t{TURNS[n][3]}\n" for n in range(3))
    files = {f"audios/{n}.wav": audio.encode(noise(1, seed=n)) for n in range(3)}
    files["ss-corpus-mdw.tsv"] = f"client_id\taudio_file\tprompt_id\tprompt\ttranscription\n{rows}".encode()
    data, _ = create(write_files(tmp_path, files))
    assert [each.name for each in data.used_columns() if each.kind == "text"] == ["transcription"]
    assert [row["transcription"] for row in data] == [text for *_, text in TURNS]


def test_marks_are_counted_and_removed(tmp_path):
    texts = ["[laughs] one", "two (xxx)", "<unk> three [laughs]", "***", "four"]
    rows = [("story.wav", n, n + 1, "Ann", text) for n, text in enumerate(texts)]
    folder = write_files(tmp_path, {"story.wav": WAV, "metadata.csv": table(rows)})
    data, report = create(folder)
    assert [row["text"] for row in data] == ["one", "two", "three", "four"]
    assert (
        "[laughs] (2), (xxx) (1), <unk> (1), *** (1)" in report and "1 row(s) whose transcript has only marks" in report
    )
    assert [row["text"] for row in create(folder, keep_marks=True)[0]] == texts


def sessions(folder, recordings, speakers, column="speaker"):
    """Write some recordings of twelve parts each, in which the speakers take turns."""
    rows = [
        (f"{r}.wav", n / 4, (n + 1) / 4, f"{folder.name}{n % speakers}", f"sentence {n} of {folder.name} {r}")
        for r in range(recordings)
        for n in range(12)
    ]
    sounds = {f"{r}.wav": audio.encode(noise(3, seed=[r, *folder.name.encode()])) for r in range(recordings)}
    return write_files(folder, {"metadata.csv": table(rows, column), **sounds})


def test_participants_are_speakers(tmp_path):
    split = split_dataset(gathered(sessions(tmp_path / "a", 3, 6, "Participant"))[0], None)
    held_out, trained = ({split.speaker_names[row] for row in rows} for rows in (split.validation, split.training))
    assert split.speakers == len(held_out) > 0 and held_out.isdisjoint(trained) and all(map(is_pseudonym, held_out))


def test_sources_may_call_their_speakers_differently(tmp_path):
    data, report = gathered(sessions(tmp_path / "a", 1, 2), sessions(tmp_path / "b", 1, 3, "client_id"))
    assert audio.speaker_columns(column.name for column in data.columns) == ["speaker"] and "no value" not in report
    assert len({row["speaker"] for row in data}) == 5 and all(row["speaker"] for row in data)


def test_with_few_speakers_whole_recordings_are_held_out(tmp_path):
    split = split_dataset(gathered(sessions(tmp_path / "a", 4, 1), sessions(tmp_path / "b", 4, 1))[0], None)
    held_out, trained = ({row // 12 for row in rows} for rows in (split.validation, split.training))
    assert held_out and held_out.isdisjoint(trained) and len(held_out | trained) == 8
    assert not split.speakers and "speakers were also trained on" in split.caveat and "recordings" not in split.caveat


def test_with_few_recordings_the_score_has_a_caveat(tmp_path):
    split = split_dataset(gathered(sessions(tmp_path / "a", 3, 2))[0], None)
    assert len(split.validation) and "recordings that were also trained on" in split.caveat


def test_single_clips_do_not_count_as_further_recordings(tmp_path):
    clips = {f"{n}.wav": audio.encode(noise(1, seed=n)) for n in range(9)}
    listed = "file_name,text\n" + "".join(f"{name},clip {name[0]}\n" for name in clips)
    data, _ = gathered(sessions(tmp_path / "a", 4, 1), write_files(tmp_path / "b", {"metadata.csv": listed, **clips}))
    assert "recordings that were also trained on" in split_dataset(data, None).caveat


def test_a_job_warns_once_that_voices_identify_their_speakers(tmp_path):
    ipfs, lines = Memory(), []
    sources = {name: str(sessions(tmp_path / name, 1, 2)) for name in "ab"}
    cid = gather(ipfs, sources, ReadOptions(), license_name="none", report=lines.append, pseudonyms=Pseudonyms())
    warn_of_recordings(ipfs, cid, lines.append, is_hosted=True)
    assert sum(audio.VOICE_WARNING in str(each) for each in lines) == 1
