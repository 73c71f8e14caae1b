"""What the shells of Windows hand to a program, and what they get back."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hydra_node.chain.wallet.keystore import read_secret
from hydra_node.chain.wallet.password import read_password
from hydra_node.session import config
from hydra_node.system import terminal
from hydra_node.system.processes import python_command


def printed(expression: str, **variables: str) -> str:
    code = f"from hydra_node.system import terminal; terminal.prepare_streams(); print({expression})"
    output = subprocess.check_output(python_command("-c", code), env=os.environ | variables, stdin=subprocess.DEVNULL)
    return output.decode().strip()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_from_powershell_and_notepad_are_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "secret"
    file.write_bytes("größe 李\r\n".encode(encoding))
    assert read_password(file) == read_secret(file).strip() == "größe 李"
    config.config_file(tmp_path).write_bytes('wallet = "ada"\r\n'.encode(encoding))
    config.update({"log": "info"}, tmp_path)
    assert config.saved(tmp_path) == {"wallet": "ada", "log": "info"}


def test_any_character_can_be_printed_to_a_pipe() -> None:
    assert printed("'李'", PYTHONIOENCODING="cp1252") == ("李" if sys.platform == "win32" else r"\u674e")


def test_nobody_is_prompted_on_the_null_device() -> None:
    assert printed("terminal.can_prompt()") == "False"


def test_the_shell_reads_a_printed_command_as_it_was_meant() -> None:
    arguments = ["5 HYDRA", r"C:\Users\O'Neil & Co\hydra", r"C:\plain"]
    command = terminal.shell_command(python_command("-S", "-c", "import sys; print(sys.argv[1:])", *arguments))
    assert subprocess.check_output(command, shell=True).decode().strip() == str(arguments)


@pytest.mark.parametrize("active", ["$(calc)", "`", "\u201d", "%CMDCMDLINE%", "\n", '" --invite'])
def test_a_strangers_word_cannot_act_in_a_windows_shell(active: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(terminal, "sys", SimpleNamespace(platform="win32"))
    assert active not in terminal.quote(f"city={active};calc")
    assert terminal.quote("city=Lagos +50%") == '"city=Lagos +50%"'


def test_a_final_backslash_cannot_escape_the_closing_quote(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(terminal, "sys", SimpleNamespace(platform="win32"))
    assert terminal.quote("a\\b c\\") == r'"a\b c<U+005C>"'


def test_a_closed_pipe_is_the_error_on_which_typer_ends_quietly() -> None:
    script = """
import os
from hydra_node.system import terminal
terminal.prepare_streams()
try:
    print("unread", flush=True)
except OSError as error:
    os._exit(error.errno)
"""
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        assert subprocess.call(python_command("-c", script), stdout=pipe) == errno.EPIPE
