"""The benchmark of a large model has Llama-3.1-8B's shapes, and runs to its end on narrow layers."""

import json
import math
import sys

import pytest

from benchmarks import large_model


def test_the_checkpoint_has_as_many_weights_as_the_published_model():
    shapes = [shape for shard in large_model.shards_of(large_model.LLAMA_8B) for shape in shard.values()]
    assert sum(map(math.prod, shapes)) == 8_030_261_248


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_job_on_narrow_layers_is_paid_and_exported(tmp_path, monkeypatch):
    out = tmp_path / "result.json"
    monkeypatch.setattr(sys, "argv", ["large_model", "--tiny", "--layers=8", "--parts=job", f"--json={out}"])
    assert large_model.main() == 0
    assert len(json.loads(out.read_bytes())["checks"]) == 3
