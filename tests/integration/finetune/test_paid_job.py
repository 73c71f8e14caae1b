"""A small pretrained model is fine-tuned as a paid, audited job, and its export works without Hydra."""

import json
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from examples.demo.cluster import with_keys
from hydra_node.models.recipe import TEXT_MODEL
from tests.support.hub import require_model
from tests.support.paths import ROOT

DATA = ROOT / "examples" / "demo" / "requests.csv"
SCHEDULE = (f"--model={TEXT_MODEL}", "--lora=8", "--steps=32", "--batch=32", "--no-early-stopping")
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
    require_model(TEXT_MODEL)
    schedule = with_keys(tmp_path, SCHEDULE, lr=2e-3, validation_split=0.25)
    options = (f"--data={DATA}", f"--out={tmp_path / 'demo.json'}", *schedule)
    report = json.loads(python("-m", "examples.demo", *options, "--json"))

    def logged(name: str, kind: str) -> dict[str, Any]:
        lines = (tmp_path / "demo.files" / "logs" / f"{name}.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind][-1]

    for name in ("ann", "bob"):  # a slashed trainer would have failed the demo
        assert report["paid_wei"][name] == logged(name, "done")["samples"] * logged("sponsor", "plan")["rate_wei"] > 0
    before, after = report["metrics"]["before"], report["metrics"]["after"]
    assert 0.5 < before["accuracy"] < 0.75, "the output layer is fitted, and the adapters are untrained"
    assert after["accuracy"] > 0.85 and after["loss"] < before["loss"] / 2

    model = Path(report["model"])
    assert logged("vera", "audited")["steps"] == 32
    card = (model / "README.md").read_text()
    assert TEXT_MODEL in card and "apache-2.0" in card and "Dataset CID: baf" in card
    assert "hydra-node job verify 1" in card and "of the steps in full" in card
    texts = ("my parcel still has not arrived", "the chair is broken")
    assert python("-c", CLASSIFY, str(model), *texts).split() == ["delivery", "damage"]
    *command, _ = shlex.split(report["command"])
    assert subprocess.check_output([*command, texts[0]], cwd=ROOT, text=True) == "delivery\n"
