"""A request can be planned and trained with an empty home, and gives the model that a paid job would."""

import json
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_model
from torch.nn import functional

from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions, events
from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.enums import Role
from hydra_node.compute.exact.graph import Graph
from hydra_node.compute.spec import Provenance, TrainingSpec
from hydra_node.jobs import local
from hydra_node.p2p.host import Host
from hydra_node.runner import local_training
from tests.support.commands import PASSWORD, Command, client_of, run_in, started, until
from tests.support.model_cards import predictions


def write_rows(path: Path, count: int, seed: int) -> Path:
    points = np.random.default_rng(seed).normal(size=(count, 2))
    rows = [f"{x:.3f},{y:.3f},{'north' if y > 0 else 'south'},{'yes' if x + y > 0 else 'no'}" for x, y in points]
    path.write_text("\n".join(["x,y,region,label", *rows]))
    return path


@pytest.fixture
def table(tmp_path: Path) -> JobRequest:
    data = write_rows(tmp_path / "rows.csv", 300, 1)
    return JobRequest(model="mlp", data=data, training=TrainingOptions(steps=40), early_stopping=False)


@pytest.fixture
def seen() -> list[events.Event]:
    return []


@pytest.fixture
def newcomer(tmp_path: Path, seen: list[events.Event]) -> Client:
    return Client(Config(home=tmp_path / "empty"), on_event=seen.append, confirm=pytest.fail)


def test_a_local_run_exports_and_evaluates_a_model_and_keeps_nothing(newcomer, table, seen, tmp_path, monkeypatch):
    monkeypatch.setattr(Host, "start", lambda *_, **__: pytest.fail("a peer could serve the private rows"))
    exported = newcomer.train_locally(table, tmp_path / "out")
    test = write_rows(tmp_path / "test.csv", 100, 2)
    [outcome] = newcomer.evaluate(tmp_path / "out", test=test, group_by=["region"])
    assert any("south" in each.name for each in outcome.slices)
    assert exported.metrics["after"]["accuracy"] >= 0.9
    assert predictions(tmp_path / "out", [{"x": 2, "y": 1, "region": "north"}]) == ["yes"]
    card = (tmp_path / "out" / "README.md").read_text()
    assert any("worst class with 10+ rows: " in each.message for each in seen)
    assert "own machine" in card and "hydra-node job" not in card and "None" not in card.partition("```")[0]
    assert [each.steps for each in seen if isinstance(each, events.Progress)][-1] == 40
    assert not [each for each in newcomer.config.home.rglob("*") if each.is_file()]


def test_a_local_run_parses_no_graph_twice(newcomer, table, tmp_path, monkeypatch):
    parsed = Counter()
    parse = Graph.from_bytes

    def count(document: bytes) -> Graph:
        parsed[document] += 1
        return parse(document)

    monkeypatch.setattr(Graph, "from_bytes", count)
    # No other test has micro-batches of this size, and so none has left these graphs in memory.
    newcomer.train_locally(replace(table, training=TrainingOptions(steps=10, micro_batch=7)), tmp_path / "out")
    assert set(parsed.values()) == {1}


def test_a_model_classifies_the_kinds_of_data_on_which_it_can_train(newcomer, table, tmp_path):
    newcomer.train_locally(table, tmp_path / "out")
    frame = pd.DataFrame({"x": [2, -2], "y": [1, -1], "region": ["north", "south"]})
    for rows in (frame, datasets.Dataset.from_pandas(frame)):
        assert predictions(tmp_path / "out", rows) == ["yes", "no"]


def test_the_errors_of_a_local_run_speak_of_no_pay_or_publication(newcomer, table, tmp_path):
    with pytest.raises(HydraError, match="exists") as caught:
        newcomer.train_locally(table, tmp_path)
    assert "paid" not in str(caught.value) and "public" not in str(caught.value)


@pytest.mark.slow
def test_a_mistake_in_the_data_does_not_wait_for_torch(tmp_path, monkeypatch):
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "empty"))
    command = ["job", "create", "--dry-run", "--model", "mlp", "--data", "absent.csv"]
    run = subprocess.run(
        [sys.executable, "-Ximporttime", "-m", "hydra_node", *command], capture_output=True, check=False
    )
    assert b"absent.csv does not exist" in run.stderr and b"torch.nn" not in run.stderr


def test_a_local_run_trains_the_sponsors_own_module(newcomer, tmp_path):
    inputs = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)
    module = torch.nn.Linear(3, 1)
    request = JobRequest(
        model=module,
        data={"x": inputs, "y": inputs.sum(axis=1)},
        loss=lambda model, batch: functional.mse_loss(model(batch["x"])[:, 0], batch["y"], reduction="none"),
        training=TrainingOptions(steps=100, lr=0.1),
    )
    newcomer.train_locally(request, tmp_path / "out.safetensors")
    load_model(module, tmp_path / "out.safetensors")
    assert torch.allclose(module.weight, torch.ones(1, 3), atol=0.05)


def test_a_crashed_run_resumes_only_for_the_same_request(newcomer, table, seen, tmp_path, monkeypatch):
    whole = newcomer.train_locally(table, tmp_path / "whole")
    take_step = local_training.take_step

    def crash(model, samples, state):
        if state.step == 7:
            raise MemoryError
        return take_step(model, samples, state)

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(local_training, "CHECKPOINT_SECONDS", 0)
        patch.setattr(local_training, "take_step", crash)
        newcomer.train_locally(table, tmp_path / "resumed")
    newcomer.train_locally(replace(table, training=replace(table.training, lr=0.001)), tmp_path / "other")
    assert not any("resuming" in each.message for each in seen)
    assert newcomer.train_locally(table, tmp_path / "resumed").cid == whole.cid
    assert "resuming after step 7" in map(str, seen)


@pytest.mark.parametrize(
    ("changes", "revision", "continues"),
    [
        ({}, "", True),
        ({"first_gradient": "f" * 64}, "abc", True),
        ({"first_gradient": "f" * 64}, "", False),
        ({"first_gradient": "f" * 64, "provenance": Provenance(model="base", revision="new")}, "abc", False),
        ({"dataset": "other"}, "abc", False),
    ],
)
def test_a_model_that_is_traced_anew_continues_only_its_own_run(
    newcomer, table, tmp_path, changes, revision, continues
):
    planned = newcomer.plan_job(table, local=True).spec
    earlier = TrainingSpec.make(**planned).replace(provenance=Provenance(model="base", revision=revision))
    folder = local._run_folder(tmp_path, table, earlier)
    folder.mkdir()
    local._first_spec(folder, earlier)
    upgraded = earlier.replace(program="traced-anew", **changes)
    assert (local._run_folder(tmp_path, table, upgraded) == folder) == continues
    other_options = replace(table, training=replace(table.training, lr=0.001))
    assert local._run_folder(tmp_path, other_options, upgraded) != folder


def test_personal_data_stops_only_a_job_that_would_publish_it(newcomer, table, tmp_path):
    file = Path(table.data)
    file.write_text(file.read_text().replace("north", "maria.lopez@gmail.com"))
    with pytest.raises(HydraError, match="e-mail"):
        newcomer.plan_job(table)
    assert "they stay on this machine" in str(newcomer.plan_job(table, local=True))


def test_a_dry_run_needs_no_network(newcomer, table):
    plan = newcomer.plan_job(table)
    assert plan.cost_wei is None and plan.slow_link_seconds and plan.spec["steps"] == 40
    assert "--local" in str(plan) or "train_locally" in str(plan)


def test_a_local_run_reads_a_dataset_from_the_wallets_node(tmp_path, table):
    client = Client(Config(home=tmp_path / "empty"))
    from_file = client.plan_job(table, local=True)
    from_cid = client.plan_job(replace(table, data=client.create_dataset(table.data)), local=True)
    assert from_cid.spec["dataset"] == from_file.spec["dataset"]


@pytest.mark.slow
def test_the_command_resumes_after_ctrl_c(table, tmp_path):
    home = tmp_path / "empty"
    job = ("--model", "mlp", "--data", str(table.data), "--steps", "3000", "--no-early-stopping")
    command = ("job", "create", "--local", *job, "--out")
    with started(home, *command, str(tmp_path / "resumed"), confirms=False) as run:
        until(run.stdout, "progress")
        run.send_signal(signal.SIGINT)
        assert run.wait(60) == 130 and "Traceback" not in run.stderr.read()
    resumed, whole = (
        run_in(home, *command, str(tmp_path / name), "--json", password=None, timeout=400)
        for name in ("resumed", "whole")
    )
    assert "resuming after step" in resumed.stderr and "resuming" not in whole.stderr
    assert len({json.loads(each.stdout.splitlines()[-1])["cid"] for each in (resumed, whole)}) == 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_paid_job_with_one_trainer_ends_at_the_same_digest(home: Path, hydra: Command, newcomer, table, tmp_path):
    for name in ("vera", "tom"):
        assert hydra("wallet", "new", name).returncode == 0
        assert hydra("devnet", "fund", name).returncode == 0
    stake(client_of(home, "vera"), Role.VALIDATOR, 600 * 10**18)
    plain = replace(table, spec={"seats": 1})  # a checkpoint holds its spec, and a paid job is planned for a crowd
    quantized = replace(table, links="home", spec={"seats": 1, "codec": "int4"})
    sponsor = Client(Config(home=home, wallet="me"), password=PASSWORD)
    with (
        started(home, "run", "--wallet", "vera", module="hydra_validator"),
        started(home, "stake-and-train", "--wallet", "tom", "--stake", "300", "--follow"),
    ):
        for name, each in (("plain", plain), ("quantized", quantized)):
            request = replace(each, training=replace(each.training, validation_split=0))  # both export the last step
            local = newcomer.train_locally(request, tmp_path / f"local-{name}.safetensors")
            job = sponsor.create_job(
                replace(request, reward=50, training=replace(request.training, min_trainers=1)), wait=True
            )
            paid = job.export(tmp_path / f"paid-{name}.safetensors")
            assert Path(paid.file).read_bytes() == Path(local.file).read_bytes()
            assert paid.cid == local.cid


def test_an_empty_name_is_not_the_current_folder(newcomer, table, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(HydraError, match="expected a name"):
        newcomer.plan_job(replace(table, data=[""]))


@pytest.mark.slow
def test_a_diverged_run_does_not_pass_for_a_success(newcomer, seen, tmp_path):
    request = JobRequest(
        model=torch.nn.Linear(3, 1),
        data={"x": np.random.default_rng(0).uniform(1, 2, size=(200, 3)).astype(np.float32)},
        loss=lambda model, batch: (model(batch["x"])[:, 0] + 9).sqrt(),
        training=TrainingOptions(steps=40, lr=10),
    )
    with pytest.raises(HydraError, match="diverged"):
        newcomer.train_locally(replace(request, early_stopping=False), tmp_path / "out")
    assert "training has diverged" in newcomer.train_locally(request, tmp_path / "stopped").message
    seen.clear()
    newcomer.train_locally(replace(request, training=TrainingOptions(steps=3, lr=10)), tmp_path / "out")
    assert any("no checkpoint beats the start" in each.message for each in seen)
