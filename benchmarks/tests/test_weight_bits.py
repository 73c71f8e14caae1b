"""The benchmark of rounded weights, with a tiny model."""

import argparse
import json
from pathlib import Path

import pytest
import torch

from benchmarks import large_model, weight_bits


def test_nf4_has_the_levels_of_its_paper() -> None:
    levels = weight_bits.round_to_nf4(torch.linspace(-1, 1, 64)).unique().tolist()
    assert len(levels) == 16
    assert levels[1::2] == pytest.approx([-0.6962, -0.3949, -0.1848, 0, 0.1609, 0.3379, 0.5626, 1], abs=1e-4)


@pytest.mark.slow
def test_every_contender_learns(tmp_path: Path) -> None:
    config = large_model.LLAMA_8B | large_model.TINY | {"num_hidden_layers": 2}
    model = large_model.write_checkpoint(tmp_path / "model", config)
    rows = [{"prompt": f"What is {n} plus one?", "completion": f"It is {n + 1}."} for n in range(100, 300)]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = argparse.Namespace(data=tmp_path / "chats.jsonl", model=str(model), steps=4, batch=2, test_rows=4)
    losses = {name: value for name, metric, value in weight_bits.figures(tmp_path, arguments) if metric == "loss"}
    start = losses.pop("start")
    assert len(set(losses.values())) == 6 and max(losses.values()) < start
