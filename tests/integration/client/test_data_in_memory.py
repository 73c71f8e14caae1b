"""DataFrames and Hugging Face datasets work like files, with no chain or wallet."""

from pathlib import Path

import datasets
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_iris

from hydra_node import Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions
from hydra_node.datasets.readers.frames import to_frame
from hydra_node.evaluation.holdout import Holdout
from hydra_node.roles.sponsor.jobs import records

pytestmark = pytest.mark.slow
TRAINING = TrainingOptions(steps=3)


def test_a_dataframe_gives_the_dataset_and_the_model_of_its_file(tmp_path: Path) -> None:
    flowers = load_iris(as_frame=True).frame.sample(frac=1, random_state=0)
    train, test = flowers[:120], flowers[120:]
    file = tmp_path / "train.csv"
    train.to_csv(file, index=False)
    client = Client(Config(home=tmp_path / "home"))
    assert client.create_dataset(train).cid == client.create_dataset(file).cid
    for name, data in (("a", train), ("b", file)):
        client.train_locally(JobRequest(model="mlp", data=data, test=test, training=TRAINING), tmp_path / name)
    assert (tmp_path / "a/model.safetensors").read_bytes() == (tmp_path / "b/model.safetensors").read_bytes()
    with pytest.raises(HydraError, match="part of the training data"):
        client.plan_job(JobRequest(model="mlp", data=[train, test], test=test))


def test_a_module_takes_a_dataset_as_its_samples(tmp_path: Path) -> None:
    samples = datasets.Dataset.from_dict({"x": [[row / 64, 1.0] for row in range(64)]}).with_format("torch")
    request = JobRequest(
        model=torch.nn.Linear(2, 1), data=samples, loss=lambda model, batch: model(batch["x"]).sum(1), training=TRAINING
    )
    plan = Client(Config(home=tmp_path)).plan_job(request, local=True)
    assert plan.train_samples + plan.validation_samples == 64


def test_test_sets_stay_off_the_disk_and_do_not_accumulate(tmp_path: Path) -> None:
    jobs = [bytes([number]) for number in range(records.KEPT_FRAMES + 1)]
    for job in jobs:
        frame = to_frame(pd.DataFrame({"text": [f"private {job.hex()}"]}))
        records.save_holdout(tmp_path, job, Holdout(frame, (), ReadOptions()))
    held = [bool(records.load_holdout(tmp_path, job).source.splits) for job in jobs]
    assert held == [False] + [True] * records.KEPT_FRAMES
    assert not any(b"private" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
