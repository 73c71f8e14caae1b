"""Every command accepts `--yes`, `--json` and the connection options, and imports little."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from hydra_node import Client
from hydra_node.cli.console.options import take_link_rpc
from hydra_node.cli.console.typer_adapter import Commands
from hydra_node.cli.main import app as node
from hydra_node.system.processes import python_command
from hydra_validator.cli import app as validator
from tests.unit.cli.commands.test_help import COMMANDS

CONNECTION = ("rpc", "deployment", "password_file", "data_dir", "listen")


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path))


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=[" ".join(path) for path, _ in COMMANDS])
def test_every_command_takes_the_shared_options(path: tuple[str, ...], command: Any) -> None:
    flags = ["--yes", "--json", "-w", "1", "--bootstrap=1", *(f"--{name.replace('_', '-')}=1" for name in CONNECTION)]
    with command.make_context(path[-1], flags, resilient_parsing=True) as context:
        assert all(context.params[name] for name in ("yes", "as_json", "wallet", "bootstrap", *CONNECTION))
        listed = [line for line in command.get_help(context).partition("Options:")[2].splitlines() if line[:3] == "  -"]
    assert len(listed) <= 13 and "--help-all" in listed[-1]


@pytest.mark.parametrize(
    "line",
    [
        "--json wallet list",
        "wallet --json -y list",
        "--wallet list --rpc=x data list --json",
        "--yes config -w a show --json",
        "--json config set wallet ada",
        "--json devnet down",
        "--json volunteer pause",
    ],
)
def test_shared_options_may_precede_the_command(line: str) -> None:
    result = CliRunner().invoke(node, line, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert [json.loads(each)["event"] for each in result.stdout.splitlines()]


def test_a_setting_that_is_typed_as_a_flag_is_explained() -> None:
    refused = CliRunner().invoke(node, "stake-and-train --disk-limit 40")
    assert refused.exit_code == 2 and "the setting disk_limit" in refused.stderr


def test_a_value_before_the_command_is_not_silently_replaced() -> None:
    assert "more than once" in CliRunner().invoke(validator, "--wallet a run --wallet b").output


def test_flags_and_variables_reach_the_client(tmp_path: Path) -> None:
    app = Commands(add_completion=False)

    @app.command()
    def command(client: Client) -> None:
        config = client.config
        assert (config.data_dir, config.bootstrap, config.rpc) == (tmp_path, ("a", "b"), "url")

    arguments = ["--data-dir", str(tmp_path), "--bootstrap", "a", "--bootstrap", "b"]
    assert CliRunner().invoke(app, arguments, env={"HYDRA_RPC": "url"}, catch_exceptions=False).exit_code == 0


@pytest.mark.parametrize(("flags", "printed"), [("", " old"), ("--rpc new", "new old")])
def test_the_endpoint_of_a_link_is_kept_apart_from_the_current_one(flags: str, printed: str) -> None:
    app = Commands(add_completion=False)

    @app.command()
    def join(context: typer.Context, client: Client) -> None:
        print(take_link_rpc(context, client), client.config.rpc, end="")

    assert CliRunner().invoke(app, flags, env={"HYDRA_RPC": "old"}).stdout == printed


def test_an_option_cannot_be_declared_twice() -> None:
    def command(rpc: str) -> None: ...

    with pytest.raises(ValueError, match="duplicate parameter name: 'rpc'"):
        Commands().command()(command)


SLOW_LIBRARIES = {"torch", "transformers", "sklearn", "web3"}


@pytest.mark.parametrize(
    ("command", "also_absent"),
    [
        ("", {"numpy", "eth_account"}),
        ("job", {"numpy", "eth_account"}),
        ("balance", {"numpy", "aiohttp", "ipfshttpclient", "kademlia", "rich.console", "tomlkit"}),
        ("job list", {"numpy", "aiohttp", "ipfshttpclient", "kademlia"}),
        ("job create", {"numba", "pyarrow"}),
        ("config show", {"numpy", "eth_account", "aiohttp"}),
        ("data list", {"pyarrow", "aiohttp", "ipfshttpclient"}),
        ("campaign create", {"pyarrow", "aiohttp", "ipfshttpclient"}),
        ("host status", {"numpy", "aiohttp", "eth_account", "requests"}),
        ("collection list", {"numba", "pyarrow", "aiohttp", "eth_account", "requests"}),
        ("stake-and-train", set()),
    ],
)
def test_a_command_imports_no_library_that_it_can_do_without(command: str, also_absent: set[str]) -> None:
    script = "import sys; from hydra_node.cli.main import app; app(standalone_mode=False); print(*sys.modules)"
    printed = subprocess.check_output(python_command("-c", script, *command.split(), "--help"), text=True, timeout=60)
    assert not (SLOW_LIBRARIES | also_absent).intersection(printed.splitlines()[-1].split())
