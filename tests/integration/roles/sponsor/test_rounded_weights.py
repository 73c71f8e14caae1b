"""A real model that trains with frozen weights of 8 bits ends where plain float32 training does."""

import json

import numpy as np
import pytest

from harness.finetune_job import sample_origins
from harness.job_data import JobData
from harness.plain_finetune import PlainModel
from harness.planning import store_program
from harness.single_process import train_single
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.models import memory_plan, saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface import base_model
from hydra_node.models.options import TrainingOptions
from tests.support.data import require_data
from tests.support.exact.architectures import SMOLLM
from tests.support.hub import require_model

COLUMNS = [Column("question", "text", "prompt"), Column("answer", "text", "completion")]
OPTIONS = TrainingOptions(lora=8, steps=10, batch=4, micro_batch=1, lr=1e-3, validation_split=0.375)


def short_problems(count: int) -> list[dict[str, str]]:
    lines = require_data("real/gsm8k_test.jsonl").read_text(encoding="utf-8").splitlines()
    return [json.loads(line) for line in sorted(lines, key=len)[:count]]


def describe_job(ipfs, program, rows) -> JobData:
    spec = program.spec
    train, validation = sample_origins(ipfs, spec)
    sampler = Sampler(spec.seed, len(train))
    starts = range(0, spec.steps * spec.global_batch, spec.global_batch)
    drawn = [train.draw(sampler, [(start, start + spec.global_batch)]) for start in starts]
    *batches, held_out = (
        [(rows[int(row)], 0) for row in np.ravel(each.tensors["row"])] for each in (*drawn, validation.read_all())
    )
    initial = program.unflatten(program.read_parameters())
    adapters = {name: each for name, each in initial.items() if ".lora_A." in name}
    recipe, trained = saving.read_recipe(program), frozenset(program.shapes())
    return JobData(spec, recipe, program.manifest.max_length, adapters, trained, COLUMNS, batches, held_out)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_export_is_within_1_percent_of_float32(ipfs, tmp_path, monkeypatch):
    rows = short_problems(64)
    require_model(SMOLLM)
    # The range of `memory` in which this small model needs 8 bits is narrow, and moves with every saving.
    monkeypatch.setattr(memory_plan, "lossless_encoding", lambda _: Encoding.INT8)
    draft = draft_model(ipfs, SMOLLM, sharded.write(ipfs, COLUMNS, rows, license_name="MIT"), OPTIONS, print)
    program = open_program(ipfs, store_program(ipfs, draft, OPTIONS))
    assert program.spec.frozen_bytes < 1.1 * program.spec.frozen
    train, validation = open_samples(ipfs, program).split(program.spec)
    saving.save_model(program, train_single(program, train, validation.head(1)).parameters, tmp_path)

    data = describe_job(ipfs, program, rows)
    exported = PlainModel(tmp_path, data).evaluate()["loss"]
    plain = PlainModel(base_model.locate(SMOLLM, print)[0], data)
    start = plain.evaluate()["loss"]
    plain.train(print)
    expected = plain.evaluate()["loss"]
    print(f"held-out loss: {start:.4f} at the start, {expected:.4f} in float32, {exported:.4f} with 8 bits")
    assert expected < 0.95 * start
    assert exported == pytest.approx(expected, rel=0.01)
