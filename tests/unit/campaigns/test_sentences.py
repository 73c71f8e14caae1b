"""A file of sentences and a number of hours become a campaign's prompts and its size."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node import CampaignRequest, HydraError
from hydra_node.campaigns.create import plan_for_host
from hydra_node.campaigns.prompts import SPEECH_VIEW, count_recordings, open_prompts
from hydra_node.campaigns.sentences import SentenceFinding, reading_seconds, screen_sentences
from hydra_node.chain.rpc.greeting import HostResources
from hydra_node.datasets.audio import SAMPLE_RATE
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import ReadOptions
from hydra_node.protocol.campaigns.capacity import Capacity
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView

PLAIN = ["The rain has stopped.", "We, too, walked to the market.", '"Come in," said my aunt.']
GIGABYTE = 10**9


def post(file: Path, text: str, *, details: bool = False) -> tuple[Prompts, str]:
    """Return the prompts of a file, and what the sponsor is told."""
    file.write_text(text, encoding="utf-8", newline="")
    notes: list[str] = []
    session: Any = SimpleNamespace(note=notes.append, config=SimpleNamespace(home=file.parent))
    prompts = open_prompts(session, str(file), ReadOptions(), SPEECH_VIEW, (), details=details)
    return prompts, "\n".join(notes)


@pytest.mark.parametrize(
    ("sentence", "finding"),
    [
        ("the  RAIN has stopped", SentenceFinding.COPY),
        ("* * *", SentenceFinding.NO_LETTERS),
        ("and then it went on " * 20, SentenceFinding.TOO_LONG),
        ("我们明天去市场" * 12, SentenceFinding.TOO_LONG),
        ("She is ৪২ now.", SentenceFinding.NUMERAL),
        ("Take ½ of it.", SentenceFinding.NUMERAL),
        ("Ask Dr. Bello.", SentenceFinding.ABBREVIATION),
        ("She works for the UN now.", SentenceFinding.ABBREVIATION),
        ("Salt & pepper.", SentenceFinding.ABBREVIATION),
        ("See www.example.org today.", SentenceFinding.ADDRESS),
        ("Дождь кончился.", SentenceFinding.OTHER_SCRIPT),
        ("Ọ̀rẹ́ mi ń bọ̀ ní ọ̀la.", None),
        ("Oʻzbek tili, ǃkhoe and ŋa!", None),
        ("It is so. We go now.", None),
        ("M4 goi1 nei5 bong1 ngo5.", None),
        ("Ka³ta¹⁴ ndi⁴ ña¹.", None),
        ("nei5 jau5 42 go3", SentenceFinding.NUMERAL),
        ("Take B12.", SentenceFinding.NUMERAL),
        ("It rains.\tmy own", SentenceFinding.TAB),
    ],
)
def test_a_sentence_is_judged_beside_the_rest(sentence: str, finding: SentenceFinding | None) -> None:
    rest = [*PLAIN, *(f"They sell {each}." for each in ("rice", "fish", "yams"))]
    assert screen_sentences([*rest, sentence]) == [*[None] * len(rest), finding]


def test_one_sentence_takes_about_as_long_in_any_script() -> None:
    translations = [
        "Tomorrow we are going to the market together.",
        "明天我们一起去市场买东西。",
        "あしたはいっしょに市場へ行きます。",
        "내일 우리는 함께 시장에 갑니다.",
        "غدا سنذهب معا إلى السوق الكبير.",
        "कल हम सब साथ में बाज़ार जा रहे हैं।",
        "ነገ አብረን ወደ ገበያ እንሄዳለን።",
    ]
    assert all(3.5 < reading_seconds(each) < 6 for each in translations)
    assert not any(finding for each in translations for finding in screen_sentences([each]))


@pytest.mark.parametrize("tone", ["3", "55", "214", "³⁵"])
def test_tone_digits_take_no_time_to_read(tone: str) -> None:
    syllables = ["wo", "men", "lǜ", "tian"] * 7
    toned = " ".join(each + tone for each in syllables)
    assert reading_seconds(toned) == reading_seconds(" ".join(syllables))
    assert screen_sentences([toned]) == [None]


@pytest.mark.parametrize(
    ("typed", "right"),
    [("Yeswa a\u03b3i", "Yeswa aɣi"), ("Вӑл \u00e7ырать", "Вӑл ҫырать"), ("Tem \u043e livro", "Tem o livro")],
)
def test_a_letter_of_another_script_is_named_however_frequent(typed: str, right: str) -> None:
    sentences = [f"{each} {right.split(maxsplit=1)[0] * count}" for count, each in enumerate([typed, right] * 3, 1)]
    assert screen_sentences(sentences) == [SentenceFinding.OTHER_SCRIPT, None] * 3


@pytest.mark.parametrize(
    "sentences",
    [["Pada kiša.", "Пада снег."], ["Это Google-карта.", "Где мой iPhone?"], ["我用iPhone。", "ฉันใช้iPhone"]],
)
def test_two_scripts_may_share_a_file_or_a_sentence(sentences: list[str]) -> None:
    assert not any(screen_sentences(sentences))


@pytest.mark.parametrize("lines", [["Sentence\tsource", *(f"{each}\tme" for each in PLAIN)], ["sentence", *PLAIN]])
def test_a_sheet_that_was_saved_as_text_gives_only_its_sentences(tmp_path: Path, lines: list[str]) -> None:
    assert sorted(post(tmp_path / "sheet.txt", "\r\n".join(lines))[0].sentences) == sorted(PLAIN)


def test_a_quotation_across_sentences_is_refused_with_a_remedy_that_works(tmp_path: Path) -> None:
    sentences = ['"Come here.', "The rain is coming.", 'Shut the door."', "I went."]
    text = "\n".join(["sentence", *sentences])
    with pytest.raises(HydraError, match=r"line 2: a quotation mark joins.*as \.txt"):
        post(tmp_path / "story.csv", text)
    assert sorted(post(tmp_path / "story.txt", text)[0].sentences) == sorted(sentences)


def test_findings_name_their_lines_and_no_sentence_is_changed(tmp_path: Path) -> None:
    numbered = [f"Bus {number} is late." for number in range(5)]
    text = "\r\n".join([PLAIN[0], "", PLAIN[0].upper(), "None", *numbered, "so long " * 300])
    prompts, notes = post(tmp_path / "sentences.txt", text)
    assert sorted(prompts.sentences) == sorted([PLAIN[0], "None", *numbered])
    assert re.findall(r"line (\d+):", notes) == ["3", "5", "6", "7", "10"]
    assert "have numerals (5)" in notes and "--details" in notes
    assert "line 9: Bus 4 is late." in post(tmp_path / "sentences.txt", text, details=True)[1]


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("one.csv", ["gbolohun", PLAIN[0], f'"{PLAIN[1]}"', '"""Come in,"" said my aunt."']),
        ("one.tsv", ["sentence", *PLAIN]),
        (
            "validated_sentences.tsv",
            ["sentence_id\tsentence\tsource", *(f"a{len(each)}\t{each}\tme" for each in PLAIN)],
        ),
    ],
)
def test_a_table_of_sentences_works_too(tmp_path: Path, name: str, lines: list[str]) -> None:
    prompts, notes = post(tmp_path / name, "\n".join([*lines, lines[1]]))
    assert sorted(prompts.sentences) == sorted(PLAIN) and "line 5:" in notes


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("a.txt", "1\n2\n...", "no sentence"),
        ("a.txt", "Go\tme\nCome\t", "has tabs.*heading 'sentence'"),
        ("a.csv", "a,b\nx,y", "heading 'sentence'"),
    ],
)
def test_a_file_without_sentences_is_refused(tmp_path: Path, name: str, text: str, reason: str) -> None:
    with pytest.raises(HydraError, match=reason):
        post(tmp_path / name, text)


@pytest.mark.parametrize("words", [1, 15, 33])
def test_a_slow_reader_can_finish_the_longest_sentence(tmp_path: Path, words: int) -> None:
    prompts, _ = post(tmp_path / "sentences.txt", "Yes\n" + "rain " * words)
    seconds = prompts.answer_columns[0].shape[0] / SAMPLE_RATE
    assert 2 * reading_seconds("rain " * words) <= seconds <= 30


def test_hours_become_recordings_and_a_short_file_is_named(tmp_path: Path) -> None:
    prompts, _ = post(tmp_path / "sentences.txt", "\n".join(PLAIN))
    notes: list[str] = []
    wanted = count_recordings(prompts, 1, notes.append)
    assert wanted == pytest.approx(3600 / 3.4, rel=0.1)
    assert f"write {-(-wanted // 3):,} sentences" in notes[1]


@pytest.mark.parametrize("item_bytes", [50_000, 160_000], ids=["the reservation decides", "the copies decide"])
def test_the_hours_that_a_refusal_names_fit_the_host(item_bytes: int) -> None:
    def plan(hours: float, disk: int = 2 * GIGABYTE) -> Capacity:
        host = HostResources(memory=10**12, disk=disk)
        request = CampaignRequest(prompts="sentences.txt", hours=hours)
        return plan_for_host(host, request, Capacity(SPEECH_VIEW, 0, 0, 0), round(720 * hours), item_bytes)

    with pytest.raises(HydraError, match="of the host's disk") as refusal:
        plan(50)
    (hours,) = map(float, re.findall(r"--hours ([\d.]+)", str(refusal.value)))
    assert max(plan(hours).disk_bytes, 3 * 720 * hours * item_bytes) < 2 * GIGABYTE
    plan(hours, disk=round(1.95 * GIGABYTE))  # the host's disk fills a little before the command is repeated
    with pytest.raises(HydraError):
        plan(1.25 * hours)


def test_a_laptop_takes_fifty_hours_in_submissions_of_five_clips() -> None:
    laptop = HostResources(memory=3 * GIGABYTE, disk=30 * GIGABYTE)
    view = RowView((Column("audio", "audio", shape=(30 * 16_000,)), *SPEECH_VIEW.columns[1:]))
    request = CampaignRequest(prompts="sentences.txt", hours=50)
    capacity = plan_for_host(laptop, request, Capacity(view, 0, 0, 0, {"encoder": 151_000_000}), 36_000, 160_000)
    capacity.check(48 * 3600)
    assert capacity.max_submissions >= 2 * 36_000 / 5


@pytest.mark.parametrize(
    ("options", "reason"), [({}, "needs sentences"), ({"prompts": "a.txt", "languages": ["Yoruba"]}, "en or sw")]
)
def test_an_incomplete_request_is_refused(options: dict[str, Any], reason: str) -> None:
    with pytest.raises(HydraError, match=reason):
        CampaignRequest(hours=1, **options)
