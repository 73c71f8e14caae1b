"""Each format of annotations gives its segments, and the transcript is told from the tiers around it."""

import math

import pympi
import pysubs2
import pytest
from praatio import textgrid as praatio

from hydra_node.datasets.annotations import (
    Segment,
    Tier,
    cutting,
    elan,
    elan_text,
    kaldi,
    marks,
    praat,
    subtitles,
    tiers,
)
from tests.support.annotations import eaf, srt, textgrid

SAID = [(0.5, 2.0, 'she said "wá"'), (3.25, 4.0, "ŋa & <bo>")]
ENGLISH = [(0.5, 2.0, "in other words"), (3.25, 4.0, "me too")]
LATER = [(5.0, 6.0, "and then")]


def timed(*found):
    return [segment[:3] for tier in found for segment in tiers.spoken(tier)]


def test_a_file_that_pympi_writes_is_read(tmp_path):
    document = pympi.Elan.Eaf()
    document.add_linked_file("file:///C:/My%20work/a.wav", "./a.wav", time_origin="1500")
    document.add_tier("speech", part="Ann")
    for start, end, text in SAID:
        document.add_annotation("speech", round(1000 * start), round(1000 * end), text)
    document.to_file(tmp_path / "a.eaf")
    found = elan.parse((tmp_path / "a.eaf").read_text(encoding="utf-8"))
    assert tiers.choose(found.tiers)[0].segments == [Segment(*each, "Ann", "speech") for each in SAID]
    assert {("./a.wav", 1.5), ("file:///C:/My work/a.wav", 1.5)} <= set(found.media)


@pytest.mark.parametrize("form", ["long_textgrid", "short_textgrid"])
def test_a_textgrid_that_praatio_writes_is_read(tmp_path, form):
    grid = praatio.Textgrid()
    grid.addTier(praatio.PointTier("bell", [(1.0, "ding")], 0, 5))
    grid.addTier(praatio.IntervalTier("Ann", [*SAID, (4.5, 5, "item [2]:\nxmin = 3 ! yes")], 0, 5))
    grid.save(str(tmp_path / "a"), form, includeBlankSpaces=True)
    [tier] = praat.parse((tmp_path / "a").read_text(encoding="utf-8")).tiers
    assert timed(tier) == [*SAID, (4.5, 5, "item [2]: xmin = 3 ! yes")] and tier.segments[0].speaker == "Ann"


@pytest.mark.parametrize("form", ["srt", "vtt"])
def test_subtitles_that_pysubs2_writes_are_read(form):
    file = pysubs2.SSAFile()
    file.extend(
        pysubs2.SSAEvent(1000 * n, 1000 * n + 900, text=each) for n, each in enumerate([r"{\i1}a{\i0}\Nb", "12", "7"])
    )
    assert timed(*subtitles.parse(file.to_string(form)).tiers) == [(0, 0.9, "a b"), (1, 1.9, "12"), (2, 2.9, "7")]


def test_webvtt_has_voices_and_no_comments_or_styling():
    text = (
        "WEBVTT\nKind: captions\n\nSTYLE\n::cue { color: red }\n\nfirst\n00:01.000 --> 00:02.000 align:start\n"
        "<v.loud Ann B>one<00:01.500><c.red> two</c> &amp; <unk></v>\n\nNOTE check\nthis\n\n"
        "empty\n00:02.000 --> 00:03.000\n\n"
        "last\n1:00:03.000 --> 1:00:04.000\n<v Ann B>- yes\n<v Bo>- <ruby>no<rt>x</rt></ruby>"
    )
    assert [each[:4] for each in subtitles.parse(text).tiers[0].segments] == [
        (1, 2, "one two & <unk>", "Ann B"),
        (2, 3, "", ""),
        (3603, 3604, "yes no", ""),
    ]


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["ANN: so", r'{\an8}<font color="red">Ka: ba</font>', "go"], [("so", "ANN"), ("Ka: ba", ""), ("go", "")]),
        (["Ann Lee: so", "Bo: go"], [("so", "Ann Lee"), ("go", "Bo")]),
        (["Ann Lee (she/her): so", "Lee, Bo: go"], [("so", "Ann Lee (she/her)"), ("go", "Lee, Bo")]),
        (["ka: so", "ba: go"], [("ka: so", ""), ("ba: go", "")]),
    ],
)
def test_a_label_names_the_speaker_of_a_subtitle(texts, expected):
    [tier] = subtitles.parse(srt((n, n + 1, text) for n, text in enumerate(texts))).tiers
    assert [each[2:4] for each in tier.segments] == expected


@pytest.mark.parametrize(
    ("parse", "text", "reason"),
    [
        (elan.parse, '<!DOCTYPE a [<!ENTITY b "c">]><ANNOTATION_DOCUMENT>&b;</ANNOTATION_DOCUMENT>', "XML entities"),
        (elan.parse, eaf({"name": "tx", "texts": SAID})[:-30], "damaged or cut off"),
        (elan.parse, "<html/>", "not a document of ELAN"),
        (praat.parse, textgrid({"Ann": SAID}).rpartition("\n")[0], "cut off"),
        (praat.parse, textgrid({"Ann": SAID}) + '\n5\n6\n"more"', "line 19: it has more"),
        (praat.parse, '"Praat chronological TextGrid text file"\n0 5', "Save as text file"),
        (subtitles.parse, srt(SAID).replace("00:00:04,000", "soon"), "line 6"),
        (subtitles.parse, "just words", "no line of times"),
        (subtitles.parse, srt((n, n + 1, f"line {n}\nline {n + 1}") for n in range(9)), "automatic captions"),
        (elan_text.parse, '"#file:///a.wav -- offset: 300, duration: 5"\ntx\t\t0.5\t2.0\tso', "offset"),
        (elan_text.parse, "tx\t\t00:00:01:05\t00:00:02:07\tso", "needs a start"),
        (elan_text.parse, "tx\t\t0.5\t2.0\tso\ntx\t\t2.5\t3.0\tso\ntx\t\tsoon\t4.0\tso", "line 3: 'soon' is no time"),
    ],
)
def test_a_malformed_file_is_refused_with_its_reason(parse, text, reason):
    with pytest.raises(ValueError, match=reason):
        parse(text)


def test_words_without_times_of_their_own_are_joined():
    words = [(1, "a", "one"), ("b", 3, "three"), ("a", "b", "two"), (4, 5, "four"), ("c", "d", "lost")]
    divided = [(0, "so"), (0, "it"), (0, "goes")]
    text = eaf(
        {"name": "ref", "texts": [(1, 3, "001")]},
        {"name": "timed", "parent": "ref", "texts": words},
        {"name": "tx", "parent": "ref", "texts": divided},
    ).replace('ID="tx.0" ', 'ID="tx.0" PREVIOUS_ANNOTATION="tx.2" ')
    _, aligned, symbolic = elan.parse(text.replace('ID="tx.2" ANN', 'ID="tx.2" PREVIOUS_ANNOTATION="tx.1" ANN')).tiers
    assert (timed(aligned), aligned.untimed) == ([(1, 3, "one two three"), (4, 5, "four")], 1)
    assert timed(symbolic) == [(1, 3, "it goes so")]


@pytest.mark.parametrize(
    "text",
    [
        "tx@Ann\t\t00:00:01.500\t00:00:04.000\t12",
        "tx\tAnn\t00:00:01.500\t1.5\t00:00:04.000\t4.0\t00:00:02.500\t2.5\t12\t",
        "tx\tAnn\t1500\t00:00:01:12\t4000\t00:00:04:00\t12",
        "Ann\t1,5\t4,0\t12",
        "tx@Ann\t\t1.5\t4.0\t2.5\t12\tstory.eaf\tD:/story.eaf",
        "Begin Time - msec\tDuration - msec\ttx@Ann\tft@Ann\n1500\t2500\t12\ttwelve",
        "Begin Time - ss.msec\tEnd Time - ss.msec\ttx@Ann\twords@Ann\n1.5\t2\t12\tone\n2\t4\t12\ttwo",
    ],
)
def test_each_layout_of_elans_export_gives_the_same_segment(text):
    [found] = elan_text.parse(text)
    assert elan_text.is_export(text) and found.tiers[0].segments[0][:4] == (1.5, 4, "12", "Ann")


@pytest.mark.parametrize("times", ["0.5\t2.0\t1.5", "500\t2000\t1500", "0.5\t2.0"])
def test_an_export_without_texts_has_none(times):
    [found] = elan_text.parse(f"The canoe\n\ntx\tAnn\t{times}\t\n")
    assert found.tiers[0].segments == [Segment(0.5, 2, "", "Ann", "tx")]


def test_an_export_may_have_durations_in_place_of_ends():
    [found] = elan_text.parse("tx\t\t0.5\t1.5\ta\ntx\t\t5.0\t1.0\tb\ntx\t\t9.0\t2.0\tc\n")
    assert timed(*found.tiers) == [(0.5, 2, "a"), (5, 6, "b"), (9, 11, "c")]


@pytest.mark.parametrize(
    "entry",
    ["/data/a.flac", "flac -c -d -s /data/a.flac |", "/bin/sox /data/a.flac -r 16000 -c 1 -b 16 -t wav - |",
     "ffmpeg -v error -i '/data/a.flac' -f wav -ar 16000 -ac 1 pipe:1 |",
     "ffmpeg -i /data/a.flac -f wav -ar 16000 -ab 16 -ac 1 - |", "sox -V1 -G /data/a.flac -t wav - channels 1 |",
     "/tools/sph2pipe -f wav -p /data/a.flac |"],
)  # fmt: skip
def test_kaldi_names_a_recording_or_converts_it(entry):
    [found] = kaldi.parse(f"a {entry}", "a so it goes", "", "a a")
    assert (found.media[0].path, found.tiers[0].segments[0][:4]) == ("/data/a.flac", (0, math.inf, "so it goes", ""))


@pytest.mark.parametrize(
    "command", ["sox a.wav -t wav - speed 0.9 |", "sph2pipe -f wav -c 2 a.sph |", "ffmpeg -ss 5 -i a.mp3 - |"]
)
def test_any_other_command_of_kaldi_is_refused(command):
    with pytest.raises(ValueError, match="Hydra runs none"):
        kaldi.parse(f"a {command}", "a so")


def child(name, parent, said=SAID, **attributes):
    return {"name": name, "parent": parent, "texts": [(n, each[2]) for n, each in enumerate(said)], **attributes}


NUMBERS = [(start, end, f"story.{n:03}") for n, (start, end, _) in enumerate(SAID)]
WORDS = [(0.5, 0.9, "she"), (0.9, 1.4, "said"), (1.5, 2.0, "wá"), (3.25, 3.6, "ŋa"), (3.6, 4.0, "bo")]
PHONES = [(n / 10, (n + 1) / 10, "a") for n in range(5, 20)]


@pytest.mark.parametrize(
    ("layers", "name", "speaker"),
    [
        ([{"name": "ref@Ann", "texts": NUMBERS}, child("tx@Ann", "ref@Ann"), child("mb@Ann", "tx@Ann"),
          child("ge@Ann", "mb@Ann", ENGLISH), child("ft@Ann", "ref@Ann", ENGLISH)], "tx@Ann", "Ann"),
        ([{"name": "A_phrase-segnum-en", "participant": "***", "texts": NUMBERS},
          child("A_phrase-txt-pos", "A_phrase-segnum-en"), child("A_word-txt-pos", "A_phrase-segnum-en"),
          child("A_phrase-gls-en", "A_phrase-segnum-en", ENGLISH)], "A_phrase-txt-pos", "A"),
        ([{"name": "Transcription", "texts": SAID}, child("Free Translation", "Transcription", ENGLISH)],
         "Transcription", ""),
        ([{"name": "Ann", "texts": SAID}, child("Ann2", "Ann", ENGLISH, kind="translation")], "Ann", "Ann"),
        ([{"name": "x", "participant": "Ann", "texts": NUMBERS}, child("y", "x", kind="orthT"),
          child("z", "y", ENGLISH, kind="ft-engT")], "y", "Ann"),
        ([{"name": "Ann", "texts": NUMBERS}, child("Mboshi", "Ann")], "Mboshi", "Ann"),
        ([{"name": "K-Spch", "texts": SAID}, {"name": "K-RGU", "texts": LATER}], "K-Spch", "K"),
        ([{"name": "default", "texts": SAID}, {"name": "notes", "texts": LATER}], "default", ""),
        ([{"name": "MB", "texts": SAID}, {"name": "MB - words", "texts": WORDS}, {"name": "x", "texts": PHONES}],
         "MB", "MB"),
        ([{"name": "ref@A", "texts": NUMBERS}, child("po@A", "ref@A"), child("tf@A", "ref@A", ENGLISH),
          child("tn@A", "ref@A", ENGLISH), child("Trad", "ref@A", ENGLISH)], "po@A", "A"),
        ([{"name": "Phrase", "texts": SAID}, {"name": "Phrase-cp", "texts": [(a + 0.1, b, t) for a, b, t in SAID]}],
         "Phrase", ""),
        ([{"name": "Tokenization", "texts": SAID}, {"name": "Phonetization", "texts": ENGLISH},
          {"name": "TokensAlign", "texts": WORDS}, {"name": "MetaInformation", "texts": ENGLISH}], "Tokenization", ""),
    ],
    ids=["Toolbox", "FLEx", "SayMore", "type", "types", "numbered parent", "suffix", "default", "aligned",
         "practical orthography", "copy", "SPPAS"],
)  # fmt: skip
def test_the_transcript_is_found_in_each_tradition(layers, name, speaker):
    [chosen] = tiers.choose(elan.parse(eaf(*layers)).tiers)
    assert chosen.segments == [Segment(*each, speaker, name) for each in SAID]


@pytest.mark.parametrize(
    "layers",
    [
        [{"name": "Mboshi", "texts": SAID}, {"name": "Lingala", "texts": ENGLISH}],
        [{"name": "Mboshi", "texts": SAID}, {"name": "French", "texts": ENGLISH}],
        [{"name": "English", "texts": ENGLISH}],
        [{"name": "orth", "texts": SAID}, child("transcription", "orth", ENGLISH)],
        [{"name": "tx", "texts": []}, {"name": "Lingala", "texts": ENGLISH}],
        [{"name": "Ann", "texts": SAID}, child("Ann2", "Ann", ENGLISH, kind="text")],
        [{"name": "a", "participant": "Ann", "texts": SAID}, {"name": "b", "participant": "Bo", "texts": ENGLISH}],
        [{"name": "Lingala", "texts": ENGLISH}, {"name": "words", "texts": WORDS}],
    ],
)
def test_what_may_be_a_translation_is_asked_about(layers):
    with pytest.raises(tiers.UnclearTiersError) as raised:
        tiers.choose(elan.parse(eaf(*layers)).tiers)
    assert set(raised.value.names) == {each["name"] for each in layers if each["texts"]}


def test_a_translation_is_not_taken_for_want_of_a_transcript_or_by_a_pattern():
    found = elan.parse(eaf({"name": "tx@Ann", "texts": []}, {"name": "ft@Ann", "texts": ENGLISH})).tiers
    assert tiers.choose(found) == tiers.select(found, ["*@Ann"]) == tiers.select(found, ["default-lt"]) == []


@pytest.mark.parametrize("name", ["subtitles", "text", "Ann"])
def test_spoken_numbers_are_no_numbering(name):
    found = praat.parse(textgrid({name: [(n, n + 1, str(n % 10)) for n in range(19)]})).tiers
    assert tiers.choose(found) == found


def test_speakers_may_take_turns_or_interrupt():
    turns = praat.parse(textgrid({"Ann": SAID, "Bo": LATER})).tiers
    listening = elan.parse(eaf({"name": "tx@Ann", "texts": SAID}, {"name": "tx@Bo", "texts": [(1, 1.5, "mhm")]})).tiers
    assert tiers.choose(turns) == turns and tiers.choose(listening) == listening


def test_a_long_segment_is_cut_at_the_longest_pause_of_its_words():
    words = [
        Segment(*each) for each in [(0, 9, "one"), (9, 18, "two"), (20, 28, "three"), (28, 29, "sp"), (29, 40, "four")]
    ]
    long = Segment(0, 40, 'One two, [laughs] "three" four.', "Ann", "tx")
    glosses = Tier("ge", [each._replace(text="gloss") for each in words])
    assert cutting.cut(long, [glosses], 30) == [long]
    assert cutting.cut(long, [glosses, Tier("words", words)], 30) == [
        Segment(0, 18, "One two, [laughs]", "Ann", "tx"),
        Segment(20, 40, '"three" four.', "Ann", "tx"),
    ]


@pytest.mark.parametrize(
    "mark", ["[laughs]", "[door slams]", "[смех]", "(xxx)", "xxx", "XXX", "<unk>", "***", "???",
     "((coughs))", "(0.5)", "{NS}", "(laughter)", "%junk%", "&=laughs", "ipu_12", "(--)", "<<ui>>"]
)  # fmt: skip
def test_a_mark_is_removed(mark):
    assert (marks.remove(f"so {mark} it goes"), marks.remove(f"{mark}."), marks.find(f"a {mark}")) == (
        "so it goes",
        "",
        [mark],
    )


@pytest.mark.parametrize(
    "text", ["[tʰa˥]", "walk[ed] home", "he (my uncle) left", "<se˩> ba", "waxxxa", "what???", "1 < 2 > 0"]
)
def test_speech_is_no_mark(text):
    assert marks.find(text) == []


def test_a_tab_inside_an_exported_text_does_not_cut_it_short():
    lines = ["tx\tAnn\t1.0\t2.0\tone", "tx\tAnn\t3.0\t4.0\ttwo\tthree", "tx\tAnn\t5.0\t6.0\tfour"]
    with pytest.raises(ValueError, match="line 2 has several texts"):
        elan_text.parse("\n".join(lines))


def test_a_label_around_spoken_words_is_removed_without_them():
    text = "so <<fp>uh> it <<laughing> goes on> <<ui>>"
    assert (marks.remove(text), marks.find(text)) == ("so uh it goes on", ["<<fp>", "<<laughing>", "<<ui>>"])
    assert len(marks.blank(text)) == len(text)


@pytest.mark.parametrize("text", ["?", "...", "- -"])
def test_a_transcript_without_a_letter_is_a_mark(text):
    assert marks.find(text) == [text]


@pytest.mark.parametrize(
    ("name", "labels", "count"),
    [("Ann", ["sounding", "silent"], 6), ("who", ["SPEAKER_00", "SPEAKER_01"], 6), ("Channel1", "xs", 30),
     ("speech", ["speech", "non-speech"], 6), ("turns", ["Ann", "Bo", "both"], 30)],
)  # fmt: skip
def test_a_tier_that_only_classifies_the_sound_is_no_transcript(name, labels, count):
    grid = textgrid({name: [(n, n + 1, labels[n % len(labels)]) for n in range(count)]})
    assert tiers.choose(praat.parse(grid).tiers) == []


def test_what_a_detector_has_left_between_the_texts_is_not_speech():
    grid = textgrid({"Ann": [(0, 0.5, "silent"), *SAID, (4, 5, "sounding")], "Bo": [*LATER, (6, 7, "silent")]})
    assert timed(*praat.parse(grid).tiers) == [*SAID, *LATER, (6, 7, "silent")]


def test_the_words_of_webmaus_are_its_transcript():
    [chosen] = tiers.choose(praat.parse(textgrid({"ORT-MAU": WORDS, "KAN-MAU": WORDS, "MAU": PHONES})).tiers)
    assert chosen.segments == [Segment(*each, "", "ORT-MAU") for each in WORDS]


def test_a_listener_is_no_translation_if_the_file_says_that_it_is_a_person():
    heard = [(1, 1.5, "mhm"), (1.6, 1.9, "0.")]
    named = eaf(*({"name": who, "participant": who, "texts": said} for who, said in (("FA1", SAID), ("CHI", heard))))
    for found in (elan.parse(named), praat.parse(textgrid({"Speaker 1": SAID, "Speaker 2": heard}))):
        assert timed(*tiers.choose(found.tiers)) == [*SAID, heard[0]]


@pytest.mark.parametrize(
    ("times", "expected"),
    [("0:0:2.80 --> 0:0:4.570", (2.08, 4.57)), ("0:00:02.8 --> 0:00:04.575", (2.8, 4.575)),
     ("00:00:02:080 --> 00:00:04:570", (2.08, 4.57))],
)  # fmt: skip
def test_the_fraction_of_a_second_is_read_as_its_program_means_it(times, expected):
    assert timed(*subtitles.parse(f"WEBVTT\n\n{times}\nso").tiers) == [(*expected, "so")]


def test_joined_subtitles_keep_nothing_invisible():
    text = srt([(0, 1, r"{Y:i}so\hit")]) + "\ufeff" + srt([(2, 3, "&lrm;-goes\n\u200f-on")]) + "\x1a"
    assert timed(*subtitles.parse(text).tiers) == [(0, 1, "so it"), (2, 3, "goes on")]


@pytest.mark.parametrize(
    ("url", "path"),
    [("file:/./a.wav", "./a.wav"), ("file:/../b/a.wav", "../b/a.wav"), ("file:///b/a.wav", "/b/a.wav"),
     ("file:///C:/a.wav", "C:/a.wav"), ("file:/b/a.wav", "/b/a.wav"), ("./a.wav", "./a.wav")],
)  # fmt: skip
def test_each_version_of_elan_writes_its_links_differently(url, path):
    assert elan.local_path(url) == path
