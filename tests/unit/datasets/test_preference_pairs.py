"""Preference pairs become the same rows whatever their layout, and those that teach nothing are counted and named."""

import csv
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets import preferences
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.exporting.tables import export_parquet
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.readers.table.answer_pairs import read_answer_pairs
from hydra_node.datasets.splitting import split_dataset
from tests.support.ipfs.datasets import create

Q, GOOD, BAD = "When is the high tide in Lamu?", 'At noon, says the "almanac".', "Never.\nGo home."


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


def transcript(*turns):
    return "".join(f"\n\n{('Human', 'Assistant')[index % 2]}: {turn}" for index, turn in enumerate(turns))


PAIR = {"prompt": [user(Q)], "chosen": [assistant(GOOD)], "rejected": [assistant(BAD)]}
PLAIN = {"prompt": Q, "chosen": GOOD, "rejected": BAD}
UNRANKED = {"prompt": Q, "answer_a": BAD, "answer_b": GOOD}
WHOLE = {"chosen": [user(Q), assistant(GOOD)], "rejected": [user(Q), assistant(BAD)]}
LAYOUTS = {
    "texts": PLAIN,
    "headings": {"Prompt": Q, "Chosen Response": GOOD, "Rejected Response": BAD},
    "messages": PAIR,
    "whole dialogues": WHOLE,
    "repeated prompt": {"prompt": Q, "chosen": f"{Q} {GOOD}", "rejected": f"{Q} {BAD}"},
    "ultrafeedback": {"prompt": Q, **WHOLE, "messages": WHOLE["chosen"], "score_chosen": 8, "score_rejected": 2},
    "anthropic": {"chosen": transcript(Q, GOOD), "rejected": transcript(Q, BAD)},
    "rm-static": {"prompt": transcript(Q) + "\n\nAssistant:", "chosen": f" {GOOD}", "rejected": f" {BAD}"},
    "chatml": {
        "prompt": f"<|im_start|>user\n{Q}<|im_end|>\n<|im_start|>assistant\n",
        "chosen": f"{GOOD}<|im_end|>\n",
        "rejected": f"{BAD}<|im_end|>\n",
    },
    "orca": {"system": "", "question": Q, "chosen": GOOD, "rejected": BAD},
    "openai": {
        "input": {"messages": [user(Q)]},
        "preferred_output": [assistant(GOOD)],
        "non_preferred_output": [assistant(BAD)],
    },
    "llama-factory": {
        "conversations": [{"from": "human", "value": Q}],
        "chosen": {"from": "gpt", "value": GOOD},
        "rejected": {"from": "gpt", "value": BAD},
    },
    "swift": {"messages": WHOLE["chosen"], "rejected_response": BAD},
    "stack exchange": {"question": Q, "response_j": GOOD, "response_k": BAD},
    "votes": UNRANKED | {"votes": ["b", "a", "B"]},
    "votes of people": UNRANKED | {"votes": [{"by": "x", "vote": "b"}, {"by": "y", "vote": "a"}, {"vote": "b"}]},
    "counted votes": UNRANKED | {"votes_a": 1, "votes_b": 2},
    "arena": {"conversation_a": WHOLE["rejected"], "conversation_b": WHOLE["chosen"], "winner": "model_b"},
    "one-hot": {"prompt": Q, "response_a": BAD, "response_b": GOOD, "winner_model_a": 0, "winner_model_b": 1},
    "shp": {"history": Q, "human_ref_A": BAD, "human_ref_B": GOOD, "labels": 0},
    "saferlhf": {"prompt": Q, "response_0": BAD, "response_1": GOOD, "better_response_id": 1, "safer_response_id": 0},
    "helpsteer": {"context": [user(Q)], "response1": GOOD, "response2": BAD, "overall_preference": -2},
    "pandalm": {"instruction": Q, "input": "", "response1": BAD, "response2": GOOD}
    | {"annotator1": 2, "annotator2": 0, "annotator3": 2},
    "webgpt": {"question": Q, "answer_0": GOOD, "answer_1": BAD, "score_0": 0.5, "score_1": -0.5},
}


def save(folder, rows, suffix=".jsonl"):
    path = folder / f"pairs{suffix}"
    if suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
    elif suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    else:
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))  # which writes lists as pandas does
            writer.writeheader()
            writer.writerows(rows)
    return path


def read(folder, rows, suffix=".jsonl", **options):
    lines = []
    with open_table(save(folder, rows, suffix), ReadOptions(**options), lines.append) as table:
        columns = table.infer_columns(keep_unused=True)
        return [row for _, row in table.rows(columns)], "\n".join(lines).replace(f"{folder}/", "")


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".parquet"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_pair(tmp_path, layout, suffix):
    [row], report = read(tmp_path, [LAYOUTS[layout]], suffix)
    assert {name: row[name] for name in PAIR} == PAIR
    assert "left out" not in report


def test_earlier_turns_and_the_system_prompt_belong_to_the_prompt(tmp_path):
    earlier = {"system": "Be brief.", "history": [["Hi", "Hello"]]}
    whole = {"chosen": transcript("Hi", "Hello", Q, GOOD), "rejected": transcript("Hi", "Hello", Q, BAD)}
    turns = [user("Hi"), assistant("Hello"), user(Q)]
    assert read(tmp_path, [PLAIN | earlier])[0][0]["prompt"] == [{"role": "system", "content": "Be brief."}, *turns]
    assert read(tmp_path, [whole])[0] == [PAIR | {"prompt": turns}]


def test_two_texts_without_a_prompt_are_divided_after_their_common_words(tmp_path):
    [row], _ = read(tmp_path, [{"chosen": "The sky is green.", "rejected": "The sky is gray."}])
    assert list(row.values()) == [[user("The sky is")], [assistant("green.")], [assistant("gray.")]]


def test_an_answer_keeps_its_indentation(tmp_path):
    [row], _ = read(tmp_path, [PLAIN | {"chosen": "    return 12\n"}])
    assert row["chosen"] == [assistant("    return 12\n")]


def test_ties_and_split_votes_are_counted_and_named(tmp_path):
    votes = (["b"] * 3, ["tie", "tie", "a"], ["a", "b", "tie"], [], ["a", "b", "a"], ["tie"])
    rows, report = read(tmp_path, [UNRANKED | {"votes": each} for each in votes])
    assert [row["chosen"] for row in rows] == [[assistant(GOOD)], [assistant(BAD)]]
    assert "left out 2 row(s) that are ties: pairs.jsonl, line 2, line 6" in report
    assert "left out 1 row(s) that are ambiguous, because no answer has most votes: pairs.jsonl, line 3" in report
    assert "left out 1 row(s) without a verdict: pairs.jsonl, line 4" in report
    assert "kept 1 row(s) whose winner has a majority, but not all votes: pairs.jsonl, line 5" in report
    assert "kept 1 row(s) that rank two answers the other way than an earlier row: pairs.jsonl, line 5" in report


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (PLAIN | {"rejected": f"{GOOD} "}, "with two equal answers"),
        (PLAIN | {"rejected": None}, "with an empty answer"),
        (PLAIN | {"prompt": ""}, "without a prompt"),
        (PLAIN | {"status": "tie"}, "that are ties"),
        (PLAIN | {"score_chosen": 3, "score_rejected": 3}, "that are ties"),
        (PLAIN | {"score_chosen": 3, "score_rejected": 4}, "the rejected answer has the higher score"),
        ({"chosen": transcript(Q, GOOD), "rejected": transcript("Why?", BAD)}, "have different prompts"),
        ({"chosen": transcript(Q, GOOD, "So?", "Go"), "rejected": transcript(Q, BAD, "So?", "Stay")}, "differ before"),
    ],
)
def test_a_row_that_compares_nothing_is_left_out(tmp_path, row, reason):
    rows, report = read(tmp_path, [PLAIN, row])
    assert len(rows) == 1
    assert [line for line in report.splitlines() if reason in line and line.endswith("pairs.jsonl, line 2")]
    with pytest.raises(InvalidDataError, match=f"no pair to learn from, but 1 row.*{reason}"):
        read(tmp_path, [row])


def test_what_is_not_learned_is_named(tmp_path):
    row = UNRANKED | {"answer_b": [assistant(GOOD) | {"rating": 5}], "winner": "b", "model_a": "old", "model_b": "new"}
    [stored], report = read(tmp_path, [row | {"reason": "It answers the question that was asked."}])
    assert (stored["chosen_model"], stored["rejected_model"]) == ("new", "old")
    assert "left out fields of messages, in so many rows: rating (1)" in report
    assert "'reason': not used for training" in report


def test_unclear_verdicts_and_unread_context_are_refused(tmp_path):
    with pytest.raises(InvalidDataError, match="line 1, column 'label': cannot tell which answer '1' means"):
        read(tmp_path, [UNRANKED | {"label": 1}])
    with pytest.raises(InvalidDataError, match="name such a column with --label"):
        read(tmp_path, [UNRANKED | {"pick": "b"}])
    with pytest.raises(InvalidDataError, match="may depend on columns that the model would not read: passage"):
        read(tmp_path, [PLAIN | {"passage": "The tide is high at noon."}])
    with pytest.raises(InvalidDataError, match="column 'consent' marks rows"):
        read(tmp_path, [PLAIN | {"consent": "no"}, PLAIN | {"consent": "yes"}])


def test_options_name_the_columns(tmp_path):
    named = {"prompt": "Frage", "chosen": "gut", "rejected": "schlecht"}
    assert read(tmp_path, [{"Frage": Q, "gut": GOOD, "schlecht": BAD}], **named)[0] == [PAIR]
    assert read(tmp_path, [UNRANKED | {"pick": "b"}], label="pick")[0] == [PAIR]
    assert read(tmp_path, [PLAIN], prompt="prompt", completion="chosen", drop=("rejected",))[0][0]["chosen"] == GOOD
    with pytest.raises(InvalidDataError, match="there is no column 'Frage'"):
        read(tmp_path, [{"gut": GOOD, "schlecht": BAD}], **named)


@pytest.mark.parametrize(
    "row",
    [
        lambda n: {"chosen": n * n, "rejected": 50 - n, "label": "xy"[n % 3 > 0]},
        lambda n: {
            "question": f"Is {n} a number that is even?",
            "answer_a": "2",
            "answer_b": "3",
            "label": "ab"[n % 2],
        },
    ],
)
def test_other_tables_with_such_names_are_no_pairs(tmp_path, row):
    with open_table(save(tmp_path, list(map(row, range(30)))), ReadOptions(), print) as table:
        assert not table.has_pairs


def test_a_model_of_the_chosen_answers_is_tested_on_the_columns_as_they_are(tmp_path):
    wanted = [Column("prompt", "text", "prompt"), Column("chosen", "text", "completion")]
    with open_table(save(tmp_path, [PLAIN]), ReadOptions(), print) as table:
        assert [row for _, row in table.rows(table.columns_like(wanted))] == [{"prompt": Q, "chosen": GOOD}]


def test_pairs_to_judge_keep_their_order_and_need_no_winner(tmp_path):
    rows = [UNRANKED | {"votes": votes} for votes in ([], ["b", "tie"])]
    unjudged, judged = read_answer_pairs(save(tmp_path, rows), ReadOptions(), print)
    assert unjudged[1:] == ([user(Q)], [assistant(BAD)], [assistant(GOOD)], ())
    assert judged.votes == ("b", "tie")
    with pytest.raises(InvalidDataError, match="personal data"):
        read_answer_pairs(
            save(tmp_path, [UNRANKED | {"answer_a": "Write to amani.k@gmail.com"}]),
            ReadOptions(),
            print,
            publishes=True,
        )


def test_a_stored_dataset_has_the_columns_of_trl_and_reads_again_unchanged(tmp_path):
    data, _ = create(save(tmp_path, [UNRANKED | {"winner": "b", "input": "", "dialect": "coast"}]))
    assert data.columns[:3] == preferences.COLUMNS
    export_parquet(data, tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet").to_pylist() == [PAIR | {"dialect": "coast"}]
    again, _ = create(tmp_path / "out.parquet")
    assert list(again) == list(data)


def test_all_pairs_of_a_prompt_are_on_one_side_of_the_split(tmp_path):
    rows = [PLAIN | {"prompt": f"What is {n % 40} squared?", "chosen": f"It is {n}."} for n in range(200)]
    split = split_dataset(create(save(tmp_path, rows))[0], None)
    assert len(split.validation)
    assert set(split.validation % 40).isdisjoint(split.training % 40)


def test_verdicts_that_may_count_from_zero_are_refused(tmp_path):
    rows = [{"prompt": f"{Q} {n}", "response_1": GOOD, "response_2": BAD, "label": n % 2} for n in range(4)]
    with pytest.raises(InvalidDataError, match="0 may mean a tie or the first answer"):
        read(tmp_path, rows)


def test_two_answers_of_any_name_are_ranked_by_the_named_verdict(tmp_path):
    rows = [{"Frage": Q, "Antwort 1": BAD, "Antwort 2": GOOD, "Besser": verdict} for verdict in (2, 0, 1)]
    with open_table(save(tmp_path, rows), ReadOptions(prompt="Frage", label="Besser"), print) as table:
        found = [row["chosen"] for _, row in table.rows(table.infer_columns(keep_unused=False))]
    assert found == [[assistant(GOOD)], [assistant(BAD)]]
