"""The datasets that 0.5.0 has stored are pulled whole, and the models that it has exported are evaluated."""

import json
import subprocess

import pyarrow.parquet
import pytest

from hydra_node import Client, Config, HydraError, JobRequest
from hydra_node.system.processes import python_command
from tests.integration.formats import homes
from tests.integration.formats.releases import OldRelease
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(600)]

CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": 3}}}
ROWS = {
    "table": lambda n: {"weight": n + 0.25, "kind": "xyz"[n % 3], "label": "light" if n < 25 else "heavy"},
    "dates": lambda n: {"born": f"1999-07-{n % 28 + 1:02}", "weight": n * 5 % 11 + 0.25, "label": "ab"[n % 3 % 2]},
    "texts": lambda n: {"review": f"{n:06b}".replace("0", "bad ").replace("1", "good ") + "film", "label": "ab"[n % 2]},
    "scores": lambda n: {"text": f"the sentence {n} of all", "label": n / 9},
    "several_labels": lambda n: {"text": f"the sentence {n} of all", "labels": ["x", "y", "z"][n % 3 :]},
    "tagged_words": lambda n: {"tokens": ["Lagos", "is", str(n)], "ner_tags": ["B-LOC", "O", "O"]},
    "earlier_turns": lambda n: {
        "instruction": f"Twice {n}?",
        "output": f"It is {2 * n}.",
        "history": [["Hi", "Hello"]],
    },
    "tool_calls": lambda n: {
        "messages": [
            {"role": "user", "content": f"When is the tide on day {n}?"},
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "content": "noon"},
            {"role": "assistant", "content": "At noon."},
        ]
    },
}


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    for name, row in ROWS.items():
        (folder / f"{name}.jsonl").write_text("\n".join(json.dumps(row(n)) for n in range(60)))
    homes.write_clips(folder / "speech", range(12))
    for kind in ("bert", "whisper"):
        save_model(kind, folder / kind)
    cids = OldRelease.unpack("0.5.0", folder / "sources").run("files_0_5.py", folder)
    return folder, Client(Config(home=folder / "home")), cids


@pytest.mark.parametrize("name", ROWS)
def test_a_dataset_is_pulled_as_that_release_exported_it(written, name, tmp_path):
    folder, client, cids = written
    expected = pyarrow.parquet.read_table(folder / f"{name}.parquet")
    client.dataset(cids[name]).export(tmp_path / "published")
    found = pyarrow.parquet.read_table(tmp_path / "published/train.parquet")
    assert found.to_pylist() == expected.to_pylist() and len(found) == 60
    assert found.schema.metadata == expected.schema.metadata


def test_a_sealed_dataset_is_pulled_without_entering_the_block_store(written, tmp_path):
    folder, client, cids = written
    rows = homes.pull(client, cids["sealed"], tmp_path)
    assert [(row["text"], row["labels"]) for row in rows] == [("first", [0, 1]), ("third", [1])]
    assert not homes.holders(folder / "home", b"third")


def test_a_job_on_a_task_that_is_gone_says_what_to_do(written):
    _, client, cids = written
    with pytest.raises(HydraError, match=r"a tag for each word.*dataset pull"):
        client.plan_job(JobRequest(data=cids["tagged_words"]), local=True)


def test_an_exported_network_is_scored_by_the_answers_of_its_own_weights(written):
    folder, client, _ = written
    [outcome] = client.evaluate(folder / "table-model", test=folder / "table.jsonl")
    assert outcome.overall.rows == 60 and outcome.overall.score.value > 0.9


def test_an_exported_transformer_is_scored_like_its_own_script(written):
    folder, client, _ = written
    [outcome] = client.evaluate(folder / "texts-model", test=folder / "texts.jsonl")
    rows = [ROWS["texts"](n) for n in range(60)]
    code = "import runpy, sys; sys.argv.append('a'); predict = runpy.run_path('predict.py')['predict']\n"
    code += f"print(*map(predict, {[row['review'] for row in rows]}))"
    answers = subprocess.check_output(python_command("-c", code), cwd=folder / "texts-model", text=True).split()[1:]
    right = [answer == row["label"] for answer, row in zip(answers, rows, strict=True)]
    assert outcome.overall.rows == 60 and outcome.overall.score.value == pytest.approx(sum(right) / 60)


def test_an_exported_recognizer_with_a_short_window_is_scored(written):
    folder, client, _ = written
    assert json.loads((folder / "speech-model/config.json").read_text())["max_source_positions"] < 1500
    [outcome] = client.evaluate(folder / "speech-model", test=folder / "speech")
    assert (outcome.metric, outcome.overall.rows) == ("character error", 12)
