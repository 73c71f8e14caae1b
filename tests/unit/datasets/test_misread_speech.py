"""Files of speech that are easily misread give the right clips and texts, or a message that names the cause."""

import io
import json
import wave

import numpy as np
import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import elan, elan_text, praat, tiers
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.transcription import TranscriptFormat, Utterance, formats
from tests.support.annotations import clock, eaf, textgrid
from tests.support.ipfs.datasets import create, write_files

RATE = audio.SAMPLE_RATE
A, B = (np.random.default_rng(seed).normal(0, 3000, 8 * RATE).astype(np.int16) for seed in (0, 1))
WAVS = {"a.wav": audio.encode(A), "b.wav": audio.encode(B)}
SAID = [(0.5, 2.0, "ŋa été, vu"), (3.0, 4.5, "so it goes"), (5.0, 7.0, "and then")]


def cut(sound, spans=SAID):
    return [(sound[round(RATE * start) : round(RATE * end)].tobytes(), text) for start, end, text in spans]


def read(folder, files, **options):
    data, report = create(write_files(folder, WAVS | files), **options)
    return [(row["audio"].tobytes(), row["text"]) for row in data], report


def chosen(document):
    return [tier.name for tier in tiers.choose(elan.parse(document).tiers)]


@pytest.mark.parametrize(("kind", "text"), [("morph", "walk ed"), ("default-lt", "walk -ed"), ("text", "un= do")])
def test_morphemes_are_no_transcript_whatever_their_tier_is_called(kind, text):
    words = {"name": "Lingala", "kind": "word", "texts": SAID}
    below = {"name": "Old orthography", "kind": kind, "parent": "Lingala", "texts": [(n, text) for n in range(3)]}
    assert chosen(eaf(words, below)) == ["Lingala"]


def test_words_that_are_broken_off_are_no_morphemes():
    texts = [(start, end, f"I wa- was there - {text}") for start, end, text in SAID]
    assert chosen(eaf({"name": "tx", "texts": texts})) == ["tx"]


@pytest.mark.parametrize("tier", [(), ("Ann",)])
@pytest.mark.parametrize("name", ["Ann", "ann"])
def test_two_tiers_of_one_name_must_be_renamed(tmp_path, name, tier):
    grid = textgrid({"Ann": SAID, "other": [(start, start + 1, "word") for start, _, _ in SAID]}).replace("other", name)
    with pytest.raises(InvalidDataError, match=r"two tiers of the same name.*rename"):
        read(tmp_path, {"a.TextGrid": grid}, tier=tier)


def test_no_tier_of_elan_hides_another_of_its_name():
    with pytest.raises(ValueError, match="two tiers of the same name"):
        elan.parse(eaf({"name": "tx", "texts": SAID[:1]}, {"name": "tx", "texts": SAID[1:]}))


ANN, BO = [(0.5, 2.5, "one"), (4.0, 6.0, "three")], [(1.5, 3.5, "two"), (6.5, 7.5, "four")]


def dialogue(bleed):
    """Return the two channels of a talk, in each of which the other voice is `bleed` times as loud, and its files."""
    time = np.arange(8 * RATE) / RATE
    ann, bo = (sound * sum((a <= time) & (time < b) for a, b, _ in said) for sound, said in ((A, ANN), (B, BO)))
    channels = np.stack([bo + bleed * ann, ann + bleed * bo], 1).astype("<i2")
    with wave.open(file := io.BytesIO(), "wb") as writer:
        writer.setparams((2, 2, RATE, 0, "NONE", ""))
        writer.writeframes(channels.tobytes())
    return channels.T, {"a.wav": file.getvalue(), "a.TextGrid": textgrid({"speaker1": ANN, "speaker2": BO})}


@pytest.mark.parametrize("tier", [(), ("speaker2",)])
def test_each_speaker_gets_the_channel_of_the_own_microphone(tmp_path, tier):
    (left, right), files = dialogue(bleed=0.1)
    rows, report = read(tmp_path, files, tier=tier)
    assert set(rows) == {*cut(left, BO), *([] if tier else cut(right, ANN))}
    assert "own channel in 1 recording(s)" in report and "overlap" not in report


def test_speakers_who_share_the_channels_are_counted_where_they_overlap(tmp_path):
    _, report = read(tmp_path, dialogue(bleed=0.7)[1])
    assert "2 part(s) overlap another" in report and "a.wav from 0.5 s, a.wav from 1.5 s;" in report
    assert "own channel" not in report


def table(rows, end="end"):
    return {"metadata.csv": f"file_name,start,{end},text\n" + "".join('{},{},{},"{}"\n'.format(*each) for each in rows)}


def test_overlaps_in_a_table_are_counted_but_margins_are_not(tmp_path):
    rows = [
        ("a.wav", 0, 2.1, "a"),
        ("a.wav", 2, 7, "b"),
        ("a.wav", 3, 4, "c"),
        ("a.wav", 5, 6, "d"),
        ("b.wav", 0, 7, "e"),
    ]
    assert "3 part(s) overlap another" in read(tmp_path, table(rows))[1]


@pytest.mark.parametrize("place", [0, 3])
@pytest.mark.parametrize("times", [("", 7.5), (7.2, ""), ("", "")])
def test_a_part_without_its_times_is_left_out_and_named(tmp_path, times, place):
    rows = [("a.wav", *each) for each in SAID]
    rows.insert(place, ("a.wav", *times, "lost"))
    found, report = read(tmp_path, table(rows))
    assert found == cut(A) and f"line {place + 2}: a.wav: " in report and "is empty" in report


def test_a_row_that_a_much_later_one_shows_to_lack_its_times_is_named(tmp_path):
    rows = [("a.wav", "", "", "lost"), *[("b.wav", 1, 2, "same")] * 30, ("a.wav", 1, 2, "part")]
    with pytest.raises(InvalidDataError, match=r"line 2.* has no start or end, but other rows name parts of 'a.wav'"):
        read(tmp_path, table(rows))


@pytest.mark.parametrize("duration", ["", 8])
def test_a_whole_file_needs_no_start(tmp_path, duration):
    rows = [("b.wav", "", duration, "all"), ("a.wav", 1, 2, "part")]
    assert read(tmp_path, table(rows, "duration"))[0] == [(B.tobytes(), "all"), *cut(A, [(1, 3, "part")])]


def test_a_manifest_may_omit_an_offset_of_zero(tmp_path):
    rows = [{"audio_filepath": "a.wav", "duration": 2, **each} for each in ({"text": "x"}, {"text": "y", "offset": 3})]
    found, _ = read(tmp_path, {"metadata.jsonl": "\n".join(map(json.dumps, rows))})
    assert found == cut(A, [(0, 2, "x"), (3, 5, "y")])


def test_a_lab_file_is_the_transcript_of_its_clip_unless_something_else_is(tmp_path):
    files = {"a.lab": "\ufeff12 3 ŋa\r\nbo\r\n", "b.lab": "all of b", "b.TextGrid": textgrid({"tx": SAID})}
    assert set(read(tmp_path, files)[0]) == {(A.tobytes(), "12 3 ŋa bo"), *cut(B)}


@pytest.mark.parametrize(("name", "text"), [("a.lab", "0 2500000 sil\n2500000 4000000 a\n"), ("a.txt", "so it goes")])
def test_other_files_beside_clips_are_not_taken_for_their_text(tmp_path, name, text):
    with pytest.raises(InvalidDataError, match=r"\.lab"):
        read(tmp_path, {name: text})


def test_trigraphs_become_what_praat_shows():
    [tier] = praat.parse(textgrid({"tx": [(0, 1, r"\ng\ct\~^ \sh\e' \o" + '" 5\\% \\bsng \\qq')]})).tiers
    assert tier.segments[0].text == "ŋɔ\u0303 ʃé ö 5%\\ng \\qq"
    written = formats.render(TranscriptFormat.TEXTGRID, [Utterance(0, 1, r"a\ng")], 1, {})
    assert praat.parse(written.decode()).tiers[0].segments[0].text == r"a\ng"


DOCUMENT = eaf({"name": "tx", "texts": SAID}, media=["a.wav"])


@pytest.mark.parametrize(
    "files",
    [
        {"a.eaf": DOCUMENT},
        {"a.eaf": DOCUMENT.replace("UTF-8", "ISO-8859-4").encode("iso-8859-4")},
        {"a.TextGrid": textgrid({"tx": SAID})},
        {"a.vtt": "WEBVTT\n\n" + "".join(f"{clock(a)} --> {clock(b)}\n{text}\n\n" for a, b, text in SAID)},
    ],
    ids=["elan", "declared", "praat", "webvtt"],
)
def test_an_encoding_for_other_files_does_not_garble_one_that_states_its_own(tmp_path, files):
    other = {"b.TextGrid": textgrid({"tx": [(1, 2, "déjà")]}).encode("cp1252")}
    assert read(tmp_path, files | other, encoding="cp1252")[0] == cut(A) + cut(B, [(1, 2, "déjà")])


def drafted(utterances):
    return formats.render(TranscriptFormat.EAF, utterances, 8, {"MEDIA_URL": "a.wav"}).decode()


@pytest.mark.parametrize("kind", ["default-lt", "draft"], ids=["new", "of 0.7"])
def test_a_draft_counts_once_its_tier_has_any_other_name(kind):
    document = drafted([Utterance(*each) for each in SAID]).replace("default-lt", kind)
    assert not chosen(document) and not tiers.select(elan.parse(document).tiers, ["default-lt"])
    assert chosen(document.replace('TIER_ID="draft"', 'TIER_ID="Amani"')) == ["Amani"]


@pytest.mark.parametrize("tier", [(), ("transcript",)])
def test_overlapping_parts_get_separate_tiers_and_are_all_read_again(tmp_path, tier):
    spans = [(0.5, 5.0, "long"), (1.0, 3.0, "within"), (2.0, 4.0, "third"), (5.0, 6.0, "after")]
    document = drafted(
        [*(Utterance(*each, tier="transcript") for each in spans), Utterance(6, 7, "x"), Utterance(6, 8, "y")]
    )
    assert {each.name: [segment.text for segment in each.segments] for each in elan.parse(document).tiers} == {
        "transcript": ["long", "after"], "transcript+": ["within"], "transcript++": ["third"],
        "draft": ["x"], "draft+": ["y"],
    }  # fmt: skip
    times = [int(each.get("TIME_VALUE")) for each in elan.parse_xml(document).iter("TIME_SLOT")]
    assert times == sorted(times)
    assert read(tmp_path, {"a.eaf": document}, tier=tier)[0] == cut(A, spans)


def export(separator, heading=False):
    quote = "" if separator == "\t" else '"'
    names = [] if heading else [f"{quote}tx{quote}", f"{quote}Ann{quote}"]
    return "".join(separator.join([*names, str(a), str(b), quote + text + quote]) + "\r\n" for a, b, text in SAID)


@pytest.mark.parametrize("separator", "\t,")
@pytest.mark.parametrize("heading", ["", "Begin Time - ss.msec|End Time - ss.msec|tx\n"])
@pytest.mark.parametrize("above", ['"#{0}.eaf"\n"#C:\\x\\{0}.eaf"', '"#file:///C:/{0}.wav -- offset: 0"'])
def test_an_export_is_divided_at_the_rows_that_name_files(tmp_path, above, heading, separator):
    text = "".join(f"\n{above.format(name)}\n{export(separator, heading)}" for name in "ab")
    assert read(tmp_path, {"all.csv": heading.replace("|", separator) + text})[0] == cut(A) + cut(B)


@pytest.mark.parametrize(
    ("headings", "line"),
    [
        ("Temps de départ - ss.msec|temps de fin - ss.msec|tx", "4.0|5.5|un mot"),
        ("Anfangszeit - msek|Dauer - msek|tx|Datei", "4000|1500|un mot|a.eaf"),
        (
            "Начало - PAL|Начало - чч:мм:сс.мс|Конец - PAL|Конец - чч:мм:сс.мс|tx",
            "0:0:4:0|0:04.0|0:0:5:12|0:05.5|un mot",
        ),
    ],
)
@pytest.mark.parametrize("separator", "\t,;")
def test_headings_may_be_in_any_language(headings, line, separator):
    text = f"{headings}\n{line}\n".replace("|", separator)
    [found] = elan_text.parse(text)
    assert elan_text.is_export(text) and [each.segments[0][:3] for each in found.tiers] == [(4, 5.5, "un mot")]


@pytest.mark.parametrize(
    "text", ["id,year,minutes,place\n1,1999,12,yard\n2,2001,7,river\n", '"a.wav",1.5,3,"so"\n' * 3]
)
def test_an_ordinary_table_is_no_export(text):
    assert not elan_text.is_export(text)


def test_a_short_export_with_a_bad_time_is_known_by_its_row_of_a_file(tmp_path):
    with pytest.raises(InvalidDataError, match="line 3: 'n/a' is no time"):
        read(tmp_path, {"all.txt": 'Title\n"#a.eaf"\ntx\tAnn\tn/a\t3.0\tso\ntx\tAnn\t4.0\t6.0\tit goes\n'})


@pytest.mark.parametrize("gap", "\t\n")
def test_a_text_that_a_spreadsheet_has_quoted_is_not_cut_short(gap):
    with pytest.raises(ValueError, match="line 2 has a tab or a line break within a text"):
        elan_text.parse(f'Begin Time - msec\tEnd Time - msec\ttx\n1000\t2000\t"so it{gap}goes"\n')


@pytest.mark.parametrize(("order", "dtype"), [("01", "<i2"), ("10", ">i2")])
def test_sphere_files_are_read_unless_they_are_cut_off(tmp_path, order, dtype):
    fields = f"sample_count -i {len(A)}\nsample_rate -i {RATE}\nchannel_count -i 1\nsample_n_bytes -i 2\n"
    header = f"NIST_1A\n   1024\n{fields}sample_byte_format -s2 {order}\nsample_coding -s3 pcm\nend_head\n"
    sphere = header.encode().ljust(1024) + A.astype(dtype).tobytes()
    kaldi = {"wav.scp": "c sph2pipe -f wav x/c.sph |", "text": "u so", "segments": "u c 5 7"}
    assert read(tmp_path, {"c.sph": sphere, **kaldi})[0] == cut(A, [(5, 7, "so")])
    with pytest.raises(InvalidDataError, match="cut off"):
        audio.decode(sphere[:-RATE])
