"""What a campaign accepts of the files that contributors submit, and why it rejects the rest."""

import json
import struct
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from string import ascii_lowercase
from typing import Any, NamedTuple

import numpy as np
import pytest

from harness.lots import to_items
from hydra_node.campaigns.prompts import read_prompts
from hydra_node.campaigns.reference import note_duplicates, note_unchecked
from hydra_node.datasets import items
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.coverage import describe_groups
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns, nonblank_items
from hydra_node.protocol.campaigns.wanted_groups import WantedGroup, parse_wants
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.commands import save


class Campaign(NamedTuple):
    """What a campaign without pretrained models scores against."""

    view: RowView
    reference: list[items.Item]
    wants: Sequence[WantedGroup] = ()
    prompts: Prompts | None = None

    def read(self, path: Path) -> tuple[items.Item, ...]:
        with open_table(path, ReadOptions(), print) as table:
            return tuple(item for _, item in nonblank_items(table, self.view))

    def score(self, *paths: Path) -> CampaignScore:
        lots = [RevealedSubmission(number, str(path), self.read(path)) for number, path in enumerate(paths)]
        return score_campaign(self.reference, lots, self.view, seed=0, wants=self.wants, prompts=self.prompts)


def campaign_of(reference: Path | str, *wants: str) -> Campaign:
    """Return the campaign that `campaign create` would derive from a reference set."""
    with open_table(reference, ReadOptions(), print) as table:
        view = RowView(infer_columns(table, wants=wants))
        return Campaign(view, to_items(table, view.columns), parse_wants(wants, view))


def score(campaign: Campaign | Path | str, *paths: Path) -> list[dict[str, Any]]:
    """Return the outcome of each file in a campaign, or in the campaign of a reference set."""
    scored = (campaign if isinstance(campaign, Campaign) else campaign_of(campaign)).score(*paths)
    return [
        {
            "accepted": sum(each.accepted),
            "pay_share": each.score / max(1, scored.score),
            "rejected": dict(Counter(filter(None, each.reasons))),
        }
        for each in scored.submissions
    ]


def write_lines(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def exchanges(count: int) -> list[tuple[str, str]]:
    """Return prompts, and replies that repeat some of their words."""
    random = np.random.default_rng(1)
    vocabulary = ["".join(random.choice(list(ascii_lowercase), 6)) for _ in range(300)]
    return [(" ".join(words[:8]), " ".join(words[4:])) for words in random.choice(vocabulary, (count, 12))]


def conversation(prompt: str, reply: str, system: str = "Be brief.") -> dict[str, Any]:
    turns = {"system": system, "user": prompt, "assistant": reply}
    return {"messages": [{"role": role, "content": content} for role, content in turns.items()]}


@pytest.mark.slow
def test_copies_of_the_reference_earn_nothing(tmp_path: Path) -> None:
    reference, honest = save(tmp_path / "reference.npz", 0, 300), save(tmp_path / "honest.npz", 300, 400)
    first, second = score(reference, Path(honest), Path(save(tmp_path / "copy.npz", 0, 50)))
    assert first["pay_share"] == 1 and second["accepted"] == 0 and second["rejected"]["exact-duplicate"] >= 45


@pytest.mark.slow
@pytest.mark.parametrize("form", [conversation, lambda prompt, reply: {"prompt": prompt, "completion": reply}])
def test_replies_must_fit_their_prompts(tmp_path: Path, form: Any) -> None:
    pairs = exchanges(300)
    lots = {
        "reference": pairs[:150],
        "honest": pairs[150:200],
        "swapped": [(pairs[index][0], pairs[index - 1][1]) for index in range(200, 250)],
        "echo": [(prompt, prompt) for prompt, _ in pairs[250:]],
    }
    paths = [write_lines(tmp_path / f"{name}.jsonl", [form(*pair) for pair in lot]) for name, lot in lots.items()]
    honest, *others = score(*paths)
    assert honest["accepted"] >= 45 and honest["pay_share"] == 1
    assert all(max(each["rejected"], key=each["rejected"].get) == "reply-mismatch" for each in others)


def test_free_duplicates_cannot_vouch_for_wrong_replies(tmp_path: Path) -> None:
    pairs = exchanges(250)
    wrong = [(prompt, reply) for (prompt, _), (_, reply) in zip(pairs[150:200], pairs[200:], strict=True)]
    lots = {"reference": pairs[:150], "alone": wrong, "padded": wrong + pairs[:1] * 200}
    paths = [write_lines(tmp_path / f"{name}.jsonl", [conversation(*pair) for pair in lots[name]]) for name in lots]
    alone, padded = score(*paths)
    assert padded["accepted"] == 0 and padded["rejected"] == alone["rejected"] | {"exact-duplicate": 200}


@pytest.mark.slow
def test_another_system_prompt_does_not_make_a_conversation_new(tmp_path: Path) -> None:
    pairs = exchanges(100)
    reference = write_lines(tmp_path / "reference.jsonl", [conversation(*pair) for pair in pairs])
    copies = [conversation(*pair, system=other) for pair, (other, _) in zip(pairs[:50], pairs[50:], strict=True)]
    assert score(reference, write_lines(tmp_path / "a.jsonl", copies))[0]["accepted"] == 0


@pytest.mark.slow
def test_unlabeled_texts_are_scored(tmp_path: Path) -> None:
    texts = [{"text": prompt} for prompt, _ in exchanges(200)]
    lots = {"reference": texts[:150], "honest": texts[150:], "copies": texts[140:190]}
    paths = [write_lines(tmp_path / f"{name}.jsonl", lot) for name, lot in lots.items()]
    honest, copies = score(*paths)
    assert honest["accepted"] >= 45 and honest["pay_share"] == 1 and copies["accepted"] == 0


@pytest.mark.parametrize(
    ("size", "color"),
    [(size, b"red") for size in (-0.0, -np.nan, np.inf)]
    + [(1, name) for name in (b"red\0x", b" red", b"\xff", b"\x1b[0m", "e\u0301".encode(), "red\u200b".encode())],
)
def test_a_table_row_has_only_one_encoding(tmp_path: Path, size: float, color: bytes) -> None:
    """Otherwise copies could differ in ways that vanish from the dataset."""
    (tmp_path / "a.csv").write_text("size,color,label\n0.1,red,cat\n,blue,dog\n0.6,,dog\n")
    found = campaign_of(tmp_path / "a.csv")
    forged = items.join([struct.pack("<d", size), color, b"cat"])
    assert list(map(found.view.is_well_formed, [*found.reference, forged])) == [True, True, True, False]


@pytest.mark.slow
def test_a_row_with_another_category_is_a_copy(tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    numbers, colors = random.normal(size=(300, 4)), random.integers(3, size=300)

    def save_rows(name: str, indices: range, shift: int = 0) -> Path:
        rows = [dict(zip("abcd", numbers[i], strict=True)) | {"color": "rgb"[colors[i] - shift]} for i in indices]
        return write_lines(tmp_path / f"{name}.jsonl", [row | {"label": int(row["a"] > 0)} for row in rows])

    lots = save_rows("honest", range(200, 300)), save_rows("recolored", range(100), 1)
    honest, recolored = score(save_rows("reference", range(200)), *lots)
    assert honest["accepted"] >= 90 and recolored["accepted"] == 0


def test_wanted_groups_are_counted(tmp_path: Path) -> None:
    reference, honest = save(tmp_path / "reference.npz", 0, 100), save(tmp_path / "honest.npz", 100, 130)
    campaign = campaign_of(reference, "class!=3 +10%")
    scored = campaign.score(Path(honest))
    wanted, *classes = describe_groups(campaign.view, campaign.wants, scored.groups)
    assert (wanted.extra_percent, wanted.reference) == (10, 88)
    assert wanted.submitted == sum(row.submitted or 0 for row in classes if row.group != "3")
    assert sum(row.accepted or 0 for row in classes) == sum(scored.submissions[0].accepted)


def test_duplicates_in_the_reference_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    reference = write_lines(tmp_path / "a.jsonl", [{"size": size, "label": size % 2} for size in range(30)] * 2)
    campaign = campaign_of(reference)
    note_duplicates(print, campaign.view, campaign.reference)
    assert "has 30 duplicates" in capsys.readouterr().out


@pytest.mark.parametrize("last", ["birch", "brich"])
def test_a_class_with_one_example_is_reported(tmp_path: Path, last: str) -> None:
    rows = [{"size": size, "label": label} for size, label in enumerate(["oak", "birch"] * 15 + [last])]
    campaign, notes = campaign_of(write_lines(tmp_path / "a.jsonl", rows)), list[str]()
    note_unchecked(notes.append, campaign.view, campaign.reference, ())
    warnings = [note for note in notes if note.startswith("WARNING")]
    assert ["brich" in each for each in warnings] == ([True] if last == "brich" else [])


def test_only_fitting_answers_to_posted_prompts_are_accepted(tmp_path: Path) -> None:
    rows = [{"question": question, "answer": answer} for question, answer in exchanges(80)]
    reference, prompts = write_lines(tmp_path / "reference.jsonl", rows[:60]), tmp_path / "questions.txt"
    prompts.write_text("\n".join(row["question"] for row in rows[50:]) + "\n\n")
    swapped = [row | {"answer": other["answer"]} for row, other in zip(rows[50:], rows, strict=False)]
    given = [rows[50:], rows[50:], swapped, rows[:30]]
    lots = [write_lines(tmp_path / f"{number}.jsonl", lot) for number, lot in enumerate(given)]
    campaign = campaign_of(reference)
    with open_table(prompts, ReadOptions(by_line=True), print) as table:
        posted = read_prompts(table, campaign.view, campaign.reference)
    results = score(campaign._replace(view=posted.view, prompts=posted), *lots)
    assert [result["accepted"] for result in results] == [30, 30, 0, 0]
