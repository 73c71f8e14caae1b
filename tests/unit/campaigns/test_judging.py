"""How pairs of answers are read, written by models, posted, dealt to judges, and read back from their sheets."""

import csv
from collections import Counter
from types import SimpleNamespace

import pytest

from hydra_node import CampaignRequest
from hydra_node.campaigns import answer_pairs, judging
from hydra_node.campaigns.answer_pairs import PairToJudge
from hydra_node.campaigns.contributing import sheets
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import InvalidOptionError
from hydra_node.protocol.campaigns.prompt_assignment import ANSWERED, PromptAssignment, next_pairs
from tests.support.judging import sums
from tests.support.reviews import write_rows

REQUEST = CampaignRequest(pairs="pairs.csv", groups=["region=Coast, Hills"])


@pytest.fixture
def session(tmp_path):
    notes = []
    return SimpleNamespace(note=notes.append, notes=notes, host_key=None, config=SimpleNamespace(home=tmp_path))


def test_what_is_posted_does_not_depend_on_which_model_wrote_which_answer(session):
    pairs = [PairToJudge(row["prompt"], (row["answer_a"], row["answer_b"]), ("new", "old")) for row in sums(100)]
    swapped = [PairToJudge(prompt, answers[::-1], ("x", "y")) for prompt, answers, _ in pairs[::-1]]
    prompts = judging._post(session, REQUEST, pairs)
    assert prompts == judging._post(session, REQUEST, swapped + pairs)
    assert 30 < sum(prompts.row(at)["answer_a"].startswith("It is") for at in range(100)) < 70
    assert session.notes == ["left out 100 repeated pairs"]


def test_a_file_may_have_conversations_verdicts_and_the_names_of_models(session, tmp_path):
    chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}]
    rows = [{"prompt": chat, "response_a": "So.", "response_b": "No.", "model_a": "x", "model_b": "y", "winner": "tie"}]
    file = write_rows(tmp_path / "arena.jsonl", rows)
    assert answer_pairs.read_pairs(session, REQUEST, str(file)) == [PairToJudge(chat, ("So.", "No."), ("x", "y"))]
    with pytest.raises(InvalidDataError, match="has no pairs of answers"):
        answer_pairs.read_pairs(session, REQUEST, str(write_rows(tmp_path / "plain.jsonl", [{"prompt": "Why?"}])))


def test_one_model_answers_twice_and_useless_pairs_are_counted(session, tmp_path):
    calls = []

    def answer(model, prompts, **options):
        calls.append((model, options["seed"]))
        texts = {"Same?": "Yes", "Empty?": "", "Who?": f"ada{len(calls)}@gmail.com"}
        return [SimpleNamespace(text=texts.get(each, f" Take {len(calls)}\n"), is_complete=True) for each in prompts]

    (tmp_path / "questions.txt").write_text("Why?\nSame?\nEmpty?\nWho?\nWhy?\n")
    request = CampaignRequest(prompts=tmp_path / "questions.txt", answers_from=["7"])
    pairs = answer_pairs.write_pairs(session, request, str(request.prompts), answer)
    assert pairs == [PairToJudge("Why?", ("Take 1", "Take 2"), ("job 7", "job 7"))]
    assert [model for model, _ in calls] == [7, 7] and calls[0][1] != calls[1][1]
    assert sum(each.startswith("left out 1 prompt") for each in session.notes) == 4


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"pairs": "p", "invited_only": False}, "wallets would agree"),
        ({"pairs": "p", "hours": 1}, "cannot be used with answers to judge"),
        ({"pairs": "p", "groups": ["choice"]}, "another name"),
        ({"answers_from": ["1"]}, "needs prompts"),
        ({"prompts": "p", "answers_from": ["1", "2", "3"]}, "one or two"),
        ({"reference": "r", "groups": ["region"]}, "neither"),
    ],
)
def test_a_request_that_makes_no_sense_is_refused(options, error):
    with pytest.raises(InvalidOptionError, match=error):
        CampaignRequest(**options)


def test_people_who_start_at_once_are_dealt_pairs_that_others_get_too():
    places = [PromptAssignment.of_invitation(rank, 30) for rank in range(30)]
    dealt = Counter(index for place in places for index in next_pairs(bytes(1000), 1, place, 20))
    assert set(dealt.values()) == {3}
    assert next_pairs(bytes([6, 0, 4, ANSWERED, 2, 8]), 2, places[0], 9, passed={4}) == [2, 1, 0, 5]


@pytest.fixture
def prompts(session):
    pairs = [PairToJudge(f"=Sum {at}?", (f"- {at}", f'+{at}\n"x", é'), None) for at in range(4)]
    return judging._post(session, REQUEST, pairs)


def read(path, prompts):
    with open_table(path, ReadOptions(), lambda _: None, publishes=True, to_judge=True) as table:
        return list(map(prompts.view.cells, sheets.read_sheet(table, prompts, 5.0)))


@pytest.mark.parametrize("name", ["sheet.csv", "sheet.jsonl"])
def test_a_sheet_gives_the_posted_pairs_whatever_a_spreadsheet_does_to_their_texts(prompts, tmp_path, name):
    rows = [sheets._blank_row(prompts, at) for at in range(4)]
    rows[0] |= {"choice": "B ", "own_answer": "Four", "region": "hills"}
    rows[2] |= {"choice": "tie"}
    sheets.write_sheet(rows, tmp_path / name)
    assert read(tmp_path / name, prompts) == [
        prompts.row(0) | {"choice": "b", "own_answer": "Four", "region": "Hills", "salt": 5},
        prompts.row(2) | {"choice": "tie", "own_answer": "", "region": None, "salt": 5},
    ]
    if name.endswith(".csv"):
        with (tmp_path / name).open(encoding="utf-8-sig", newline="") as file:
            assert not any(cell.startswith(("=", "+", "-")) for row in csv.reader(file) for cell in row)


def test_a_sheet_may_have_its_headings_in_words(prompts, tmp_path):
    row = sheets._blank_row(prompts, 0) | {"choice": "a", "own_answer": "Four", "region": "Hills"}
    reworded = {name.replace("_", " ").capitalize(): cell for name, cell in row.items()}
    [judged] = read(write_rows(tmp_path / "sheet.jsonl", [reworded]), prompts)
    assert (judged["choice"], judged["own_answer"], judged["region"]) == ("a", "Four", "Hills")


def test_a_file_without_the_pairs_names_is_matched_by_its_texts_in_either_order(prompts, tmp_path):
    pair = prompts.row(1)
    swapped = pair | {"answer_a": pair["answer_b"], "answer_b": pair["answer_a"], "choice": "a"}
    [judged] = read(write_rows(tmp_path / "own.jsonl", [swapped]), prompts)
    assert (judged["answer_a"], judged["choice"]) == (pair["answer_a"], "b")


@pytest.mark.parametrize(
    ("cells", "error"),
    [
        ({}, "has no judgment"),
        ({"own_answer": "Four"}, "no choice"),
        ({"choice": "a,b"}, "one of a, b and tie"),
        ({"choice": "a", "pair": "pair-0"}, "no such pair"),
        ({"choice": "a", "own_answer": "Ask ada.lovelace@gmail.com"}, "personal data"),
    ],
)
def test_a_faulty_sheet_is_refused_with_its_cause(prompts, tmp_path, cells, error):
    with pytest.raises(InvalidDataError, match=error):
        read(write_rows(tmp_path / "sheet.jsonl", [sheets._blank_row(prompts, 0) | cells]), prompts)
