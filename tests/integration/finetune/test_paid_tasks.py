"""Each task runs as a paid job with a pretrained model, and ends where plain transformers does on the same batches.

The sentences are real requests from CLINC150. Their labels are derived by rules.
"""

import asyncio
import csv
import gzip
import itertools
import random
from pathlib import Path

import pytest

from examples.demo.cluster import Cluster, Node
from hydra_node.models.recipe import Task
from tests.support.data import require_data
from tests.support.hub import require_model

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = {
    Task.MULTI_LABEL: MINILM,
}
INTENTS = ("calories", "gas", "oil_change_when", "recipe", "tire_pressure", "traffic")


def table(task: Task) -> list[tuple]:
    with gzip.open(require_data("real/clinc30.csv.gz"), "rt", encoding="utf-8") as file:
        requests = [(row["text"], row["label"]) for row in csv.DictReader(file)]
    requests = [(text, intent) for text, intent in requests if intent in INTENTS and len(text) < 45]
    random.Random(0).shuffle(requests)
    pairs = itertools.pairwise(requests)
    return [("text", "label"), *((f"{a[0]} and {b[0]}", ",".join(sorted({a[1], b[1]}))) for a, b in pairs)]


@pytest.mark.slow
@pytest.mark.parametrize("task", MODELS)
async def test_a_paid_job_matches_plain_transformers(tmp_path: Path, task: Task) -> None:
    from harness.job_data import export
    from harness.plain_finetune import compare
    from tests.support.pipelines import predict

    require_model(MODELS[task])
    with (tmp_path / "rows.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(table(task))
    job = [f"--model={MODELS[task]}", f"--data={file.name}", "--min-trainers=1", "--reward=100 HYDRA"]
    async with Cluster.start(tmp_path, [Node("trainer")], [Node("validator")], cleanup=True) as cluster:
        await cluster.open_job(*job, "--steps=30", "--batch=16", f"--out={tmp_path / 'model'}", validation_split=0.25)
        outcome = await cluster.finish()
        assert (tmp_path / "model").is_dir()
        data = await export(cluster, outcome)

    account = outcome.accounts["trainer"]
    assert account.paid == account.owed > 0 == account.slashed
    assert (data.recipe.task, data.recipe.lora) == (task, 8)
    checks = await asyncio.to_thread(compare, tmp_path, data, lambda name, **figures: print(name, figures), print)
    answers = predict(task, tmp_path / "model", ["how is the traffic", "what is my tire pressure", "find a recipe"])
    print(answers)
    assert all(checks.values()), checks
    assert any(answers)
