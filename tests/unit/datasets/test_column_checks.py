"""The exports of collection tools are read as they are meant, or refused with remedies that work as printed."""

import csv
import json
import re
import shlex

import pytest

from harness.lots import to_items
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.jobs.planning import drafting
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.encoders.texts import TextEncoder
from tests.support.ipfs.datasets import Memory, create, named_values

ROWS = 30
NUMBERS = list(range(1, ROWS + 1))
TIMES = [f"2025-04-{n:02} 09:{n + 10}:17" for n in NUMBERS]
PROSE = [f"the bus on line {n} was late once again" for n in NUMBERS]
ANSWERS = {"Your age": [31, 45, 27], "Region": ["north", "south"], "label": ["yes", "no"]}
TEXTS = {"text": PROSE, "label": ["a", "b"]}
PAIRS = {"prompt": PROSE, "completion": ["Sorry."]}
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


def write(path, columns):
    """Write ROWS rows, in which each column repeats its values."""
    rows = [{name: values[n % len(values)] for name, values in columns.items()} for n in range(ROWS)]
    with path.open("w", encoding="utf-8", newline="") as file:
        if path.suffix == ".csv":
            csv.writer(file).writerows([columns, *(row.values() for row in rows)])
        else:
            json.dump(rows, file)
    return path


@pytest.fixture
def read(tmp_path):
    def read(columns, suffix=".json", **options):
        return named_values(create(write(tmp_path / f"a{suffix}", columns), keep_unused=False, **options)[0])

    return read


def remedies(error):
    """Yield the `ReadOptions` fields of each run of options in an error's remedy."""
    for run in re.findall(r"""(?:--[\w-]+ (?:'[^']*'|"[^"]*"|\S+) )+""", error.remedy):
        words = shlex.split(run)
        options = {}
        for flag, value in zip(words[::2], words[1::2], strict=True):
            name = flag[2:].replace("-", "_")
            options[name] = (*options.get(name, ()), value) if getattr(ReadOptions, name) == () else value
        yield options


BOOKKEEPING = {
    "Google Forms": {"Timestamp": [f"2025/04/{n:02} 3:{n + 10}:09 PM GMT+2" for n in NUMBERS]},
    "in Spanish": {"Marca temporal": [f"2025/04/{n:02} 3:{n + 10}:09 p.\xa0m. GMT-5" for n in NUMBERS]},
    "in Japanese": {"タイムスタンプ": [f"2025/04/{n:02} 午後3:{n + 10}:09 GMT+9" for n in NUMBERS]},
    "Microsoft Forms": {"ID": NUMBERS, "Startzeit": TIMES, "Endzeit": TIMES, "E-Mail": ["anonymous"], "Name": [""]},
    "KoboToolbox": {"start": TIMES, "username": ["ann", "bob"], "_id": NUMBERS, "_status": ["web"], "_index": NUMBERS},
    "ODK": {"SubmissionDate": TIMES, "meta-instanceID": NUMBERS, "SubmitterID": [4, 5], "Edits": [0, 1]},
    "REDCap": {"record_id": [1, 2, 3], "redcap_event_name": ["a", "b"], "intake_complete": [2, 1]},
    "Qualtrics": {
        "StartDate": ["Start Date", '{"ImportId":"startDate"}', *TIMES],
        "Duration (in seconds)": ["Duration (in seconds)", '{"ImportId":"duration"}', *NUMBERS],
        "ResponseId": ["Response ID", "{}", *(f"R_{n}" for n in NUMBERS)],
        "LocationLatitude": ["Location Latitude", "{}", *[40.7128] * ROWS],
    },
    "a spreadsheet": {"S.No.": NUMBERS, "RowNumber": NUMBERS, "id_cliente": NUMBERS},
}


@pytest.mark.parametrize("tool", BOOKKEEPING)
def test_the_answers_of_a_survey_are_its_inputs_after_at_most_one_question(read, tool):
    columns = BOOKKEEPING[tool] | ANSWERS
    if tool == "Qualtrics":
        columns["Your age"] = ["How old are you?", "{}", *[31, 45] * ROWS]
    try:
        found = read(columns, ".csv")
    except InvalidDataError as refused:
        found = read(columns, ".csv", **next(remedies(refused)))
    assert [name for name in found if name != "E-Mail"] == list(ANSWERS)
    assert len(found["label"]) == (ROWS - 2 if tool == "Qualtrics" else ROWS)


@pytest.mark.parametrize("space", [" ", "\u00a0", "\u202f"])
def test_numbers_with_spaces_between_their_thousands_are_no_categories(read, space):
    prices = [f"1{space}200", "950", f"2{space}345{space}678,5"]
    assert read({"price": prices} | ANSWERS, ".csv")["price"][:3] == [1200, 950, 2_345_678.5]


def test_a_row_of_units_is_left_out_but_one_odd_value_is_refused(read):
    columns = {"height": ["cm", *NUMBERS[::2] * 2], "mass": ["kg", *NUMBERS[::3] * 3], "label": ["a", "b"]}
    assert read(columns, ".csv")["height"][:2] == [1, 3]
    with pytest.raises(InvalidDataError, match="line 2, column 'height'"):
        read(columns | {"height": ["<0.5", *[1.5] * ROWS], "mass": [3, 4, 5]}, ".csv")


@pytest.mark.parametrize(
    "columns",
    [
        {"year": list(range(1990, 2020)), "shop_id": [1, 2], "weight": [0, 70], "status": ["rejected", "open"]},
        {"timestamp": [f"2025-04-{n:02} 09:00:00" for n in NUMBERS], "device_id": [1, 2], "start": [3, 4]},
        {"pickup_time": TIMES, "latitude": [37.88], "longitude": [-122.23], "rating": [1, 5], "approved": [0, 1]},
        {"location": [560001], "lat_accel": [1.2345], "long_accel": [1.2345], "price_excl": [3, 4]},
        {"longitud": [5.123], "lat_ms": [12.345], "NO": [n / 7 for n in NUMBERS]},
    ],
)
def test_ordinary_columns_are_inputs(read, columns):
    assert list(read(columns | ANSWERS)) == [*columns, *ANSWERS]


@pytest.mark.parametrize(
    ("columns", "outcomes"),
    [
        ({"Nambari": NUMBERS} | ANSWERS, [[*ANSWERS], ["Nambari", *ANSWERS]]),
        ({"Muda": [1_744_000_017 + 61 * n for n in NUMBERS]} | ANSWERS, [[*ANSWERS], ["Muda", *ANSWERS]]),
        ({"Muhuri wa muda": TIMES} | ANSWERS, [[*ANSWERS], ["Muhuri wa muda", *ANSWERS]]),
        ({"Anything else?": PROSE} | ANSWERS, [["Anything else?", "label"], [*ANSWERS]]),
        ({"Comment": PROSE} | ANSWERS, [["Comment", "label"], [*ANSWERS]]),
        ({"pay": [f"${n},000" for n in NUMBERS], "Seen": [f"{n}.5 %" for n in NUMBERS]} | ANSWERS, [[*ANSWERS]]),
        ({"pets": [["cat"], ["cat", "dog"]], "empty": [""]} | ANSWERS, [[*ANSWERS]]),
        ({"Quiz 1": [3.7, 0.8, "-"]} | ANSWERS, [[*ANSWERS]]),
        ({"crp": [3.7, 0.8, "<0.5"]} | ANSWERS, [[*ANSWERS]]),
        ({"title": PROSE} | TEXTS, [[*TEXTS], ["title", *TEXTS]]),
        ({"text": PROSE, "etiqueta": ["a", "b"]}, [["text", "etiqueta"], ["text"]]),
        ({"passage": PROSE} | PAIRS, [["prompt", "passage", "completion"], [*PAIRS]]),
        ({"choices": [["a", "b"]]} | PAIRS, [[*PAIRS]]),
        ({"lat": [1.2345], "long": [2.3456]} | ANSWERS, [[*ANSWERS], ["lat", "long", *ANSWERS]]),
        ({"_id": NUMBERS, "duration": [5, 9, 7]} | ANSWERS, [[*ANSWERS], ["duration", *ANSWERS]]),
        ({"text": PROSE, "accept": [["a"], ["b"]]}, [["text", "accept"], ["text"]]),
    ],
)
def test_each_remedy_settles_a_doubt(read, columns, outcomes):
    with pytest.raises(InvalidDataError) as refused:
        read(columns)
    assert [list(read(columns, **options)) for options in remedies(refused.value)] == outcomes


@pytest.mark.parametrize(
    "columns",
    [
        {"messages": [CHAT], "label": [True, False]},
        {"messages": [CHAT], "feedback": ["thumbs_up", "thumbs_down"]},
        {"messages": [CHAT], "metadata": [{"rating": 5}, {"rating": 2}]},
        PAIRS | {"label": [1, 0]},
        PAIRS | {"train": [None, False]},
        TEXTS | {"weight": [1.0, 0.0]},
        TEXTS | {"consent": ["yes", "no"]},
        TEXTS | {"was_cancelled": [False, True]},
        TEXTS | {"answer": ["accept", "reject"]},
        ANSWERS | {"_id": NUMBERS, "_validation_status": ["Approved", "Not Approved"]},
        ANSWERS | {"exclude": ["", "x"]},
        ANSWERS | {"Exclusion reason": ["", "too fast", "no", "pilot"]},
        ANSWERS | {"include": ["x", ""]},
        ANSWERS | {"consent": ["yes", "no"]},
        ANSWERS | {"split": ["train", "test"]},
    ],
)
def test_flagged_rows_need_a_decision(read, columns):
    with pytest.raises(InvalidDataError, match="marks rows") as refused:
        read(columns)
    # A flag that looks like bookkeeping is also no input, unless the user says so.
    unread = tuple(name for name in columns if name == "_validation_status")
    answers = (options if "use" in options else {"drop": unread} | options for options in remedies(refused.value))
    skipped, *others = (len(read(columns, **options).popitem()[1]) for options in answers)
    assert (skipped, set(others)) == (ROWS // 2, {ROWS})


@pytest.mark.parametrize("suffix", [".json", ".csv"])
@pytest.mark.parametrize(("question", "answer"), [("prompt", "completion"), ("instruction", "output")])
@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        ("label", [True], [False]),
        ("label", ["good"], ["bad"]),
        ("weight", [1.0], [0.0]),
        ("is_correct", [True], [False]),
        ("Correct?", ["Yes", "y"], ["No", "n"]),
        ("isAnswerCorrect", [1], [0]),
        ("has_error", [False], [True]),
        ("rating", ["good"], ["bad", "Very bad", "meh"]),
        ("rating", [3, 4, 5], [1, 2]),
        ("rating", ["5 stars", "4 stars"], ["1 star"]),
        ("score", ["0,9"], ["0,1"]),
        ("user_feedback", ["👍"], ["👎🏽"]),
        ("grade", ["pass"], ["fail"]),
        ("result", ["correct"], ["incorrect"]),
        ("Bewertung", ["gut"], ["schlecht"]),
        ("rank", [1], [2, 3]),
        ("accuracy", [1], [0]),
        ("tag", ["", "good"], ["bad"]),
    ],
)
def test_the_first_remedy_leaves_out_just_the_bad_answers(read, suffix, question, answer, name, good, bad):
    answers = ["Right."] * len(good) + ["Wrong."] * len(bad)
    columns = {question: PROSE, answer: answers, name: good + bad}
    with pytest.raises(InvalidDataError, match="marks rows") as refused:
        read(columns, suffix)
    kept = read(columns, suffix, **next(remedies(refused.value)))
    assert kept[answer] == [each for each in (answers * ROWS)[:ROWS] if each == "Right."]


def test_ratings_in_unknown_words_need_a_decision(read):
    columns = PAIRS | {"rating": ["nzuri", "mbaya"]}
    with pytest.raises(InvalidDataError, match=r"mbaya, nzuri.*--skip-rows rating=VALUE"):
        read(columns)
    assert len(read(columns, skip_rows=("rating=mbaya",))["prompt"]) == ROWS // 2


def test_a_file_of_only_bad_answers_gets_no_advice_to_skip_them_all(read):
    with pytest.raises(InvalidDataError, match="marks rows") as refused:
        read(PAIRS | {"rating": ["bad"]})
    assert list(remedies(refused.value)) == [{"drop": ("rating",)}]


@pytest.mark.parametrize(
    "marks",
    [
        {"label": [True]},
        {"rating": ["good", "excellent"]},
        {"weight": [1]},
        {"topic": ["law", "spam"]},
        {"mood": ["positive", "negative"]},
        {"tools": ["saw"]},
    ],
)
def test_answers_that_nothing_speaks_against_are_read(read, marks):
    assert list(read(PAIRS | marks)) == list(PAIRS)


@pytest.mark.parametrize(
    "flag",
    [
        {"weight": 0},
        {"weight": 0.5},
        {"train": False},
        {"label": False},
        {"mask": True},
        {"rating": "bad"},
        {"is_correct": False},
        {"annotation": {"rating": 1}},
    ],
)
def test_a_flag_on_a_message_is_refused_unless_the_message_is_a_prompt(read, flag):
    marked = [CHAT[0], CHAT[1] | flag]
    with pytest.raises(InvalidDataError, match="message 2: it has"):
        read({"messages": [marked]})
    assert read({"prompt": [[*marked, CHAT[0]]], "completion": [CHAT[1:]]})["completion"][0] == CHAT[1:]


def test_a_mistyped_value_is_no_decision(read):
    with pytest.raises(InvalidDataError, match="no row whose 'train' is 'flase'"):
        read(PAIRS | {"train": [True, False]}, skip_rows=("train=flase",))


def test_a_flag_counts_in_a_second_source(tmp_path):
    files = {"a.csv": TEXTS, "b.csv": TEXTS | {"skip": [0, 1]}}
    sources = {name: str(write(tmp_path / name, columns)) for name, columns in files.items()}
    with pytest.raises(InvalidDataError, match=r"b\.csv: column 'skip'"):
        drafting.gather(Memory(), sources, ReadOptions(), license_name="MIT", report=print)


def annotation(*choices, **fields):
    return {"result": [{"from_name": "label", "value": {"choices": choices}}], **fields}


@pytest.mark.parametrize(
    ("columns", "labels"),
    [
        ({"text": PROSE, "label": [["a, c"], ["b"]]}, ["a, c", "b"]),
        ({"text": PROSE, "label": ["['a']", "['b']"]}, ["a", "b"]),
    ],
)
def test_annotations_become_classes(read, columns, labels):
    assert read(columns)["label"][:2] == labels


def test_a_nested_field_is_a_column_if_the_objects_in_its_list_agree(read):
    path = "annotations.result.value.choices"
    tasks = {"data": [{"text": f"no{n}"} for n in NUMBERS], "annotations": [[annotation("a")] * 2, [annotation("b")]]}
    with pytest.raises(InvalidDataError, match=f"{path}.*--label"):
        read(tasks)
    found = read(tasks, label=path)
    assert (found["data.text"][0], found[path][:2]) == ("no1", ["a", "b"])
    with pytest.raises(InvalidDataError, match="several labels"):
        read(tasks | {"annotations": [[annotation("a"), annotation("b")]]}, label=path)


def write_survey(path, **further):
    """Write 120 rows with three classes, and a column for each function of a row's number and class."""
    columns = {"age": lambda n, _: n * 7 % 61, "region": lambda n, _: "NS"[n % 7 % 2], **further}
    rows = [
        {name: cell(n, "abc"[n % 3]) for name, cell in columns.items()} | {"label": "abc"[n % 3]} for n in range(120)
    ]
    path.write_text(json.dumps(rows))
    return path


@pytest.mark.parametrize(
    "leak",
    [
        lambda _, label: ord(label),
        lambda _, label: int(label == "b"),
        lambda n, label: f"{label} {'xy'[n % 2]}",
        lambda _, label: "drug" if label == "c" else "",
    ],
    ids=["a code", "one class", "a list", "a follow-up question"],
)
def test_a_column_that_gives_the_label_away_needs_a_decision(tmp_path, leak):
    path = write_survey(tmp_path / "a.json", other=leak)
    with pytest.raises(InvalidDataError, match="the label can be read from other,") as refused:
        create(path)
    found = ["other" in named_values(create(path, **options)[0]) for options in remedies(refused.value)]
    assert found == [False, True]


def test_a_good_predictor_is_no_leak(tmp_path):
    path = write_survey(
        tmp_path / "a.json", sign=lambda n, label: label if n % 10 else "a", level=lambda n, c: ord(c) + n / 200
    )
    assert {"sign", "level"} <= named_values(create(path)[0]).keys()


@pytest.mark.parametrize(
    ("labels", "code"), [([0, 1, 2, -1], "-1"), ([1, 2, 99], "99"), ([-1, 1], ""), ([-2, -1, 1], "")]
)
def test_a_code_that_may_stand_for_a_missing_label_causes_a_warning(tmp_path, labels, code):
    path = write(tmp_path / "a.json", {"text": PROSE, "label": labels})
    assert re.findall(r"WARNING.*--skip-rows label=(\S+)", create(path)[1]) == ([code] if code else [])
    if code:
        assert code not in create(path, skip_rows=(f"label={code}",))[0].columns[-1].names


@pytest.mark.parametrize(
    ("columns", "reason"),
    [
        ({"text": PROSE, "label": ['[{"start": 4, "end": 7, "labels": ["X"]}]']}, "spans"),
        ({"text": PROSE, "entities": [[[4, 7, "X"]]]}, "spans"),
        ({"text": PROSE, "label": ["a", '{"choices": ["b", "a"]}']}, "structured annotations"),
        ({"text": PROSE, "spans": [[{"start": 4, "end": 7, "label": "X"}]]}, "spans"),
        ({"text": PROSE, "label": ["a#b", "a", "b"]}, "several labels"),
    ],
)
def test_other_annotations_are_refused(read, columns, reason):
    with pytest.raises(InvalidDataError, match=reason):
        read(columns)


def test_an_empty_list_among_single_classes_needs_a_decision(read):
    columns = {"text": PROSE, "label": [["a"], [], ["b"]]}
    with pytest.raises(InvalidDataError, match=r"no label.*--skip-unlabeled"):
        read(columns)
    assert read(columns, skip_unlabeled=True)["label"][:2] == ["a", "b"]


def test_a_campaign_collects_single_classes_in_lists(tmp_path):
    path = write(tmp_path / "a.json", {"text": PROSE, "label": [["a"], ["b"]]})
    with open_table(path, ReadOptions(), print) as reference, open_table(path, ReadOptions(), print) as submission:
        view = RowView(infer_columns(reference))
        items = to_items(submission, view.columns)
    assert [view.label(item) for item in items[:2]] == [0, 1]


def test_a_response_that_resembles_an_annotation_is_unchanged(read):
    assert read(PAIRS | {"completion": ['{"rating": 4}'], "annotator": [1]})["completion"][0] == '{"rating": 4}'


@pytest.mark.parametrize("history", [[["Hi", "Hello"]], '[["Hi", "Hello"]]', CHAT])
def test_earlier_turns_are_read_from_a_history(read, history):
    assert read(PAIRS | {"history": [history, []]})["history"][:2] == [CHAT, []]


def test_a_history_that_is_a_text_is_not_silently_left_out(read):
    with pytest.raises(InvalidDataError, match=r'--prompt "?prompt,history'):  # Windows needs the quotes
        read(PAIRS | {"history": ["smoker", "none known"]})


def test_a_campaign_collects_system_prompts_and_earlier_turns(tmp_path):
    path = write(tmp_path / "a.json", PAIRS | {"system": ["Be brief.", None], "history": [[["Hi", "Ho"]], []]})
    with open_table(path, ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
        items = to_items(table, view.columns)
    # Otherwise a copy would pass for new with another system prompt.
    assert "Be brief." not in view.prompt_and_reply(items[0])[0]
    pairs = TextEncoder(view, ScoringModels(), items, seed=0).pairs
    assert ("the", "bus") in pairs and ("be", "brief") not in pairs
    assert len(items) == ROWS and view.system_prompts(items[0]) == {"Be brief."}
    assert view.text(items[0]).startswith("Hi\nHo\nthe bus")
