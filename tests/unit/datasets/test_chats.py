"""Chats are read alike however they are saved, and whatever the reader leaves out of them is named."""

import csv
import io
import json

import numpy as np
import pytest

from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, write_files

PORTS = ["Cádiz", "Lamu", "Kochi", "Apia", "Beira"]


def asked(port):
    return {"role": "user", "content": f'When is the "high" tide\nin {port}?'}


def answered(port):
    return {"role": "assistant", "content": f"In {port}, it's at noon."}


def read(folder, rows, **options):
    data, report = create(write_files(folder, {"rows.jsonl": "\n".join(map(json.dumps, rows))}), **options)
    return list(data), report


def read_csv(folder, rows, **options):
    writer = csv.DictWriter(text := io.StringIO(), list(rows[0]))
    writer.writeheader()
    writer.writerows(rows)
    data, report = create(write_files(folder, {"rows.csv": text.getvalue()}), **options)
    return list(data), report


def read_response(folder, **fields):
    [row], report = read(folder, [{"messages": [asked("Lamu"), {"role": "assistant", **fields}]}])
    return row["messages"][1], report


@pytest.mark.parametrize("write", [json.dumps, repr, lambda each: str(np.array(each))], ids=["json", "pandas", "numpy"])
@pytest.mark.parametrize("names", [("prompt", "completion"), ("messages",), ("dialog",)])
def test_messages_that_are_written_as_text_are_read_as_messages(tmp_path, write, names):
    chats = [[asked(port), answered(port)] for port in PORTS]
    rows = [dict(zip(names, [chat] if len(names) == 1 else [chat[:1], chat[1:]], strict=True)) for chat in chats]
    assert read_csv(tmp_path, [{name: write(cell) for name, cell in row.items()} for row in rows])[0] == rows


@pytest.mark.parametrize("write", [json.dumps, dict])
def test_a_response_may_be_one_message(tmp_path, write):
    rows, _ = read(tmp_path, [{"prompt": "When?", "completion": write(answered(port))} for port in PORTS])
    assert rows[0]["completion"] == [answered("Cádiz")]


def test_messages_that_a_spreadsheet_has_cut_off_are_refused(tmp_path):
    rows = [{"prompt": "When?", "completion": json.dumps([answered(port)])} for port in PORTS]
    rows[2]["completion"] = rows[2]["completion"][:-9]
    with pytest.raises(InvalidDataError, match=r"line 4.*not valid JSON"):
        read_csv(tmp_path, rows)


def test_a_few_messages_among_texts_are_counted(tmp_path):
    rows = [{"prompt": "When?", "completion": each} for each in (*PORTS, json.dumps([answered("Lamu")]))]
    found, report = read(tmp_path, rows)
    assert found == rows and "1 row(s) hold messages" in report


@pytest.mark.parametrize("answer", [[{"role": "pilot", "text": "Ann"}], [{"from": "Lamu"}], [{"role": "user"}]])
def test_other_json_stays_the_text_to_learn(tmp_path, answer):
    rows = [{"prompt": port, "completion": json.dumps(answer)} for port in PORTS]
    assert read(tmp_path, rows)[0] == rows


def test_the_parts_of_a_message_go_where_templates_look_for_them(tmp_path):
    call = {"name": "tide", "arguments": {"port": "Lamu"}}
    parts = [
        {"type": "reasoning", "value": "Hm."},
        {"type": "text", "value": "At "},
        {"type": "output_text", "text": "noon.", "value": None},
        {"type": "tool_call", "value": json.dumps(call)},
    ]
    message, report = read_response(tmp_path, role="Chatbot", content=parts)
    calls = [{"type": "function", "function": call}]
    assert message == {"role": "assistant", "content": "At noon.", "reasoning_content": "Hm.", "tool_calls": calls}
    assert "left out" not in report


@pytest.mark.parametrize("part", [{"type": "image_url", "value": "a"}, {"type": "image_url", "text": None}])
def test_a_part_that_is_no_text_is_named(tmp_path, part):
    with pytest.raises(InvalidDataError, match=r"message 2: .* part of the type 'image_url'"):
        read_response(tmp_path, content=[{"type": "text", "text": "See"}, part])


@pytest.mark.parametrize(
    ("fields", "lost"),
    [
        ({"content": "A", "analysis": "B", "refusal": None}, "analysis (1)"),
        ({"content": "A", "text": "B", "value": "A"}, "text (1)"),
        ({"content": "A", "reasoning": "B", "thinking": "C"}, "reasoning (1)"),
        ({"content": [{"type": "text", "text": "A", "citations": ["B"]}]}, "content.citations (1)"),
    ],
)
def test_the_fields_that_are_left_out_are_named_and_counted(tmp_path, fields, lost):
    message, report = read_response(tmp_path, **fields)
    assert message["content"] == "A" and report.endswith(f"left out, in so many rows: {lost}")


def alpaca(port, layout):
    question, answer = asked(port)["content"], answered(port)["content"]
    return {"instruction": question, "output": answer, "prompt": layout.format(question, answer)}


@pytest.mark.parametrize("layout", ["Q: {0}\nA: {1}", "[INST] {0} [/INST] {1} </s>", "{0} {1}\n### End", "{1}"])
def test_a_prompt_that_holds_the_response_is_asked_about(tmp_path, layout):
    rows = [alpaca(port, layout) for port in PORTS]
    with pytest.raises(InvalidDataError, match=r"'prompt' already holds the response.*--drop prompt"):
        read(tmp_path, rows)
    assert "WARNING" not in read(tmp_path, rows, drop=("prompt",))[1]
    assert "already holds the response" in read(tmp_path, rows, prompt="prompt,instruction", completion="output")[1]


def test_the_only_prompt_may_hold_the_response_too(tmp_path):
    rows = [alpaca(port, "{0} {1}<|im_end|>\n") for port in PORTS]
    with pytest.raises(InvalidDataError, match=r"already holds the response.*--text prompt"):
        read(tmp_path, rows, drop=("instruction",))


def test_a_prompt_that_repeats_another_column_is_reported(tmp_path):
    _, report = read(tmp_path, [alpaca(port, "Q: {0}\nA:") for port in PORTS])
    assert "WARNING: column 'prompt' repeats 'instruction'" in report


def test_a_passage_may_contain_the_answer(tmp_path):
    rows = [{"context": f"We left {port} at dawn.", "question": "From where?", "answer": port} for port in PORTS]
    found, report = read(tmp_path, rows)
    assert found == rows and "WARNING" not in report
