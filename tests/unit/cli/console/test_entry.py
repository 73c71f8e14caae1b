"""CLI errors are reported in one line with exit status 2."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from hydra_node.chain.tx.outbox import Outbox
from hydra_node.cli.console.entry import run
from hydra_node.cli.main import app
from hydra_node.errors import HydraError, InvalidOptionError


def test_full_disk_is_reported_in_one_line(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    program = typer.Typer()

    @program.command()
    def fill() -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("sys.argv", ["program"])
    monkeypatch.setattr("os.environ", dict(os.environ))  # `run` changes it for its descendants
    monkeypatch.setattr("signal.signal", lambda *_: None)
    with pytest.raises(SystemExit) as ended:
        run(program, "program")
    assert ended.value.code == 2
    assert capsys.readouterr().err == "program: No space left on device; free some space and try again\n"


def test_out_of_range_transaction_number_is_not_found(tmp_path: Path) -> None:
    with pytest.raises(HydraError, match="there is no transaction"):
        Outbox(tmp_path / "outbox").entry(10**30)


def test_conflicting_options_are_named() -> None:
    result = CliRunner().invoke(app, ["job", "create", "--steps", "5", "--epochs", "1"])
    assert isinstance(result.exception, InvalidOptionError)
    assert str(result.exception) == "--epochs cannot be used with --steps; remove --epochs"


def test_an_unreadable_job_file_is_reported(tmp_path: Path) -> None:
    result = CliRunner().invoke(
        app, ["job", "create", "--model=mlp", "--data=table.csv", "--file", str(tmp_path / "absent")]
    )
    assert f"cannot read {tmp_path / 'absent'}" in str(result.exception)


def test_an_interrupted_command_abandons_its_threads_after_the_grace_period() -> None:
    script = """
import asyncio, signal, threading
from hydra_node.cli.console import entry
from hydra_node.session.operation import Operation

def export():
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait(30)
    print("waited for", flush=True)

app = entry.program()

@app.command()
def command() -> None:
    Operation.start(lambda _: asyncio.to_thread(export), print).wait()

entry.run(app, "program")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (130, "")


def test_a_command_does_not_load_triton_which_would_report_leaks_at_its_exit(tmp_path: Path) -> None:
    (tmp_path / "triton.py").write_text("")
    program = """
import importlib.util, typer
from hydra_node.cli.console import entry
app = typer.Typer()
app.command()(lambda: print(importlib.util.find_spec("triton")))
entry.run(app, "program")
"""
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    assert (
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": path}).strip()
        == b"None"
    )


def test_torch_does_not_warn_of_the_triton_that_a_command_hides() -> None:
    program = """
import typer
from hydra_node.cli.console import entry
app = typer.Typer()
@app.command()
def count():
    import sys, torch
    assert "torch.utils.flop_counter" not in sys.modules
    torch.version.cuda = "13.0"  # only a build for GPUs warns
    import torch.utils.flop_counter
entry.run(app, "program")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
