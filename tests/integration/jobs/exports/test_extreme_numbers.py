"""One huge number in a job's data does not ruin its model."""

from pathlib import Path

import numpy as np
import pytest

from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.datasets.readers import ReadOptions
from tests.support.training.pretrained import save_model


@pytest.mark.slow
def test_a_table_with_a_huge_label_and_a_huge_input_gives_a_good_model(tmp_path: Path) -> None:
    rows = [(size, 2 * size) for size in np.random.default_rng(0).uniform(0, 100, 300)] + [(99.5, 1e12), (1e12, 200.5)]
    (tmp_path / "rows.csv").write_text("size,price\n" + "".join(f"{size},{price}\n" for size, price in rows))
    events = []
    columns, training = ReadOptions(label="price"), TrainingOptions(steps=10)
    request = JobRequest(data=tmp_path / "rows.csv", columns=columns, training=training)

    exported = Client(Config(home=tmp_path / "home"), on_event=events.append).train_locally(request, tmp_path / "model")

    assert exported.metrics["after"]["rmse"] < 20
    assert [each for each in events if "WARNING: column 'price' has 1,000,000,000,000 in row 301" in each.message]


def test_a_text_model_leaves_out_an_extreme_label_and_names_a_doubtful_one(workshop) -> None:
    scores = [*(0.5 + each % 5 for each in range(40)), 100.5, 1e9]
    rows = [{"text": f"good film {index}", "score": score} for index, score in enumerate(scores)]

    drafted = workshop.draft(save_model("bert", workshop.root / "bert"), rows)

    assert 40 in drafted.sample_rows and 41 not in drafted.sample_rows
    assert drafted.recipe.output_scaling == pytest.approx((np.std(scores[:-1]), np.mean(scores[:-1])))
    doubtful, extreme = (each for each in workshop.notes if "column 'score' has" in each)
    assert "100.5 in row 41" in doubtful and "1,000,000,000 in row 42" in extreme and "leaves out 1 row" in extreme
    assert not [each for each in workshop.notes if "recording" in each]
