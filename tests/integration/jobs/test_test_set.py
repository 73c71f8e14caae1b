"""A wrong test set is refused before anything is paid or trained, and a right one scores the model."""

from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hydra_node import Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions, events
from hydra_node.cli.main import app
from hydra_node.jobs import local

ROWS = "x,town,label\n" + "".join(f"{(n * 37) % 101 + 0.5},{'ns'[n % 3 == 0]},{'ab'[n % 2]}\n" for n in range(60))
RIGHT = "x,town,age,label\n0.25,n,old,a\n7.25,s,young,b\n"


@pytest.fixture
def request_with_test(tmp_path: Path) -> JobRequest:
    (tmp_path / "rows.csv").write_text(ROWS)
    (tmp_path / "test.csv").write_text(RIGHT)
    return JobRequest(data=tmp_path / "rows.csv", test=tmp_path / "test.csv", training=TrainingOptions(steps=2))


@pytest.mark.parametrize(
    ("content", "changes", "message"),
    [
        (RIGHT, {"test": "missing.csv"}, "missing.csv"),
        ("y,town,label\n1,n,a\n", {}, "'x'"),
        ("x,town\n1.5,n\n", {}, "'label'"),
        ("x,town,label\n1.5,n,yes\n2.5,s,no\n", {}, "only classes that training lacks"),
        (RIGHT + "tall,n,old,a\n", {}, "tall"),
        (RIGHT, {"group_by": ["sex"]}, "no column 'sex' to group by"),
        (RIGHT, {"test": "rows.csv"}, "part of the training data"),
    ],
    ids=["no file", "no input", "no label", "other classes", "a bad cell", "no group", "the data itself"],
)
def test_a_wrong_test_set_costs_nothing(request_with_test, tmp_path, monkeypatch, content, changes, message) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(local, "train_alone", lambda *_, **__: pytest.fail("training has begun"))
    Path("test.csv").write_text(content)
    request = replace(request_with_test, **changes)
    client = Client(Config(home=tmp_path / "home"))
    with pytest.raises(HydraError, match=message):
        client.train_locally(request, tmp_path / "out")
    with pytest.raises(HydraError, match=message):
        client.plan_job(request)  # the plan of a paid job, which precedes its escrow


def test_a_file_of_weights_cannot_be_tested(request_with_test, tmp_path) -> None:
    with pytest.raises(HydraError, match="pass a folder as --out"):
        Client(Config(home=tmp_path / "home")).train_locally(request_with_test, tmp_path / "out.safetensors")


def test_a_test_set_is_read_like_the_data_and_changes_nothing_that_is_published(request_with_test, tmp_path) -> None:
    seen: list[events.Event] = []
    client = Client(Config(home=tmp_path / "home"), on_event=seen.append)
    (tmp_path / "test.csv").write_text(RIGHT + "3.25,n,old,\n")
    request = replace(request_with_test, group_by=["age"], columns=ReadOptions(skip_unlabeled=True))
    with_test, without = (client.plan_job(each).spec for each in (request, replace(request, test=None, group_by=())))
    assert (with_test["program"], with_test["dataset"]) == (without["program"], without["dataset"])

    client.train_locally(request, tmp_path / "out")
    [outcome] = [each.outcome for each in seen if isinstance(each, events.Evaluated)]
    assert outcome["overall"]["rows"] == 2 and "age=old" in {each["name"] for each in outcome["slices"]}


def test_the_flags_are_checked_before_training(request_with_test, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    command = ["job", "create", "--local", "--data=rows.csv", "--test=test.csv", "--group-by=sex", "--out=out"]
    assert "no column 'sex'" in str(CliRunner().invoke(app, command).exception)
    assert not Path("out").exists()
