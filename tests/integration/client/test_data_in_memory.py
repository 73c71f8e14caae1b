"""DataFrames and Hugging Face datasets work like files, with no chain or wallet."""

from pathlib import Path

import datasets
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_iris

from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest, TrainingOptions
from hydra_node.campaigns import data_sources
from hydra_node.chain.amounts import ETHER
from hydra_node.jobs.create import job_key
from hydra_node.jobs.inputs import resolve_inputs
from hydra_node.storage.datasets import open_source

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


def test_only_equal_rows_find_the_same_job(tmp_path: Path) -> None:
    def key_of(data: pd.DataFrame) -> str:
        request = JobRequest(data=data, test=data[:1])
        return job_key(request, ETHER, resolve_inputs(Client(Config(home=tmp_path)).session, request).identities())

    flowers = load_iris(as_frame=True).frame
    assert key_of(flowers) == key_of(flowers.copy()) != key_of(flowers[1:])


def test_a_dataframe_is_a_campaigns_reference(tmp_path: Path) -> None:
    session = Client(Config(home=tmp_path)).session
    request = CampaignRequest(reference=load_iris(as_frame=True).frame)
    with open_source(session, data_sources.resolve(session, request.reference), request.columns) as table:
        assert (table.name, table.count) == ("the DataFrame", 150)
