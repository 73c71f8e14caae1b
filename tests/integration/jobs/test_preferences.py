"""Preference pairs train a tiny language model by DPO as plain torch would, and the report says what it learned."""

import json
import random
import subprocess
import sys

import numpy as np
import pytest
import torch

from examples.demo.cluster import with_keys
from harness.planning import store_program
from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.compute.engine.frozen_stage import split_graph
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface.tasks.text import load_tokenizer
from hydra_node.models.recipe import Task
from tests.support.paths import ROOT
from tests.support.training.pretrained import save_model

PAIR = {"prompt": "Is it far?", "chosen": "No, it is near.", "rejected": "No."}


def polite_pairs(count):
    """People prefer the answer with a's to that with z's, whichever is longer."""
    draw = random.Random(0)
    return [
        {"prompt": f"Q{number}", "chosen": "a" * draw.randint(2, 6), "rejected": "z" * draw.randint(2, 6)}
        | {"region": ("coast", "hills")[number % 2]}
        for number in range(count)
    ]


def save(path, rows):
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


@pytest.fixture
def draft(ipfs, tmp_path):
    def draft(rows, model="llama", **given):
        file, folder, notes = save(tmp_path / "pairs.jsonl", rows), save_model(model, tmp_path / model), []
        data = importing.create(ipfs, str(file), ReadOptions(), license_name="none", report=print)
        options = TrainingOptions(validation_split=0, **given)
        return draft_model(ipfs, str(folder), data, options, notes.append), "\n".join(notes)

    return draft


@pytest.mark.slow
def test_the_gradient_is_that_of_dpo_and_the_reference_is_kept(ipfs, draft, tmp_path):
    drafted, _ = draft([PAIR], beta=0.5)
    model, tokenizer = drafted.module, load_tokenizer(tmp_path / "llama")
    assert drafted.recipe.task is Task.PREFERENCE
    trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
    for each in trained.values():  # at the start, a wrong reference would hardly show
        each.data += 0.1 * torch.randn(each.shape, generator=torch.Generator().manual_seed(each.numel()))

    def margin():
        prompt = tokenizer(f"<user>{PAIR['prompt']}</s><assistant>").input_ids
        answers = [tokenizer(PAIR[name] + "</s>").input_ids for name in ("chosen", "rejected")]
        logits = [model(input_ids=torch.tensor([prompt + each])).logits[0, len(prompt) - 1 : -1] for each in answers]
        chosen, rejected = (a.log_softmax(1)[range(len(b)), b].sum() for a, b in zip(logits, answers, strict=True))
        return chosen - rejected

    with torch.no_grad(), model.disable_adapter():
        reference = margin()
    loss = -torch.nn.functional.logsigmoid(0.5 * (margin() - reference))
    expected = torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(trained.values()))]).numpy()

    program = open_program(ipfs, store_program(ipfs, drafted, TrainingOptions()))
    batch = open_samples(ipfs, program).take(np.zeros(1, np.int64))
    found = FlatModel.of(program).gradient(batch)
    assert abs(loss.item() - np.log(2)) > 0.01 and found.loss == pytest.approx(loss.item(), abs=2e-3)
    assert np.linalg.norm(found.vector - expected) < 0.01 * np.linalg.norm(expected)

    [graphs] = program.graphs.values()
    stages = split_graph(graphs.gradient, program.manifest.encodings)
    assert [view.size for view in stages.frozen.outputs.values()] == [1]
    caching = FlatModel.of(program, states=StateCache(tmp_path / "states"))
    assert {caching.gradient(batch).vector.tobytes() for _ in range(2)} == {found.vector.tobytes()}


def test_what_is_cut_or_skipped_is_counted(draft):
    rows = [PAIR, PAIR | {"prompt": "Why? " * 20}, PAIR | {"chosen": "Yes. " * 20}]
    drafted, notes = draft(rows, max_length=48)
    assert len(drafted.lengths) == 2
    assert "1 row skipped because the prompt fills all 48 tokens" in notes
    assert "1 row truncated to 48 tokens" in notes


def test_a_model_without_a_template_keeps_its_format(draft):
    drafted, notes = draft([PAIR, PAIR | {"system": "Be brief."}], "gpt2")
    assert drafted.recipe.prompt_format == "line"
    assert "1 row whose roles, tools and reasoning are left out" in notes


@pytest.mark.parametrize(
    ("rows", "options", "reason"),
    [
        ([PAIR], {"lora": 0}, "omit --lora 0"),
        ([PAIR], {"task": Task.CAUSAL_LM, "beta": 0.2}, "beta"),
        ([{"prompt": "Is it far?", "completion": "No."}], {"task": Task.PREFERENCE}, "no preference pairs"),
    ],
)
def test_options_that_do_not_suit_pairs_are_refused(draft, rows, options, reason):
    with pytest.raises(HydraError, match=reason):
        draft(rows, **options)


@pytest.mark.slow
def test_dpo_follows_a_chat_job_and_reports_what_it_has_learned(tmp_path):
    client = Client(Config(home=tmp_path / "home"))
    file, base = save(tmp_path / "pairs.jsonl", polite_pairs(300)), save_model("llama", tmp_path / "base")
    chat = TrainingOptions(task=Task.CAUSAL_LM, steps=2, lr=1e-4)
    client.train_locally(JobRequest(model=base, data=file, training=chat), tmp_path / "chat")
    dataset = client.create_dataset(file).cid  # which keeps the region
    request = JobRequest(model=tmp_path / "chat", data=str(dataset), training=TrainingOptions(steps=10, lr=0.01))
    exported = client.train_locally(request, tmp_path / "dpo")

    assert exported.metrics["before"]["accuracy"] == 0.5 and exported.metrics["after"]["accuracy"] > 0.9
    assessment = exported.assessment
    assert assessment["trained"]["value"] > 0.9 and assessment["change"]["reference"]["value"] == 0.5
    pairs = assessment["pairs"]
    assert not pairs["follows_length"] and pairs["longer"]["value"] < 0.7
    assert {each["name"] for each in pairs["groups"]} == {"region=coast", "region=hills"}
    for text in (exported.message, (tmp_path / "dpo/README.md").read_text()):
        assert "always choosing the longer answer" in text and "tokens on average" in text

    test = save(tmp_path / "test.jsonl", polite_pairs(340)[300:])
    start, trained = client.evaluate(tmp_path / "chat", tmp_path / "dpo", test=test, group_by=["region"])
    assert start.overall.score.value == 0.5 and trained.overall.score.value > 0.9 and trained.pairs.likelier_before
    assert {each.name for each in trained.slices} == {"region=coast", "region=hills"}
    [alone] = client.evaluate(tmp_path / "dpo", test=test)
    assert alone.overall.score.value == alone.pairs.likelier.value and not alone.confusion


@pytest.mark.slow
def test_a_paid_job_on_pairs_is_audited(tmp_path):
    file, base = save(tmp_path / "pairs.jsonl", polite_pairs(300)), save_model("llama", tmp_path / "base")
    options = with_keys(tmp_path, (f"--model={base}", "--steps=8", "--no-early-stopping"), lr=0.01)
    command = [sys.executable, "-m", "examples.demo", f"--data={file}", f"--out={tmp_path / 'demo.json'}", "--json"]
    report = json.loads(subprocess.check_output([*command, *options], cwd=ROOT))
    assert report["paid_wei"]["ann"] > 0 and report["paid_wei"]["bob"] > 0
    assert report["metrics"]["after"]["accuracy"] > 0.9
    events = map(json.loads, (tmp_path / "demo.files/logs/vera.jsonl").read_text().splitlines())
    assert [each["steps"] for each in events if each["event"] == "audited"][-1] == 8
