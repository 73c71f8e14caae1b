"""Which runs of a command count as the same request."""

from pathlib import Path

from hydra_node.cli.commands.job_create import job_key
from tests.unit.cli.commands.test_help import COMMANDS

CREATE = dict(COMMANDS)["hydra-node", "job", "create"]


def key(data: Path, *options: str) -> str:
    with CREATE.make_context("create", ["--model", "mlp", "--data", str(data), *options]) as context:
        return job_key(context)


def test_only_the_options_and_data_of_the_job_count(tmp_path: Path) -> None:
    (folder := tmp_path / "data").mkdir()
    (folder / "a.csv").write_text("1")
    first = key(folder)
    folder = folder.rename(tmp_path / "moved")
    (folder / ".DS_Store").write_text("")
    assert key(folder, "--yes", "--no-wait", "--json", "--seed", "1", "--listen", "127.0.0.1:1") == first
    others = [key(folder, *each) for each in (("--seed", "2"), ("--request-id", "b"), ("--validation-split", "0"))]
    (folder / "a.csv").write_text("2")
    assert len({first, *others, key(folder), key(folder / "a.csv"), key(tmp_path / "absent")}) == 7
