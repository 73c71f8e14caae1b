"""A small pretrained model is fine-tuned as a paid, audited job, and its export works without Hydra."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from examples.demo.finetune import DEFAULT_MODEL
from tests.support.hub import require_model
from tests.support.paths import ROOT

CLASSIFY = """
import sys
sys.modules["hydra_node"] = sys.modules["peft"] = None
from transformers import AutoModelForSequenceClassification, AutoTokenizer
model = AutoModelForSequenceClassification.from_pretrained(sys.argv[1])
inputs = AutoTokenizer.from_pretrained(sys.argv[1])(sys.argv[2:], padding=True, return_tensors="pt")
print(*(model.config.id2label[index] for index in model(**inputs).logits.argmax(1).tolist()))
"""


def python(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], cwd=ROOT, text=True)


@pytest.mark.smoke
def test_the_job_is_audited_paid_and_exported(tmp_path: Path) -> None:
    require_model(DEFAULT_MODEL)
    lines = python("-m", "examples.demo.finetune", "--out", str(tmp_path / "demo"), "--json").splitlines()
    events = {event["event"]: event for event in map(json.loads, lines)}

    trainers = events["pay"]["items"]
    assert all(each["paid_wei"] == each["owed_wei"] > 0 == each["slashed_wei"] for each in trainers)
    assert len(trainers) == 2
    assert 0.5 < events["before"]["accuracy"] < 0.75, "the output layer is fitted, and the adapters are untrained"
    assert events["after"]["accuracy"] > 0.85 and events["after"]["loss"] < events["before"]["loss"] / 2

    model = Path(events["model"]["folder"])
    log = map(json.loads, (model.parent / "logs" / "validator.jsonl").read_text().splitlines())
    assert [event for event in log if event["event"] == "audited"][-1]["steps"] == 32
    card = (model / "README.md").read_text()
    assert DEFAULT_MODEL in card and "apache-2.0" in card and "Dataset CID: baf" in card
    assert "hydra-node job verify 1" in card and "of the steps in full" in card
    texts = ("my parcel still has not arrived", "the chair is broken")
    assert python("-c", CLASSIFY, str(model), *texts).split() == ["delivery", "damage"]
