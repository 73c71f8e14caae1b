"""Every option takes effect, or the user is told that it does not."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.core import TyperOption
from typer.testing import CliRunner

from hydra_node.cli.main import app as node
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.devnet.network import Devnet
from hydra_node.errors import HydraError
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import Task
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.submissions import read_items
from tests.unit.cli.commands.test_help import COMMANDS

CAMPAIGN = "campaign create --reward=1 --reference"


@pytest.fixture(autouse=True)
def _among_small_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path))
    Path("texts.json").write_text(json.dumps([{"text": "a", "note": "b"}]))
    Path("table.csv").write_text("x,label\n0.5,a\n1.5,b\n")
    Path("photo.png").touch()


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=[" ".join(path) for path, _ in COMMANDS])
def test_a_second_value_is_refused(path: tuple[str, ...], command: Any) -> None:
    for option in command.params:
        if not isinstance(option, TyperOption) or option.multiple or (option.is_flag and not option.secondary_opts):
            continue
        twice = (
            [*option.opts, *option.secondary_opts] if option.is_flag else [f"{option.opts[0]}=1", option.opts[-1], "2"]
        )
        with pytest.raises(Exception, match=f"{option.opts[0]} .*more than once"):
            command.make_context(path[-1], twice)


@pytest.mark.parametrize(
    ("app", "arguments", "reason"),
    [
        (node, "job create --steps=1 --epochs=1", "--epochs cannot be used with --steps"),
        (node, "deploy out --set=a=1 --set=a=2", "a is set more than once"),
        (node, "deploy out --set=token=1 --token=2", "--set cannot choose the token"),
        (node, "gateway --commission=5", "no effect without --stake"),
        (node, "devnet up --wallet=ada", "no effect without --trainers"),
        (node, "devnet up --bare --trainers=1", "cannot be used with --bare"),
        (node, "devnet up --chain=embedded", "created with --chain anvil"),
        (node, "volunteer start --no-train --stake=5", "cannot be used with --no-train"),
        (node, "volunteer start --foreground", "--foreground needs --no-train"),
        (node, f"{CAMPAIGN} texts.json --scale=2", "--scale has no effect"),
        (node, f"{CAMPAIGN} texts.json --label-kind=category", "no labels"),
        (node, f"{CAMPAIGN} texts.json --text=text --image=note", "cannot be used with --image"),
        (node, f"{CAMPAIGN} texts.json --messages=text --prompt=note", "cannot be used with --prompt"),
        (node, f"{CAMPAIGN} texts.json --completion=text --prompt=text", "the same column"),
        (node, f"{CAMPAIGN} table.csv --image-size=8", "--image-size has no effect"),
        (node, f"{CAMPAIGN} table.csv --text-bytes=8", "--text-bytes has no effect"),
        (node, "dataset create texts.json --skip-unlabeled", "--skip-unlabeled has no effect"),
        (node, "dataset create photo.png --encoding=cp1252", "--encoding has no effect"),
    ],
)
def test_an_option_without_effect_is_refused(app: Any, arguments: str, reason: str, monkeypatch: Any) -> None:
    Path("devnet").mkdir()
    Path("devnet/settings.json").write_text('{"chain": "anvil", "trainers": null}')
    monkeypatch.setattr(Devnet, "_url", lambda _: "http://127.0.0.1:8545")
    assert reason in str(CliRunner().invoke(app, arguments).exception)


def test_a_column_that_a_campaign_does_not_read_cannot_be_named() -> None:
    with open_table("texts.json", ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
    with pytest.raises(HydraError, match="--label has no effect"):
        read_items(Path("texts.json"), view, ReadOptions(label="note"))


def test_training_options_that_undo_each_other_are_refused() -> None:
    with pytest.raises(HydraError, match="both --lr"):
        TrainingOptions(lr=0.1).reject_overridden({"optimizer": {"lr": 0.2}})
    with pytest.raises(HydraError, match="uses no label"):
        TrainingOptions(task=Task.CAUSAL_LM).for_reading(ReadOptions(label="stars"))
