"""Which runs of a command count as the same request."""

from pathlib import Path
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from examples.demo.cluster import with_keys
from hydra_node import Client, JobRequest, PaymentOptions, ReadOptions, TrainingOptions
from hydra_node.campaigns.data_sources import as_list
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.main import app as node
from hydra_node.jobs.create import job_key
from tests.unit.cli.commands.test_help import COMMANDS

CREATE = dict(COMMANDS)["hydra-node", "job", "create"]


def made_of(*arguments: str) -> JobRequest:
    """Return the request that `job create` makes of its arguments."""
    with patch.object(Client, "create_job") as create_job, CREATE.make_context("create", list(arguments)) as context:
        CREATE.invoke(context)
    request: JobRequest = create_job.call_args.args[0]
    return request


def key_of(*arguments: str) -> str:
    request = made_of(*arguments)
    return job_key(request, HYDRA_TOKEN, as_list(request.data))


def key(data: Path, *options: str) -> str:
    return key_of("--model", "mlp", "--data", str(data), *options)


def test_only_the_options_and_data_of_the_job_count(tmp_path: Path) -> None:
    (folder := tmp_path / "data").mkdir()
    (folder / "a.csv").write_text("1")
    first = key(folder)
    folder = folder.rename(tmp_path / "moved")
    (folder / ".DS_Store").write_text("")
    assert key(folder, "--yes", "--no-wait", "--json", "--seed", "1", "--listen", "127.0.0.1:1") == first
    from_files = [with_keys(tmp_path, [], request_id="b"), with_keys(tmp_path, [], validation_split=0)]
    others = [key(folder, *each) for each in (("--seed", "2"), *from_files)]
    (folder / "a.csv").write_text("2")
    assert len({first, *others, key(folder), key(folder / "a.csv"), key(tmp_path / "absent")}) == 7


def test_a_folder_named_like_a_built_in_model_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    first = key(tmp_path / "a.csv")
    (tmp_path / "mlp").mkdir()
    (tmp_path / "mlp" / "model.safetensors").write_text("exported")
    assert key(tmp_path / "a.csv") == first


def test_python_finds_the_job_of_the_same_command(tmp_path: Path) -> None:
    request = JobRequest(
        model="mlp",
        data=tmp_path,
        reward=5,
        training=TrainingOptions(epochs=2),
        columns=ReadOptions(drop=[]),
        payment=PaymentOptions(min_stake="0.10"),
    )
    assert job_key(request, HYDRA_TOKEN, [str(tmp_path)]) == key(
        tmp_path, "--reward=5.0 HYDRA", "--epochs=2.0", "--min-stake=0.1"
    )


def test_a_test_set_among_the_training_files_is_refused(tmp_path: Path) -> None:
    command = ["job", "create", "--dry-run", f"--data={tmp_path}", f"--test={tmp_path / 'test.csv'}"]
    assert "is part of the training data" in str(CliRunner().invoke(node, command).exception)


def test_every_source_counts(tmp_path: Path) -> None:
    (more := tmp_path / "more.csv").write_text("1")
    both = key(Path("campaign:1"), f"--data={more}")
    more.write_text("2")
    assert len({both, key(Path("campaign:1"), f"--data={more}"), key(Path("campaign:1")), key(more)}) == 4
