"""What fails in a program is one line and status 2."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from hydra_node.chain.tx.outbox import NoSuchEntryError, Outbox
from hydra_node.cli import app
from hydra_node.console.entry import run
from hydra_node.console.options import InvalidOptionError
from hydra_node.console.session import NotADevnetError, require_devnet


def test_a_full_disk_is_one_line(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    program = typer.Typer()

    @program.command()
    def fill() -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("sys.argv", ["program"])
    with pytest.raises(SystemExit) as ended:
        run(program, "program")
    assert ended.value.code == 2
    assert capsys.readouterr().err == "program: No space left on device; free some space and try again\n"


def test_a_transaction_number_beyond_all_numbers_is_unknown(tmp_path: Path) -> None:
    with pytest.raises(NoSuchEntryError):
        Outbox(tmp_path / "outbox").entry(10**30)


def test_cheating_on_purpose_is_for_development_networks() -> None:
    def client(chain_id: int) -> Any:
        return SimpleNamespace(deployment=SimpleNamespace(chain_id=chain_id))

    require_devnet(client(1337), "--adversary")
    with pytest.raises(NotADevnetError, match="--adversary is for development networks"):
        require_devnet(client(1), "--adversary")


@pytest.mark.parametrize("option", ["--dataset", "--steps", "--round-steps", "--audit-rate"])
def test_an_option_that_a_file_leaves_without_effect_is_refused(option: str, tmp_path: Path) -> None:
    told = CliRunner().invoke(app, ["job", "create", "--spec", str(tmp_path / "absent"), option, "1"])
    assert isinstance(told.exception, InvalidOptionError)
    assert str(told.exception) == f"{option} has no effect beside --spec; leave out {option} or --spec"


def test_the_built_in_jobs_defaults_are_no_options_that_were_given(tmp_path: Path) -> None:
    told = CliRunner().invoke(app, ["job", "create", "--spec", str(tmp_path / "absent")])
    assert "absent cannot be read" in str(told.exception)
