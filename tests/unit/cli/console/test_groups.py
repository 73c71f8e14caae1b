"""Option groups give every command the same options, which reach it as one value."""

import dataclasses
import inspect
import subprocess
from pathlib import Path
from typing import Any, get_type_hints

import pytest
import typer
from typer.testing import CliRunner

from hydra_node.cli.console.client_options import (
    ChainOptions,
    GuestOptions,
    KeystoreOptions,
    NodeOptions,
    SignerOptions,
    SwarmOptions,
    UnlockOptions,
    WorkerNodeOptions,
)
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.system.processes import python_command
from tests.unit.cli.commands.test_help import COMMANDS

SIGNER = {"--rpc", "--deployment", "--keystore", "--wallet", "--password-file"}
GUEST = {"--wallet", "--data-dir", "--bootstrap", "--ipfs-api"}
NODE = SIGNER | GUEST | {"--listen", "--upload-limit"}
FLAGS: dict[type, set[str]] = {
    ChainOptions: {"--rpc", "--deployment"},
    KeystoreOptions: {"--keystore"},
    UnlockOptions: {"--keystore", "--wallet", "--password-file"},
    SignerOptions: SIGNER,
    SwarmOptions: {"--bootstrap", "--ipfs-api"},
    GuestOptions: GUEST,
    NodeOptions: NODE,
    WorkerNodeOptions: NODE | {"--announce"},
    Output: {"--json"},
    InteractiveOutput: {"--json", "--yes"},
}
# Each has an option of its own in place of the shared one.
OWN_OPTIONS = {
    ("hydra-node", "join"): "--rpc",
}


def program_of(group: type, received: list[Any]) -> Commands:
    """Return a program whose only command takes `group` and appends it to `received`."""

    def command(options: Any) -> None:
        received.append(options)

    command.__annotations__["options"] = group
    app = Commands(add_completion=False)
    app.command()(command)
    return app


def describe(command: Any) -> dict[str, tuple[Any, ...]]:
    return {each.opts[0]: (each.opts, each.envvar, each.default, each.help) for each in command.params}


@pytest.mark.parametrize("group", FLAGS)
def test_a_group_offers_exactly_its_options(group: type) -> None:
    assert describe(typer.main.get_command(program_of(group, []))).keys() == FLAGS[group] | {"--help-all"}


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=[" ".join(path) for path, _ in COMMANDS])
def test_every_command_offers_its_groups_whole_and_alike(path: tuple[str, ...], command: Any) -> None:
    offered = describe(command)
    for hint in get_type_hints(inspect.unwrap(command.callback), include_extras=True).values():
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            expected = describe(typer.main.get_command(program_of(hint, [])))
            assert {flag: offered.get(flag) for flag in expected} == expected
    shared = describe(typer.main.get_command(program_of(WorkerNodeOptions, [])))
    differing = [flag for flag in shared if offered.get(flag, shared[flag]) != shared[flag]]
    assert differing == ([OWN_OPTIONS[path]] if path in OWN_OPTIONS else [])


def test_arguments_and_variables_reach_the_group(tmp_path: Path) -> None:
    received: list[Any] = []
    arguments = ["--keystore", str(tmp_path), "--bootstrap", "a", "--bootstrap", "b", "--upload-limit", "2"]
    result = CliRunner().invoke(program_of(NodeOptions, received), arguments, env={"HYDRA_RPC": "http://chain"})
    assert result.exit_code == 0, result.output
    assert received == [NodeOptions(keystore=tmp_path, bootstrap=["a", "b"], upload_limit=2, rpc="http://chain")]


def test_an_option_cannot_be_declared_twice() -> None:
    def command(rpc: str, chain: ChainOptions) -> None: ...

    with pytest.raises(ValueError, match="duplicate parameter name: 'rpc'"):
        Commands().command()(command)


SLOW_LIBRARIES = {"torch", "transformers", "sklearn", "web3"}


@pytest.mark.parametrize(
    ("command", "also_absent"),
    [
        ("", {"numpy", "eth_account"}),
        ("job", {"numpy", "eth_account"}),
        ("balance", {"numpy", "aiohttp", "ipfshttpclient", "kademlia"}),
        ("job list", {"numpy", "aiohttp", "ipfshttpclient", "kademlia"}),
        ("job create", {"numba", "pyarrow"}),
        ("stake-and-train", set()),
    ],
)
def test_a_command_imports_no_library_that_it_can_do_without(command: str, also_absent: set[str]) -> None:
    script = "import sys; from hydra_node.cli.main import app; app(standalone_mode=False); print(*sys.modules)"
    printed = subprocess.check_output(python_command("-c", script, *command.split(), "--help"), text=True, timeout=60)
    assert not (SLOW_LIBRARIES | also_absent).intersection(printed.splitlines()[-1].split())
